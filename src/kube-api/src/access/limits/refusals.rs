//! [`RefusalPacer`]: spaces out the responses with status 429.
//!
//! A client that ignores `Retry-After` sends its next request as soon as it has the answer. Without a delay, such
//! clients would leave no CPU time to the work that has begun, however little a refusal costs. While a refusal waits,
//! it costs nothing and occupies a stream of its client.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Time between two refusals of a flood.
const INTERVAL: Duration = Duration::from_millis(4);
/// After a calm time, this many refusals are sent at once.
const BURST: u32 = 500;
/// Delayed refusals are sent together at this interval, so that those of a connection share a system call.
const TICK: Duration = Duration::from_millis(250);
/// The most refusals that wait, which limits their memory. Further refusals are sent at once.
const WAITING_MAX: usize = 16_384;
/// A refusal counts once more for this many bytes of its request's header, of which the audit id and event keep parts.
const HEADER_BYTES_EACH: usize = 4 << 10;

#[derive(Debug)]
pub(super) struct RefusalPacer {
    /// When all refusals so far would have been sent, without a burst.
    paid_at: Mutex<Option<Instant>>,
    waiting: Semaphore,
    first_tick: Instant,
}

impl RefusalPacer {
    pub(super) fn new() -> Self {
        Self { paid_at: Mutex::new(None), waiting: Semaphore::new(WAITING_MAX), first_tick: Instant::now() }
    }

    /// Completes when a refusal may be sent, and at `latest` in any case.
    pub(super) async fn wait_for_turn(&self, latest: Instant, header_bytes: usize) {
        let weight = u32::try_from(1 + header_bytes / HEADER_BYTES_EACH).unwrap_or(u32::MAX);
        let Ok(_waiting) = self.waiting.try_acquire_many(weight) else { return };

        let now = Instant::now();
        let delay = self.reserve(now, latest.saturating_duration_since(now));
        let tick = self.find_tick_before(now + delay);
        if tick > now {
            tokio::time::sleep_until(tick).await;
        }
    }

    fn find_tick_before(&self, time: Instant) -> Instant {
        time - Duration::from_nanos_u128((time - self.first_tick).as_nanos() % TICK.as_nanos())
    }

    pub(super) fn is_delaying(&self) -> bool {
        self.waiting.available_permits() < WAITING_MAX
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

    #[test]
    fn delayed_refusals_are_sent_together_and_never_late() {
        let refusals = RefusalPacer::new();
        let start = refusals.first_tick;
        let ticks = [0, 249, 250, 5_100].map(|ms| refusals.find_tick_before(start + Duration::from_millis(ms)) - start);
        assert_eq!(ticks, [Duration::ZERO, Duration::ZERO, TICK, 20 * TICK]);
    }

    #[tokio::test]
    async fn a_limited_number_waits_for_a_limited_time() {
        let refusals = RefusalPacer::new();
        let now = Instant::now();
        let far = now + 3_600 * SECOND;
        *refusals.paid_at.lock() = Some(far);
        assert!(refusals.wait_for_turn(far, 0).now_or_never().is_none());
        assert!(refusals.wait_for_turn(now, 0).now_or_never().is_some());

        refusals.waiting.forget_permits(WAITING_MAX - 100);
        assert!(refusals.wait_for_turn(far, 1 << 20).now_or_never().is_some(), "a large header counts as many");

        refusals.waiting.forget_permits(100);
        assert!(refusals.wait_for_turn(far, 0).now_or_never().is_some());
    }
}
