//! [`Slowness`]: decides when a disk is slow. It is pure: it knows no clock, no Raft and no connections.
//!
//! The duration of a log sync is sampled in *slots* of half a second. Slow is relative: for several slots in a row,
//! each sync must take longer than a heartbeat interval *and* several times longer than another voter's.
//!
//! Load makes all disks slow, but not at the same moments and not by the same amount. So a disk's best slot is compared
//! with the other disk's worst, and a sync that has more to write may take longer.

use std::collections::VecDeque;
use std::time::Duration;

use crate::disk::Speed;

/// Number of consecutive slots that must be slow for a disk to count as slow, or fast for it to count as recovered.
const SLOTS: usize = 5;
/// Number of slots without a sync after which earlier measurements are discarded.
const QUIET_MAX: u32 = 20;
/// How many times faster another voter's disk must be for this replica's disk to count as slow.
const TIMES_FASTER: u32 = 3;
/// A follower receives the log in *pieces* of this size, and may sync each by itself. The leader has all entries at
/// once, and syncs up to `PIECES_MAX` pieces together.
const PIECE_BYTES: u64 = 1 << 20;
const PIECES_MAX: u32 = 4;

/// A slot that had a sync.
#[derive(Clone, Copy, Debug)]
struct BusySlot {
    sync: Duration,
    /// How many pieces a sync had to write.
    pieces: u32,
}

/// Whether a disk counts as slow. It becomes slow in comparison with the other voters' disks, and recovers by its own
/// measurements.
#[derive(Clone, Debug)]
pub(super) struct Slowness {
    /// A sync that takes longer than this is slow.
    limit: Duration,
    slots: VecDeque<BusySlot>,
    /// The number of slots since the last sync.
    quiet: u32,
    is_slow: bool,
}

impl Slowness {
    pub(super) const fn new(limit: Duration) -> Self {
        Self { limit, slots: VecDeque::new(), quiet: 0, is_slow: false }
    }

    /// Adds the measurement of another slot, at whose end `pending_bytes` of the log were not durable yet.
    pub(super) fn add_slot(&mut self, sync: Option<Duration>, pending_bytes: u64) {
        let Some(sync) = sync else {
            self.quiet = self.quiet.saturating_add(1);
            if self.quiet >= QUIET_MAX {
                self.slots.clear();
            }
            return;
        };

        let pieces = u32::try_from(pending_bytes.div_ceil(PIECE_BYTES)).unwrap_or(PIECES_MAX);
        self.quiet = 0;
        self.slots.push_back(BusySlot { sync, pieces: pieces.clamp(1, PIECES_MAX) });
        if self.slots.len() > SLOTS {
            self.slots.pop_front();
        }
    }

    /// Judges the disk. `best_other` is the slowest recent sync of the other voter with the fastest disk.
    pub(super) fn judge(&mut self, best_other: Option<Duration>) -> Speed {
        let mut faster_sync = None;
        if self.holds_throughout(|sync| sync >= self.limit) {
            faster_sync = self.slots.iter().map(|slot| slot.sync / slot.pieces / TIMES_FASTER).min();
            self.is_slow |= best_other.is_some_and(|other| Some(other) <= faster_sync);
        } else if self.holds_throughout(|sync| sync < self.limit / 2) {
            // The disk recovers only below half of the limit, so that a disk near the limit does not change back and
            // forth.
            self.is_slow = false;
        }

        let mut syncs: Vec<Duration> = self.slots.iter().map(|slot| slot.sync).collect();
        syncs.sort_unstable();
        Speed {
            typical_sync: syncs.get(syncs.len() / 2).copied(),
            slowest_sync: syncs.last().copied(),
            is_slow: self.is_slow,
            faster_sync,
        }
    }

    /// Whether there are enough slots for a decision, and `holds` is true for the sync of each.
    fn holds_throughout(&self, holds: impl Fn(Duration) -> bool) -> bool {
        self.slots.len() == SLOTS && self.slots.iter().all(|slot| holds(slot.sync))
    }
}

#[cfg(test)]
mod tests {
    use quilt_test_support::Rng;

    use super::*;

    const LIMIT: Duration = ms(40);

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn measure(slots: &[u64], pending_bytes: u64) -> Slowness {
        let mut slowness = Slowness::new(LIMIT);
        slots.iter().for_each(|slot| slowness.add_slot(Some(ms(*slot)), pending_bytes));
        slowness
    }

    fn is_slow(own: &[u64], pending_bytes: u64, other: &[u64]) -> bool {
        measure(own, pending_bytes).judge(measure(other, 0).judge(None).slowest_sync).is_slow
    }

