//! [`Delays`]: measures how late timers fire and heartbeats arrive on this host, and derives the lease and the election
//! timeout from these delays. The *lease* is how long a leader may be silent before this replica votes for another. On
//! a calm host, which has no such delays, the lease and the election timeout have their configured values.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;

use super::Instant;
use crate::base::host::random_u64;
use crate::base::settings::{LEASE_MAX, Timing};

/// How long a delay counts.
const REMEMBERED: Duration = Duration::from_secs(120);
/// Delays that occur within this time of each other are assumed to have the same cause, and count as one.
const ONE_CAUSE: Duration = Duration::from_secs(1);
/// A longer pause means that the process was suspended, not that it waited for a CPU.
const SUSPENDED: Duration = Duration::from_millis(1_500);
/// With this many separate delays the host counts as busy; fewer are outliers.
const BUSY_CAUSES: usize = 10;
/// A lease covers this many times the usual delay.
const COVERS: u32 = 4;

/// The delays of the last minutes.
pub(crate) struct Delays {
    timing: Timing,
    seen: Mutex<RecentDelays>,
}

#[derive(Default)]
struct RecentDelays {
    /// When each delay occurred, and how long it was.
    late: VecDeque<(Instant, Duration)>,
    /// When short-lived leaderships ended: those whose leader was replaced soon after its election.
    short: VecDeque<Instant>,
}

impl RecentDelays {
    fn forget_old(&mut self, now: Instant) {
        while self.late.front().is_some_and(|(at, _)| *at + REMEMBERED < now) {
            self.late.pop_front();
        }
        while self.short.front().is_some_and(|at| *at + REMEMBERED < now) {
            self.short.pop_front();
        }
    }

    /// The usual delay, which is the second largest: the largest may be an outlier.
    fn usual(&self) -> Duration {
        let mut largest = Duration::ZERO;
        let mut second = Duration::ZERO;
        for (_, late) in &self.late {
            if *late > largest {
                second = largest;
                largest = *late;
            } else {
                second = second.max(*late);
            }
        }

        second
    }
}

impl Delays {
    pub(crate) fn new(timing: Timing) -> Self {
        Self { timing, seen: Mutex::default() }
    }

    /// The lease on a calm host.
    pub(crate) const fn shortest_lease(&self) -> Duration {
        self.timing.lease()
    }

    pub(crate) const fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.timing.heartbeat_ms)
    }

    /// Records a delay.
    pub(crate) fn note(&self, late: Duration, now: Instant) {
        if late * COVERS <= self.shortest_lease() || late > SUSPENDED {
            // Ignore this delay. A short one is covered by the shortest lease already. A very long one is a suspension
            // of the process, which no lease should cover.
            return;
        }

        tracing::debug!(?late, "a timer or a heartbeat was late");
        let mut seen = self.seen.lock();
        seen.forget_old(now);
        match seen.late.back_mut() {
            Some((at, known)) if now < *at + ONE_CAUSE => *known = late.max(*known),
            _ => seen.late.push_back((now, late)),
        }
    }

    /// Records that a leader was replaced soon after its election although its process was still running, which means
    /// that the election did not help.
    pub(crate) fn note_short_leadership(&self, now: Instant) {
        let mut seen = self.seen.lock();
        seen.forget_old(now);
        seen.short.push_back(now);
        tracing::debug!(short = seen.short.len(), "a leader was replaced soon after its election");
    }

    /// How long a leader may be silent at this time: several times the usual delay. On a busy host the lease backs off
    /// exponentially, doubling for each recent short-lived leadership. On a calm host the lease does not back off,
    /// because delays cannot have ended those leaderships: the leaders were really silent.
    pub(crate) fn lease(&self, now: Instant) -> Duration {
        let mut seen = self.seen.lock();
        seen.forget_old(now);

        let shortest = self.shortest_lease();
        let short = if seen.late.len() < BUSY_CAUSES { 0 } else { seen.short.len() };
        let doubled = u32::try_from(short).unwrap_or(u32::MAX).min(8);
        let lease = shortest.max(seen.usual() * COVERS) * (1 << doubled);
        lease.min(LEASE_MAX.max(shortest))
    }

    /// Lengthens a lease for a distant leader. Such a leader sends one heartbeat per round trip, and counts the lease
    /// from when it sent the last heartbeat that was answered.
    pub(crate) fn cover_round_trip(lease: Duration, round_trip: Duration) -> Duration {
        lease.max((round_trip * COVERS).min(LEASE_MAX))
    }

    /// Stretches an election timeout by the two round trips of an election, and its random part in proportion.
    pub(crate) fn stretch_timeout(&self, timeout: Duration, round_trip: Duration, now: Instant) -> Duration {
        let proportion = timeout.div_duration_f64(self.vote_timeout(now)).min(2.0);
        timeout + (round_trip * 2).mul_f64(proportion)
    }

    /// How long an election takes at most at this time, on a fast network.
    fn vote_timeout(&self, now: Instant) -> Duration {
        let mut seen = self.seen.lock();
        seen.forget_old(now);
        Duration::from_millis(self.timing.election_min_ms) + seen.usual() * 2
    }

    /// A random time from the end of the lease to the next election. The range is wide enough that the first candidate
    /// has its votes before the second asks for any.
    pub(crate) fn election_timeout(&self, now: Instant) -> Duration {
        let shortest = self.vote_timeout(now);
        let width = Duration::from_millis(self.timing.election_max_ms - self.timing.election_min_ms);

        // The slower votes arrive, the wider the range.
        let width_us = width.as_micros() * shortest.as_micros() / u128::from(self.timing.election_min_ms * 1_000);
        let width_us = u64::try_from(width_us).unwrap_or(u64::MAX).max(1);
        shortest + Duration::from_micros(random_u64() % width_us)
    }
}

