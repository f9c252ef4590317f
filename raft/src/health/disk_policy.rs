//! Decides when a disk is slow, and to which replica a leader with a slow disk transfers leadership. The functions here
//! are pure: they know no clock, no Raft and no connections.
//!
//! The duration of a log sync is sampled in *slots* of half a second. Slow is relative: for several slots in a row,
//! each sync must take longer than a heartbeat interval *and* several times longer than another voter's. Where all
//! disks are slow, a transfer would not help.

use std::collections::VecDeque;
use std::time::Duration;

use crate::disk::space::Room;

/// Number of consecutive slots that must be slow for a disk to count as slow, or fast for it to count as recovered.
const SLOTS: usize = 5;
/// Number of slots without a sync after which earlier measurements are discarded.
const QUIET_MAX: u32 = 20;
/// How many times faster another voter's disk must be for this replica's disk to count as slow.
const TIMES_FASTER: u32 = 3;
/// How many entries the next leader may lack. A replica stores this many in far less time than an election takes.
const LAG_ENTRIES_MAX: u64 = 1_024;

/// How long syncs took in each of the last slots that had any.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentSyncs {
    slots: VecDeque<Duration>,
    quiet: u32,
}

impl RecentSyncs {
    /// Adds the measurement of another slot.
    pub(super) fn push(&mut self, sync: Option<Duration>) {
        match sync {
            Some(sync) => {
                self.quiet = 0;
                self.slots.push_back(sync);
                if self.slots.len() > SLOTS {
                    self.slots.pop_front();
                }
            }
            None => {
                self.quiet = self.quiet.saturating_add(1);
                if self.quiet >= QUIET_MAX {
                    self.slots.clear();
                }
            }
        }
    }

    /// The measurements, once there are enough for a decision.
    fn complete(&self) -> Option<impl Iterator<Item = Duration>> {
        (self.slots.len() >= SLOTS).then(|| self.slots.iter().copied())
    }

    /// The shortest sync time of the last slots.
    pub(super) fn fastest(&self) -> Option<Duration> {
        self.complete()?.min()
    }

    /// The longest sync time of the last slots.
    fn slowest(&self) -> Option<Duration> {
        self.complete()?.max()
    }

    /// The median sync time of the last slots.
    pub(super) fn median(&self) -> Option<Duration> {
        let mut sorted: Vec<Duration> = self.slots.iter().copied().collect();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied()
    }
}

/// What the leader knows about another voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Voter {
    pub(super) id: u64,
    /// The duration of a sync of the voter's log, by its recent report.
    pub(super) sync: Option<Duration>,
    /// Whether the voter considers its own disk slow.
    pub(super) is_slow: bool,
    /// How much room the voter's disk has, by its recent report.
    pub(super) room: Option<Room>,
    /// Whether the voter answers the leader, and reaches a majority itself.
    pub(super) answers: bool,
    /// Whether the voter is still loading its indexes.
    pub(super) is_loading: bool,
    /// The number of entries of the leader's log that the voter has not stored yet.
    pub(super) lag_entries: u64,
}

/// Whether any other voter's syncs are several times faster than `sync`.
fn others_are_faster(sync: Duration, voters: &[Voter]) -> bool {
    voters.iter().filter_map(|voter| voter.sync).any(|other| other * TIMES_FASTER <= sync)
}

/// Whether a disk counts as slow. It becomes slow in comparison with the other voters' disks, and recovers by its own
/// measurements.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slowness {
    /// A sync that takes longer than this is slow.
    limit: Duration,
    is_slow: bool,
}

impl Slowness {
    pub(super) const fn new(limit: Duration) -> Self {
        Self { limit, is_slow: false }
    }

    pub(super) const fn is_slow(&self) -> bool {
        self.is_slow
    }

    pub(super) fn update(&mut self, own: &RecentSyncs, voters: &[Voter]) {
        if self.is_slow {
            // The disk recovers only below half of the limit, so that a disk near the limit does not change back and
            // forth.
            self.is_slow = own.slowest().is_none_or(|sync| sync >= self.limit / 2);
        } else {
            let slow = own.fastest().filter(|sync| *sync >= self.limit);
            self.is_slow = slow.is_some_and(|sync| others_are_faster(sync, voters));
        }
    }

