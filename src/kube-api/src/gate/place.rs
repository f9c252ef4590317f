//! [`Parsers`]: moves work that is known to be long, such as parsing a large body, to a worker thread, before it delays
//! the other requests on a thread that serves connections.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quilt_raft::Replica;
use quilt_shares::Holder;
use quilt_shares::allowance::Meter;
use tracing::Instrument;

use super::Gate;
use super::drive::{drive, move_if_needed};
use super::meter::{Allowance, Bounds, MEMORY_WAIT_MAX};

/// Parsing smaller bodies takes less time than moving them to another thread.
const INLINE_BYTES_MAX: usize = 8 << 10;
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(50);

pub struct Parsers {
    gate: Arc<Gate>,
    replica: Replica,
}

/// Where work runs.
pub enum Place {
    /// On the thread of its caller.
    Here,
    /// On a worker thread, taking turns with the other long work of `holder`, the sender or tenant that pays for it.
    Apart { gate: Arc<Gate>, holder: Holder },
}

impl Parsers {
    pub(crate) const fn new(gate: Arc<Gate>, replica: Replica) -> Self {
        Self { gate, replica }
    }

    /// Chooses the place for work that takes about as long as parsing `bytes`. The work counts against the sender of
    /// the current request, or else against the tenant of `cluster`.
    pub fn place(&self, cluster: Option<&str>, bytes: usize) -> Place {
        if bytes <= INLINE_BYTES_MAX || self.gate.threads.is_none() {
            return Place::Here;
        }

        Place::Apart { gate: Arc::clone(&self.gate), holder: self.replica.find_holder(cluster.unwrap_or_default()) }
    }
}

impl Place {
    /// Runs `work` in this place. Returns `None` when the process is stopping. Dropping the future cancels the work.
    pub async fn run<T: Send + 'static>(self, work: impl Future<Output = T> + Send + 'static) -> Option<T> {
        let Self::Apart { gate, holder } = self else { return Some(work.await) };

        if let Some(allowance) = Allowance::current() {
            let part = LongPart::begin(allowance);
            move_if_needed(&part.0).await;
            Box::pin(wait_for_memory(&part.0)).await;
            return Some(work.await);
        }

        let part = LongPart::begin(Allowance::new(&gate, &holder, Bounds::None));
        let work: futures::future::BoxFuture<'static, T> = Box::pin(work.in_current_span());
        drive(&part.0, work).await
    }
}

/// Delays a request while the other requests of its tenant hold much memory. If a burst of large requests all began at
/// once, they would exhaust the tenant's memory together and be refused.
async fn wait_for_memory(allowance: &Allowance) {
    let holder = allowance.holder();
    let memory = &allowance.gate.memory;
    let size = memory.spec().size;
    let has_begun = allowance.usage.lock().bytes > size.share / 4;

    let until = Instant::now() + MEMORY_WAIT_MAX;
    while !has_begun && memory.held_by(&holder) > size.most() / 2 && Instant::now() < until {
        tokio::time::sleep(MEMORY_CHECK_INTERVAL).await;
    }
}

/// A guard that keeps a request on worker threads until it is dropped.
struct LongPart(Arc<Allowance>);

impl LongPart {
    fn begin(allowance: Arc<Allowance>) -> Self {
        allowance.long_parts.fetch_add(1, Ordering::Relaxed);
        Self(allowance)
    }
}

impl Drop for LongPart {
    fn drop(&mut self) {
        self.0.long_parts.fetch_sub(1, Ordering::Relaxed);
    }
}
