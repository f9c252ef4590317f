//! Timeouts that end a connection only when it makes no progress. [`Progress`] counts transfers, to distinguish a
//! connection that is slow from one that has stopped.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// How long a connection stays open after this side has sent its last data, unless the other side closes it first.
///
/// The last megabytes may still be in the buffers of the operating system. They are discarded if anything arrives at a
/// closed socket, such as a ping or the answer to a ping. So this time starts again whenever the other side sends
/// something.
pub(crate) const LINGER: Duration = Duration::from_secs(600);
/// How long a connection to a container may carry nothing. It is a kubelet's default.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(4 * 3600);
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct Progress(AtomicU64);

impl Progress {
    pub(crate) fn note(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns when there has been no progress for at least `limit`.
    pub(crate) async fn stalled(&self, limit: Duration) {
        let mut seen = self.0.load(Ordering::Relaxed);
        let mut since = Instant::now();
        while since.elapsed() < limit {
            sleep(CHECK_INTERVAL).await;
            let now = self.0.load(Ordering::Relaxed);
            if now != seen {
                seen = now;
                since = Instant::now();
            }
        }
    }
}

/// Completes when the sender is dropped.
pub async fn closed<T>(mut receiver: watch::Receiver<T>) {
    while receiver.changed().await.is_ok() {}
}

/// Runs `work` with a timeout that begins only when `start` has completed. Returns `None` after the timeout.
pub(crate) async fn timeout_after<T>(
    start: impl Future<Output = ()>,
    limit: Duration,
    work: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        result = work => Some(result),
        () = async { start.await; sleep(limit).await } => None,
    }
}