    /// Chooses the voter to which a leader with a slow disk transfers leadership, if any. A candidate's disk must be
    /// much faster than the leader's, not much slower than the fastest candidate's, and have at least as much room as
    /// the leader's. Candidates that have their indexes go first, and of those the one with the most complete log.
    pub(super) fn successor(&self, own: &RecentSyncs, room: Room, voters: &[Voter]) -> Option<u64> {
        // The disk may have been slow earlier; only its current speed counts.
        let sync = own.fastest().filter(|sync| self.is_slow && *sync >= self.limit)?;

        let has_room = |voter: &Voter| voter.room.is_none_or(|other| other <= room);
        let able =
            |voter: &&Voter| voter.answers && !voter.is_slow && has_room(voter) && voter.lag_entries <= LAG_ENTRIES_MAX;
        let faster: Vec<(Duration, &Voter)> = voters
            .iter()
            .filter(able)
            .filter_map(|voter| Some((voter.sync?, voter)))
            .filter(|(other, _)| *other * TIMES_FASTER <= sync)
            .collect();

        let best = faster.iter().map(|(other, _)| *other).min()?;
        let fast_enough = (best * TIMES_FASTER).max(self.limit / 4);
        let candidates = faster.into_iter().filter(|(other, _)| *other <= fast_enough);
        candidates
            .min_by_key(|(other, voter)| (voter.is_loading, voter.lag_entries, *other, voter.id))
            .map(|(_, voter)| voter.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = ms(40);

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn recent(slots: &[u64]) -> RecentSyncs {
        let mut recent = RecentSyncs::default();
        slots.iter().for_each(|slot| recent.push(Some(ms(*slot))));
        recent
    }

    fn voter(id: u64, sync_ms: u64) -> Voter {
        Voter {
            id,
            sync: Some(ms(sync_ms)),
            is_slow: false,
            room: Some(Room::Enough),
            answers: true,
            is_loading: false,
            lag_entries: 0,
        }
    }

    fn successor(own: &[u64], voters: &[Voter]) -> Option<u64> {
        let own = recent(own);
        let mut slowness = Slowness::new(LIMIT);
        slowness.update(&own, voters);
        slowness.successor(&own, Room::Enough, voters)
    }

    /// Leadership is transferred once the disk has been slow for two and a half seconds without a break, and several
    /// times slower than another one.
    #[test]
    fn only_a_lasting_and_clear_difference_matters() {
        let voters = [voter(2, 1), voter(3, 2)];
        assert_eq!(successor(&[50, 60, 50, 55, 50], &voters), Some(2));
        assert_eq!(successor(&[5_000, 50, 500, 1_000, 50], &voters), Some(2));
        assert_eq!(successor(&[50, 60, 50, 55], &voters), None, "not for long enough");
        assert_eq!(successor(&[900, 900, 1, 900, 900], &voters), None, "with a break");
        assert_eq!(successor(&[39, 39, 39, 39, 39], &voters), None, "not slow enough");
        assert_eq!(successor(&[50; 5], &[voter(2, 50), voter(3, 17)]), None, "all are slow");
        assert_eq!(successor(&[50; 5], &[]), None, "the only voter");
    }

    /// A voter that does not answer, lags, has a slow disk or has not reported is skipped. Of the remaining voters, the
    /// one with the most complete log is chosen.
    #[test]
    fn the_successor_is_healthy_and_has_the_most_complete_log() {
        let slow = [2_000; 5];
        let lagging = |id, lag_entries| Voter { lag_entries, ..voter(id, 1) };
        assert_eq!(successor(&slow, &[lagging(2, 7), lagging(3, 4), lagging(4, 1_025)]), Some(3));
        assert_eq!(successor(&slow, &[lagging(2, 7), Voter { answers: false, ..voter(3, 1) }]), Some(2));
        assert_eq!(successor(&slow, &[lagging(2, 7), Voter { is_slow: true, ..voter(3, 1) }]), Some(2));
        assert_eq!(successor(&slow, &[lagging(2, 7), Voter { is_loading: true, ..voter(3, 1) }]), Some(2));
        assert_eq!(successor(&slow, &[Voter { is_loading: true, ..voter(3, 1) }]), Some(3), "there is no other");
        assert_eq!(successor(&slow, &[lagging(2, 7), Voter { sync: None, ..voter(3, 1) }]), Some(2));
        assert_eq!(successor(&slow, &[lagging(2, 7), Voter { room: Some(Room::Low), ..voter(3, 1) }]), Some(2));
        assert_eq!(successor(&slow, &[lagging(2, 7), Voter { room: None, ..voter(3, 1) }]), Some(3), "not reported");
        assert_eq!(successor(&slow, &[lagging(2, 7), voter(3, 300)]), Some(2), "the other disk is almost slow");
        assert_eq!(
            successor(&slow, &[lagging(2, 7), voter(3, 9)]),
            Some(3),
            "fast enough, and its log is more complete"
        );
        assert_eq!(successor(&slow, &[lagging(2, 1_025), Voter { answers: false, ..voter(3, 1) }]), None);
    }

    /// Measurements are discarded after a long time without any sync, but not after a short one.
    #[test]
    fn a_long_silence_discards_measurements() {
        let mut own = recent(&[50; 4]);
        (1..QUIET_MAX).for_each(|_| own.push(None));
        own.push(Some(ms(50)));
        assert_eq!(own.fastest(), Some(ms(50)));

        (0..QUIET_MAX).for_each(|_| own.push(None));
        assert_eq!(own.fastest(), None);
        assert_eq!(own.median(), None);
    }

    /// A slow disk counts as slow until it has been fast for a while, however fast the other voters' disks are. A
    /// single fast moment is not enough.
    #[test]
    fn a_slow_disk_recovers_by_its_own_measurements() {
        let voters = [voter(2, 1)];
        let mut slowness = Slowness::new(LIMIT);
        let mut own = recent(&[50; 5]);
        slowness.update(&own, &voters);
        assert!(slowness.is_slow());

        for sync in [1, 1, 25, 1, 1, 1, 1] {
            own.push(Some(ms(sync)));
            slowness.update(&own, &[]);
            assert!(slowness.is_slow(), "{own:?}");
            assert_eq!(slowness.successor(&own, Room::Enough, &voters), None, "it is not slow now");
        }

        own.push(Some(ms(1)));
        slowness.update(&own, &[]);
        assert!(!slowness.is_slow());

        own.push(Some(ms(50)));
        slowness.update(&own, &voters);
        assert!(!slowness.is_slow());
    }

    /// Over days of randomly changing disks, leadership is only transferred away from a slow disk, and only to one that
    /// is several times faster at that moment; and it is transferred sometimes.
    #[test]
    fn leadership_is_never_transferred_to_a_worse_disk() {
        let mut rng = quilt_test_support::Rng::new(1);
        let mut draw = |end| rng.below(end);
        let mut disks = [
            (RecentSyncs::default(), Slowness::new(LIMIT)),
            (RecentSyncs::default(), Slowness::new(LIMIT)),
            (RecentSyncs::default(), Slowness::new(LIMIT)),
        ];
        let mut habits = [1_u64; 3];
        let mut leader = 0_usize;
        let mut moved = 0;

        for _ in 0..500_000 {
            if draw(40) == 0 {
                habits[draw(3) as usize] = [0, 1, 1, 5, 30, 60, 400, 5_000][draw(8) as usize];
            }
            for ((own, _), habit) in disks.iter_mut().zip(habits) {
                own.push((habit > 0).then(|| ms(habit + draw(habit + 1))));
            }

            let voters: Vec<Voter> = (0..3)
                .map(|at| Voter {
                    id: at as u64,
                    sync: disks[at].0.median(),
                    is_slow: disks[at].1.is_slow(),
                    room: None,
                    answers: true,
                    is_loading: false,
                    lag_entries: draw(3),
                })
                .collect();
            let others = |at: usize| voters.iter().copied().filter(|voter| voter.id != at as u64).collect::<Vec<_>>();
            for (at, (own, slowness)) in disks.iter_mut().enumerate() {
                slowness.update(own, &others(at));
            }

            let (own, slowness) = &disks[leader];
            if let Some(next) = slowness.successor(own, Room::Enough, &others(leader)) {
                let next = usize::try_from(next).expect("small");
                assert_ne!(next, leader);
                let theirs = disks[next].0.median().expect("known");
                let ours = own.fastest().expect("known");
                assert!(ours >= LIMIT);
                assert!(ours >= theirs * 3);
                leader = next;
                moved += 1;
            }
        }

        assert!(moved > 1_000, "{moved}");
    }
}
