//! [`StallWatch`]: notices that the backup program restic waits for an object storage bucket that fails or hangs.
//! restic itself would keep trying for many minutes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use crate::host::progress::LastProgress;

#[derive(Debug, Default)]
pub(super) struct StallWatch {
    open_requests: AtomicUsize,
    /// Whether the last request to the bucket has failed. Until a request succeeds, transferred bytes do not count as
    /// progress.
    is_failing: AtomicBool,
    progress: LastProgress,
}

/// A request whose answer has not ended.
pub(super) struct OpenRequest(Arc<StallWatch>);

impl StallWatch {
    pub(super) fn open_request(self: &Arc<Self>) -> OpenRequest {
        self.open_requests.fetch_add(1, Ordering::Relaxed);
        OpenRequest(Arc::clone(self))
    }

    pub(super) fn note_bytes(&self) {
        if !self.is_failing.load(Ordering::Relaxed) {
            self.progress.record();
        }
    }

    pub(super) fn note_answer<T, E>(&self, answer: &Result<T, E>) {
        self.is_failing.store(answer.is_err(), Ordering::Relaxed);
        self.note_bytes();
    }

    /// Completes when requests have made no progress for `limit`.
    pub(super) async fn wait_for_stall(&self, limit: Duration) {
        let is_waiting = || self.open_requests.load(Ordering::Relaxed) > 0 || self.is_failing.load(Ordering::Relaxed);
        self.progress.record();

        while !is_waiting() || self.progress.is_within(limit) {
            // With no request open, restic is reading unchanged files, which is not a stall.
            if !is_waiting() {
                self.progress.record();
            }
            tokio::time::sleep(limit / 30).await;
        }
    }
}

impl OpenRequest {
    pub(super) fn note_bytes(&self) {
        self.0.note_bytes();
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.0.open_requests.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    const LIMIT: Duration = Duration::from_millis(30);

    /// Whether the watch reports a stall once `LIMIT` has passed. The watch is polled only before and after a sleep, so
    /// it races with no timer, and the result is the same on a slow machine.
    async fn stalls(watch: &StallWatch) -> bool {
        let mut stall = pin!(watch.wait_for_stall(LIMIT));
        if stall.as_mut().now_or_never().is_some() {
            return true;
        }

        tokio::time::sleep(LIMIT * 4).await;
        stall.now_or_never().is_some()
    }

    #[tokio::test]
    async fn only_a_request_that_hangs_or_fails_is_a_stall() {
        let watch = Arc::new(StallWatch::default());
        assert!(!stalls(&watch).await);

        let request = watch.open_request();
        assert!(stalls(&watch).await);

        watch.note_answer(&Err::<(), ()>(()));
        drop(request);
        assert!(stalls(&watch).await);

        watch.note_answer(&Ok::<(), ()>(()));
        assert!(!stalls(&watch).await);
    }
}
