//! [`RefusalPacer`]: spaces out the 429 responses to requests that are over a limit.
//!
//! A client that ignores `Retry-After` sends its next request as soon as it has the answer. Refusing is cheap, but
//! without a delay such clients would use all CPUs.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Time between two refusals.
const INTERVAL: Duration = Duration::from_millis(2);
/// The longest delay, which equals the shortest `Retry-After`.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// The most refusals that wait, which limits their memory. Further refusals are sent at once.
const WAITING_MAX: usize = 4_096;

#[derive(Debug)]
pub(super) struct RefusalPacer {
    /// When the next refusal may be sent.
    next: Mutex<Option<Instant>>,
    waiting: Semaphore,
}

impl RefusalPacer {
    pub(super) const fn new() -> Self {
        Self { next: Mutex::new(None), waiting: Semaphore::const_new(WAITING_MAX) }
    }

    /// Completes when the refusal of a request that has taken `elapsed` so far may be sent.
    pub(super) async fn wait_for_turn(&self, elapsed: Duration) {
        // A request that has waited in a queue has slowed its client down already, and is near its timeout.
        if elapsed >= DELAY_MAX {
            return;
        }
        let Ok(_waiting) = self.waiting.try_acquire() else { return };

        let now = Instant::now();
        let due = self.reserve(now);
        if due > now {
            tokio::time::sleep_until(due).await;
        }
    }

    /// Reserves the time at which a refusal that is ready `now` is sent.
    fn reserve(&self, now: Instant) -> Instant {
        let mut next = self.next.lock();
        let due = next.unwrap_or(now).clamp(now, now + DELAY_MAX);
        *next = Some(due + INTERVAL);
        due
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn only_floods_are_delayed() {
        let refusals = RefusalPacer::new();
        let now = Instant::now();
        let delays: Vec<Duration> = (0..1_000).map(|_| refusals.reserve(now) - now).collect();
        assert_eq!(delays[..3], [Duration::ZERO, INTERVAL, 2 * INTERVAL]);
        assert_eq!(delays.last(), Some(&DELAY_MAX));

        let later = now + DELAY_MAX + INTERVAL;
        assert_eq!(refusals.reserve(later), later);
    }

    #[tokio::test]
    async fn a_limited_number_waits() {
        let refusals = RefusalPacer::new();
        *refusals.next.lock() = Some(Instant::now() + 3_600 * DELAY_MAX);
        assert!(refusals.wait_for_turn(Duration::ZERO).now_or_never().is_none());
        assert!(refusals.wait_for_turn(DELAY_MAX).now_or_never().is_some());

        refusals.waiting.forget_permits(WAITING_MAX);
        assert!(refusals.wait_for_turn(Duration::ZERO).now_or_never().is_some());
    }
}
