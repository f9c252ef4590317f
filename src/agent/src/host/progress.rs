//! [`LastProgress`]: records when a transfer last advanced. Time limits that are based on it end work that has stalled,
//! but not work that is merely slow.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use thiserror::Error;
use tokio::time::{Instant, sleep_until};

#[derive(Debug, PartialEq, Eq, Error)]
#[error("no progress for {} s", .0.as_secs())]
pub(crate) struct Stalled(Duration);

/// When a transfer last advanced.
#[derive(Debug, Default)]
pub(crate) struct LastProgress(Mutex<Option<Instant>>);

impl LastProgress {
    pub(crate) fn record(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    fn time(&self) -> Option<Instant> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_within(&self, period: Duration) -> bool {
        self.time().is_some_and(|time| time.elapsed() < period)
    }

    /// Completes once `pause` has passed since both the call and the last progress.
    async fn wait_for_pause(&self, pause: Duration) {
        let mut since = Instant::now();
        loop {
            sleep_until(since + pause).await;
            match self.time() {
                Some(time) if time > since => since = time,
                _ => return,
            }
        }
    }

    /// Runs `work` until it completes, or there has been no progress for `pause`.
    pub(crate) async fn limit_pause<T>(&self, pause: Duration, work: impl Future<Output = T>) -> Result<T, Stalled> {
        tokio::select! {
            biased;
            output = work => Ok(output),
            () = self.wait_for_pause(pause) => Err(Stalled(pause)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    const PAUSE: Duration = Duration::from_millis(20);

    /// Records progress for five times `PAUSE`. A slow machine cannot turn this into a stall: each step's timer starts
    /// before its progress is recorded, so it expires before the limit, and `limit_pause` polls the work first.
    async fn advance_slowly(progress: &LastProgress) {
        for _ in 0..20 {
            let step = tokio::time::sleep(PAUSE / 4);
            progress.record();
            step.await;
        }
    }

    #[tokio::test]
    async fn work_that_advances_outlasts_the_limit() {
        let progress = LastProgress::default();
        assert_eq!(progress.limit_pause(PAUSE, advance_slowly(&progress)).await, Ok(()));
    }

    #[tokio::test]
    async fn work_that_stops_advancing_is_ended() {
        let progress = LastProgress::default();
        let work = async {
            advance_slowly(&progress).await;
            pending::<()>().await;
        };
        assert_eq!(progress.limit_pause(PAUSE, work).await, Err(Stalled(PAUSE)));
    }
}
