//! [`Link`]: the measured round trip and bandwidth between this replica and a peer, and whether data is moving to the
//! peer.
//!
//! Only the receiver of a large message can distinguish a slow link from a dead one. So the receiver counts the bytes
//! that arrive, and reports the count in its answers to pings.

use std::collections::VecDeque;
use std::time::Duration;

use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;

use super::SILENCE_MAX;
use crate::base::types::TypeConfig;

type Instant = openraft::alias::InstantOf<TypeConfig>;

/// A link is slow beyond these values. Quilt supports links between replicas with a round trip of up to 300 ms and at
/// least 3 Mbit/s; these values add a margin to that.
pub(crate) const SLOW_ROUND_TRIP: Duration = Duration::from_millis(400);
pub(crate) const SLOW_BITS_PER_SECOND: u64 = 2_400_000;

/// The round trip is the shortest of this many pings, so that a pause of either process does not count.
const PINGS_KEPT: usize = 3;
/// A request may have to open its connection first, which takes three round trips.
const ROUND_TRIPS_PER_REQUEST: u32 = 4;

/// Data is moving if this much arrives between two pings. Keep-alives and handshakes are smaller.
const MOVING_BYTES: u64 = 4 << 10;

/// To measure the bandwidth, the time is recorded whenever another *step* of this many bytes has arrived. The steps of
/// the last 256 KiB are kept.
const STEP_BYTES: u64 = 16 << 10;
const STEPS_KEPT: usize = 16;
/// The end of a message of this size arrives as fast as the link allows: TCP's slow start is over by then.
const LARGE_BYTES: usize = 512 << 10;
/// How long a measured bandwidth counts.
const BANDWIDTH_KEPT: Duration = Duration::from_secs(300);

#[derive(Default)]
pub(crate) struct Link {
    round_trips: Mutex<VecDeque<Duration>>,
    inbound: Mutex<Inbound>,
    outbound: Mutex<Outbound>,
}

/// What has arrived here from the peer.
#[derive(Default)]
struct Inbound {
    bytes: u64,
    steps: VecDeque<Instant>,
    bits_per_second: Option<(Instant, u64)>,
}

/// What has arrived at the peer, by its reports.
#[derive(Default)]
struct Outbound {
    bytes: u64,
    moved_at: Option<Instant>,
}

impl Link {
    pub(crate) fn note_round_trip(&self, time: Duration) {
        let mut round_trips = self.round_trips.lock();
        round_trips.push_front(time);
        round_trips.truncate(PINGS_KEPT);
    }

    /// The best estimate of the round trip; zero before the first answer.
    pub(crate) fn round_trip(&self) -> Duration {
        self.round_trips.lock().iter().copied().min().unwrap_or_default()
    }

    /// The round trip, once there are enough answers to show it to an operator.
    pub(crate) fn confirmed_round_trip(&self) -> Option<Duration> {
        let is_confirmed = self.round_trips.lock().len() == PINGS_KEPT;
        is_confirmed.then(|| self.round_trip())
    }

    /// Adds the delay of this link to a timeout that suits a fast network.
    pub(crate) fn extend_timeout(&self, timeout: Duration) -> Duration {
        timeout.saturating_add(self.round_trip() * ROUND_TRIPS_PER_REQUEST)
    }

    /// Counts bytes that have arrived on the peer's *data connection*, which carries the log and forwarded writes.
    pub(crate) fn note_received(&self, bytes: usize, now: Instant) {
        let mut inbound = self.inbound.lock();
        let steps_before = inbound.bytes / STEP_BYTES;
        inbound.bytes += bytes as u64;

        for _ in steps_before..inbound.bytes / STEP_BYTES {
            inbound.steps.push_front(now);
            inbound.steps.truncate(STEPS_KEPT);
        }
    }

    pub(crate) fn received_bytes(&self) -> u64 {
        self.inbound.lock().bytes
    }

    /// Measures the bandwidth, if the message that has just become complete is large.
    pub(crate) fn note_message(&self, bytes: usize, now: Instant) {
        if bytes < LARGE_BYTES {
            return;
        }

        let mut inbound = self.inbound.lock();
        let pairs = inbound.steps.iter().zip(inbound.steps.iter().skip(1));
        let mut gaps: Vec<Duration> = pairs.map(|(later, earlier)| *later - *earlier).collect();
        // Leave out the longest gap, because a single long gap comes from a pause of a process or of the network.
        gaps.sort_unstable();
        gaps.pop();

        let bits = gaps.len() as u64 * STEP_BYTES * 8;
        let micros = crate::base::duration::micros(gaps.iter().sum()).max(1);
        inbound.bits_per_second = (bits > 0).then_some((now, bits * 1_000_000 / micros));
    }

    pub(crate) fn received_bits_per_second(&self, now: Instant) -> Option<u64> {
        let (measured_at, bits_per_second) = self.inbound.lock().bits_per_second?;
        (now < measured_at + BANDWIDTH_KEPT).then_some(bits_per_second)
    }

    /// Records the peer's count of all bytes that it has received from this replica.
    pub(crate) fn note_delivered(&self, bytes: u64) {
        let mut outbound = self.outbound.lock();
        if bytes.saturating_sub(outbound.bytes) >= MOVING_BYTES {
            outbound.moved_at = Some(TypeConfig::now());
        }
        outbound.bytes = bytes;
    }

    /// The time from which the data connection counts as silent, unless the peer reports further progress.
    pub(crate) fn moving_until(&self) -> Option<Instant> {
        Some(self.outbound.lock().moved_at? + SILENCE_MAX)
    }

    pub(crate) fn is_moving(&self) -> bool {
        self.moving_until().is_some_and(|until| TypeConfig::now() < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn only_a_lasting_delay_is_the_round_trip() {
        let link = Link::default();
        let seen = [900, 1, 300, 300, 300].map(|ms| {
            link.note_round_trip(MS * ms);
            link.confirmed_round_trip()
        });
        assert_eq!(seen, [None, None, Some(MS), Some(MS), Some(MS * 300)]);
    }

    #[test]
    fn a_large_message_shows_the_bandwidth_despite_a_pause() {
        let link = Link::default();
        let mut now = TypeConfig::now();
        for packet in 0..900 {
            now += if packet == 850 { MS * 3_000 } else { MS * 8 };
            link.note_received(1_024, now);
        }

        link.note_message(1_024, now);
        assert_eq!(link.received_bits_per_second(now), None, "small messages arrive as they are sent");
        link.note_message(900 << 10, now);
        assert_eq!(link.received_bits_per_second(now), Some(1_024_000));
        assert_eq!(link.received_bits_per_second(now + BANDWIDTH_KEPT), None);
    }

    #[test]
    fn keep_alives_are_no_progress() {
        let link = Link::default();
        (1..1_000).for_each(|ping| link.note_delivered(ping * 17));
        assert!(!link.is_moving());

        link.note_delivered(100_000);
        assert!(link.is_moving());
    }
}
