//! [`RefusalPacer`]: spaces out the responses with status 429.
//!
//! A client that ignores `Retry-After` sends its next request as soon as it has the answer. A refusal costs about a
//! quarter of a small write, so without a delay such clients would leave no CPU time to the work that has begun. While
//! a refusal waits, it costs nothing and occupies a stream of its client.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Time between two refusals of a flood.
const INTERVAL: Duration = Duration::from_millis(4);
/// After a calm time, this many refusals are sent at once.
const BURST: u32 = 500;
/// The most refusals that wait, which limits their memory. Further refusals are sent at once.
const WAITING_MAX: usize = 4_096;

#[derive(Debug)]
pub(super) struct RefusalPacer {
    /// When all refusals so far would have been sent, without a burst.
    paid_at: Mutex<Option<Instant>>,
    waiting: Semaphore,
}

impl RefusalPacer {
    pub(super) const fn new() -> Self {
        Self { paid_at: Mutex::new(None), waiting: Semaphore::const_new(WAITING_MAX) }
    }

    /// Completes when a refusal may be sent, and at `latest` in any case.
    pub(super) async fn wait_for_turn(&self, latest: Instant) {
        let Ok(_waiting) = self.waiting.try_acquire() else { return };

        let now = Instant::now();
        let delay = self.reserve(now, latest.saturating_duration_since(now));
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
    }

    /// Returns how long a refusal that is ready `now` waits. One that cannot wait for its turn does not take a turn, so
    /// the delays end soon after the flood.
    fn reserve(&self, now: Instant, delay_max: Duration) -> Duration {
        let mut paid_at = self.paid_at.lock();
        let next = paid_at.unwrap_or(now).max(now) + INTERVAL;
        let delay = (next - now).saturating_sub(BURST * INTERVAL);

        if delay <= delay_max {
            *paid_at = Some(next);
        }
        delay.min(delay_max)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn only_floods_are_delayed() {
        let refusals = RefusalPacer::new();
        let now = Instant::now();
        let delays = Vec::from_iter((0..10_000).map(|_| refusals.reserve(now, SECOND)));
        assert_eq!(delays[BURST as usize - 1..][..3], [Duration::ZERO, INTERVAL, 2 * INTERVAL]);
        assert_eq!(delays.last(), Some(&SECOND));

        assert_eq!(refusals.reserve(now + SECOND + INTERVAL, SECOND), Duration::ZERO);
    }

    #[tokio::test]
    async fn a_limited_number_waits_for_a_limited_time() {
        let refusals = RefusalPacer::new();
        let now = Instant::now();
        let far = now + 3_600 * SECOND;
        *refusals.paid_at.lock() = Some(far);
        assert!(refusals.wait_for_turn(far).now_or_never().is_none());
        assert!(refusals.wait_for_turn(now).now_or_never().is_some());

        refusals.waiting.forget_permits(WAITING_MAX);
        assert!(refusals.wait_for_turn(far).now_or_never().is_some());
    }
}