    /// A disk is slow once it has been so for two and a half seconds without a break, and several times slower than
    /// another one.
    #[test]
    fn only_a_lasting_and_clear_difference_matters() {
        assert!(is_slow(&[50, 60, 50, 55, 50], 0, &[1]));
        assert!(is_slow(&[5_000, 50, 500, 1_000, 50], 0, &[1]));
        assert!(!is_slow(&[50, 60, 50, 55], 0, &[1]), "not for long enough");
        assert!(!is_slow(&[900, 900, 1, 900, 900], 0, &[1]), "with a break");
        assert!(!is_slow(&[39; 5], 0, &[1]), "not slow enough");
        assert!(!is_slow(&[50; 5], 0, &[17]), "all are slow");
        assert!(!is_slow(&[50; 5], 0, &[]), "the only voter");
    }

    #[test]
    fn a_larger_sync_may_take_longer() {
        assert!(!is_slow(&[200; 5], 60 << 20, &[50; 5]), "four times the bytes in four times the time");
        assert!(is_slow(&[200; 5], 1 << 20, &[50; 5]), "the same bytes");
        assert!(is_slow(&[600; 5], 60 << 20, &[50; 5]), "a backlog excuses no more than one sync can write");
        assert!(is_slow(&[100, 600, 1_100, 1_600, 2_100], 60 << 20, &[5; 5]), "it hangs under load");
    }

    /// The other voter's report is a second and a half old, so most of its slots are from before the stall.
    #[test]
    fn a_stall_of_all_disks_makes_none_slow() {
        assert!(!is_slow(&[500, 1_000, 1_500, 2_000, 2_500], 0, &[1, 1, 1, 300, 800]));
    }

    /// One disk serves both replicas at a speed that changes every few seconds, and that each slot misses by up to a
    /// half. The leader syncs up to four times as much as the follower, whose reports are up to two seconds old.
    #[test]
    fn load_on_a_shared_disk_makes_none_slow() {
        let mut rng = Rng::new(1);
        let mut leader = Slowness::new(LIMIT);
        let mut follower = Slowness::new(LIMIT);
        let mut reports = VecDeque::from([None; 4]);
        let (mut piece_ms, mut pieces) = (2, 1);

        let mut slow_slots = 0;
        for slot in 0..100_000 {
            if slot % 8 == 0 {
                piece_ms = *rng.one(&[2, 10, 40, 200, 2_000]);
                pieces = rng.between(1, 4);
            }
            let mut draw_sync = || rng.between(piece_ms * 2 / 3, piece_ms * 3 / 2);
            leader.add_slot(Some(ms(draw_sync() * pieces)), pieces * PIECE_BYTES);
            follower.add_slot(Some(ms(draw_sync())), 0);

            reports.pop_front();
            reports.push_back(follower.judge(None).slowest_sync);
            let speed = leader.judge(reports[rng.index(4)]);
            assert!(!speed.is_slow, "slot {slot}: {leader:?}, {reports:?}");
            slow_slots += u32::from(speed.faster_sync.is_some());
        }

        assert!(slow_slots > 10_000, "{slow_slots}");
    }

    /// Measurements are discarded after a long time without any sync, but not after a short one.
    #[test]
    fn a_long_silence_discards_measurements() {
        let mut slowness = measure(&[60; 4], 0);
        (1..QUIET_MAX).for_each(|_| slowness.add_slot(None, 0));
        slowness.add_slot(Some(ms(60)), 0);
        assert_eq!(slowness.judge(None).faster_sync, Some(ms(20)));

        (0..QUIET_MAX).for_each(|_| slowness.add_slot(None, 0));
        assert_eq!(slowness.judge(None), Speed::default());
    }

    /// A slow disk counts as slow until it has been fast for a while, however fast the other voters' disks are. A
    /// single fast moment is not enough.
    #[test]
    fn a_slow_disk_recovers_by_its_own_measurements() {
        let mut slowness = measure(&[50; 5], 0);
        assert!(slowness.judge(Some(ms(1))).is_slow);

        for sync in [1, 1, 25, 1, 1, 1, 1] {
            slowness.add_slot(Some(ms(sync)), 0);
            let speed = slowness.judge(None);
            assert!(speed.is_slow, "{slowness:?}");
            assert_eq!(speed.faster_sync, None, "it is not slow now");
        }

        slowness.add_slot(Some(ms(1)), 0);
        assert!(!slowness.judge(None).is_slow);

        slowness.add_slot(Some(ms(50)), 0);
        assert!(!slowness.judge(Some(ms(1))).is_slow);
    }
}