#[cfg(test)]
mod tests {
    use openraft::type_config::TypeConfigExt;

    use super::*;
    use crate::base::types::TypeConfig;

    const MS: Duration = Duration::from_millis(1);
    const SECOND: Duration = Duration::from_secs(1);

    fn delays() -> (Delays, Instant) {
        (Delays::new(Timing::default()), TypeConfig::now())
    }

    /// On a calm host, where no delay exceeds the heartbeat interval, and after a single outlier, the configured times
    /// apply.
    #[test]
    fn a_calm_host_uses_the_configured_times() {
        let (delays, began) = delays();
        (0..100).for_each(|second| delays.note(MS * 60, began + SECOND * second));
        delays.note(MS * 900, began + SECOND * 100);
        delays.note(MS * 800, began + SECOND * 100 + MS * 10);

        let now = began + SECOND * 101;
        assert_eq!(delays.lease(now), MS * 250);
        assert_eq!(delays.vote_timeout(now), MS * 150);
        for _ in 0..100 {
            assert!((MS * 150..MS * 250).contains(&delays.election_timeout(now)));
        }
    }

    /// The lease covers usual delays, up to a limit, and is short again two minutes after the last delay.
    #[test]
    fn a_lease_follows_the_delays() {
        let (delays, began) = delays();
        delays.note(MS * 300, began);
        delays.note(MS * 400, began + SECOND * 2);

        assert_eq!(delays.lease(began + SECOND * 3), MS * 1_200);
        assert_eq!(delays.vote_timeout(began + SECOND * 3), MS * 750);
        let longest = (0..1_000).map(|_| delays.election_timeout(began + SECOND * 3)).max();
        assert!((Some(MS * 1_000)..Some(MS * 1_250)).contains(&longest), "{longest:?}");

        (0..10).for_each(|second| delays.note(MS * 1_400, began + SECOND * (10 + second)));
        assert_eq!(delays.lease(began + SECOND * 20), LEASE_MAX);
        assert_eq!(delays.lease(began + SECOND * 140), MS * 250);
    }

    /// Repeated suspensions of the process do not lengthen the lease.
    #[test]
    fn a_suspended_process_is_not_a_delay() {
        let (delays, began) = delays();
        (0..10).for_each(|second| delays.note(SECOND * 3, began + SECOND * (10 * second)));
        assert_eq!(delays.lease(began + SECOND * 100), MS * 250);
    }

    /// On a busy host, each short-lived leadership doubles the lease of the next leader. On a calm one, it does not.
    #[test]
    fn the_lease_backs_off_after_short_leaderships() {
        let (calm, began) = delays();
        (0..7).for_each(|_| calm.note_short_leadership(began));
        assert_eq!(calm.lease(began), MS * 250);

        let (delays, began) = delays();
        (0..10).rev().for_each(|second| delays.note(MS * 63, began - SECOND * second));
        let leases = (0..7).map(|_| {
            delays.note_short_leadership(began);
            delays.lease(began)
        });

        let expected = [504, 1_008, 2_016, 4_032, 5_000, 5_000, 5_000].map(|ms| MS * ms);
        assert_eq!(leases.collect::<Vec<_>>(), expected);
        assert_eq!(delays.lease(began + SECOND * 121), MS * 250);
    }
}
