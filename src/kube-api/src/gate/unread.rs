//! [`UnreadChunks`]: tracks the parts of responses that are still buffered in connections. Only closing a connection
//! frees them, so a client that has stopped reading is disconnected when other requests lack memory for their
//! responses.
//!
//! The memory for unread responses is a `Pool` in which each tenant has a guaranteed *share*. A *claim* is an amount
//! taken from the pool, and its *holder* is the tenant that it counts against.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quilt_shares::{Claim, Holder, Pool};

/// While the pool is full, a client has this long to read a chunk, and a second more for each [`BYTES_PER_SECOND`]. The
/// time is short, because the other lists and watches of its tenant stand still meanwhile.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
const BYTES_PER_SECOND: u64 = 128 << 10;

/// A request extension that closes the connection of the request at once.
#[derive(Clone)]
pub struct Disconnect(pub Arc<dyn Fn() + Send + Sync>);

/// When a chunk should have been read, and a number that makes the key unique.
type Due = (Instant, u64);

/// Identifies a buffer in memory: the holder that it counts against, its address and its length.
type Buffer = (Holder, usize, usize);

#[derive(Default)]
pub(super) struct UnreadChunks {
    chunks: BTreeMap<Due, (Holder, Disconnect)>,
    count: u64,
    /// The claim for each buffer, and the number of connections that share the buffer. For example, a watch event is in
    /// memory once for all its watchers, and is counted once.
    buffers: BTreeMap<Buffer, (Claim, usize)>,
}

impl UnreadChunks {
    /// Wraps `bytes`, so that they count against the pool until the connection has dropped the last of them. `claim`
    /// has the room that was taken for them, if any, and is grown to their length.
    pub(super) fn follow(all: &Arc<Mutex<Self>>, bytes: Bytes, claim: Claim, connection: Option<Disconnect>) -> Bytes {
        let time = READ_TIMEOUT + Duration::from_secs(bytes.len() as u64 / BYTES_PER_SECOND);

        let mut unread = all.lock();
        unread.count += 1;
        let due = (Instant::now() + time, unread.count);
        if let Some(connection) = connection {
            unread.chunks.insert(due, (claim.holder().clone(), connection));
        }

        let buffer = (claim.holder().clone(), bytes.as_ptr().addr(), bytes.len());
        let (claim, connections) = unread.buffers.entry(buffer.clone()).or_insert((claim, 0));
        if *connections == 0 {
            claim.overdraw(bytes.len() - claim.amount());
        }
        *connections += 1;

        Bytes::from_owner(Chunk { bytes, all: Arc::clone(all), due, buffer })
    }

    /// Closes each connection that has an overdue chunk, if its tenant holds more than half of its share of `pool`.
    pub(super) fn close_stalled(&mut self, pool: &Pool, now: Instant) {
        let is_large = |holder: &Holder| pool.held_by(holder) > pool.spec().size.share / 2;
        for (_, (_, connection)) in self.chunks.extract_if(..(now, 0), |_, (holder, _)| is_large(holder)) {
            connection.0();
        }
    }
}

/// A chunk of a response that unregisters itself when the connection drops it.
struct Chunk {
    bytes: Bytes,
    all: Arc<Mutex<UnreadChunks>>,
    due: Due,
    buffer: Buffer,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        let mut unread = self.all.lock();
        unread.chunks.remove(&self.due);

        let Some((_, connections)) = unread.buffers.get_mut(&self.buffer) else { return };
        *connections -= 1;
        if *connections == 0 {
            unread.buffers.remove(&self.buffer);
        }
    }
}
