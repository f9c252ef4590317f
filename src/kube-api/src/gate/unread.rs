//! [`UnreadChunks`]: tracks the parts of responses that are still buffered in connections. Only closing a connection
//! frees them, so a client that has stopped reading is disconnected when other requests lack memory for their
//! responses.
//!
//! The memory for unread responses is a `Pool` in which each tenant has a guaranteed *share*. A *claim* is an amount
//! taken from the pool, and its *holder* is the tenant that it counts against.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quilt_shares::{Claim, Holder, Pool};

/// A client has this long to read a chunk, and a second more for each [`BYTES_PER_SECOND`] of it.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// A client that reads nothing at all has only this long, because the other lists and watches of its tenant stand still
/// meanwhile. It gets a second more for each [`BYTES_PER_SECOND`] that it reads of any response on its connection.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
const BYTES_PER_SECOND: u64 = 128 << 10;
/// The least time between two searches for stalled clients. Each request that lacks room asks for one.
const SEARCH_EVERY: Duration = Duration::from_millis(100);

/// A request extension by which the gate closes the connection of a client that has stopped reading.
#[derive(Clone)]
pub struct Disconnect {
    /// Closes the connection at once.
    pub close: Arc<dyn Fn() + Send + Sync>,
    /// The bytes that have been written to the connection.
    pub written_bytes: Arc<AtomicU64>,
}

/// When a chunk was given to its connection, and a number that makes the key unique.
type Sent = (Instant, u64);

/// The client that has yet to read a chunk.
struct Reader {
    holder: Holder,
    connection: Disconnect,
    chunk_bytes: u64,
    /// What had been written to the connection before it got the chunk.
    written_before: u64,
}

impl Reader {
    fn is_stalled(&self, waited: Duration) -> bool {
        let time_for = |bytes| Duration::from_secs(bytes / BYTES_PER_SECOND);
        let written = self.connection.written_bytes.load(Ordering::Relaxed).saturating_sub(self.written_before);
        waited > (STALL_TIMEOUT + time_for(written)).min(READ_TIMEOUT + time_for(self.chunk_bytes))
    }
}

/// Identifies a buffer in memory: the holder that it counts against, its address and its length.
type Buffer = (Holder, usize, usize);

#[derive(Default)]
pub(super) struct UnreadChunks {
    chunks: BTreeMap<Sent, Reader>,
    count: u64,
    searched_at: Option<Instant>,
    /// The claim for each buffer, and the number of connections that share the buffer. For example, a watch event is in
    /// memory once for all its watchers, and is counted once.
    buffers: BTreeMap<Buffer, (Claim, usize)>,
}

impl UnreadChunks {
    /// Wraps `bytes`, so that they count against the pool until the connection has dropped the last of them. `claim`
    /// has the room that was taken for them, if any, and is grown to their length.
    pub(super) fn follow(all: &Arc<Mutex<Self>>, bytes: Bytes, claim: Claim, connection: Option<Disconnect>) -> Bytes {
        let mut unread = all.lock();
        unread.count += 1;
        let sent = (Instant::now(), unread.count);
        if let Some(connection) = connection {
            let written_before = connection.written_bytes.load(Ordering::Relaxed);
            let holder = claim.holder().clone();
            unread.chunks.insert(sent, Reader { holder, connection, chunk_bytes: bytes.len() as u64, written_before });
        }

        let buffer = (claim.holder().clone(), bytes.as_ptr().addr(), bytes.len());
        let (claim, connections) = unread.buffers.entry(buffer.clone()).or_insert((claim, 0));
        if *connections == 0 {
            claim.overdraw(bytes.len() - claim.amount());
        }
        *connections += 1;

        Bytes::from_owner(Chunk { bytes, all: Arc::clone(all), sent, buffer })
    }

    /// Closes each connection whose client has stalled, if its tenant holds more than half of its share of `pool`.
    pub(super) fn close_stalled(&mut self, pool: &Pool, now: Instant) {
        if self.searched_at.is_some_and(|at| now < at + SEARCH_EVERY) {
            return;
        }
        self.searched_at = Some(now);

        let is_large = |holder: &Holder| pool.held_by(holder) > pool.spec().size.share / 2;
        let stalled = self.chunks.extract_if(.., |(sent_at, _), reader| {
            reader.is_stalled(now.saturating_duration_since(*sent_at)) && is_large(&reader.holder)
        });
        for (_, reader) in stalled {
            (reader.connection.close)();
        }
    }
}

/// A chunk of a response that unregisters itself when the connection drops it.
struct Chunk {
    bytes: Bytes,
    all: Arc<Mutex<UnreadChunks>>,
    sent: Sent,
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
        unread.chunks.remove(&self.sent);

        let Some((_, connections)) = unread.buffers.get_mut(&self.buffer) else { return };
        *connections -= 1;
        if *connections == 0 {
            unread.buffers.remove(&self.buffer);
        }
    }
}
