//! Compares the wall clocks of the replicas. A replica whose clock is wrong raises an alarm and uses the majority's
//! time.
//!
//! *Cluster time*, the clock that leaders stamp on log entries and by which keys expire, cannot serve as the reference:
//! it stops while all replicas are down, after which every wall clock would seem to be ahead.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use openraft::Instant as _;
use openraft::type_config::TypeConfigExt;
use parking_lot::RwLock;
use quilt_proto::ReplicaId;

use crate::base::duration::millis;
use crate::base::host;
use crate::base::types::TypeConfig;

type Instant = openraft::alias::InstantOf<TypeConfig>;

/// Clocks that differ by more than this raise an alarm.
const APART_MS_MAX: u64 = 10_000;
/// How precisely the clock of a peer is known. A peer's answer that takes longer than this is ignored, and this host's
/// clock is not corrected if it is off by less than this.
const PRECISION_MS: u64 = 2_000;

/// Wall time: the time of this host's clock, unless the clocks of a majority of the replicas are all ahead of that
/// clock or all behind it.
///
/// What a peer has reported is carried forward by the monotonic clock. So a jump of this host's clock is corrected at
/// once, even while no peer answers.
pub(crate) struct WallTime {
    origin: Instant,
    /// Pairs of the time that a peer's clock would have shown at `origin` and the peer's id, sorted by time.
    peers: RwLock<Vec<(u64, u64)>>,
    /// The number of voters. Voters that have not reported yet also count for the size of a majority.
    voters: AtomicUsize,
}

impl WallTime {
    pub(crate) fn new() -> Self {
        Self { origin: TypeConfig::now(), peers: RwLock::default(), voters: AtomicUsize::default() }
    }

    /// Notes the answer that has just arrived from a peer. `wall_ms` is 0 if the peer does not report its clock.
    pub(crate) fn note_peer(&self, peer: u64, wall_ms: u64, asked_at: Instant) {
        let now = TypeConfig::now();
        if wall_ms == 0 || millis(now.saturating_duration_since(asked_at)) > PRECISION_MS {
            return;
        }

        let at_origin_ms = wall_ms.saturating_sub(millis(now.saturating_duration_since(self.origin)));
        let mut peers = self.peers.write();
        peers.retain(|(_, known)| *known != peer);
        peers.push((at_origin_ms, peer));
        peers.sort_unstable();
    }

    /// Notes the number of voters, and forgets the clocks of replicas that were removed.
    pub(crate) fn note_members(&self, voters: usize, is_member: impl Fn(u64) -> bool) {
        self.voters.store(voters, Ordering::Relaxed);
        self.peers.write().retain(|(_, peer)| is_member(*peer));
    }

    /// Milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> u64 {
        self.correct_time(host::wall_ms(), millis(self.origin.elapsed()))
    }

    /// Returns the corrected time, given that this host's clock shows `own_ms` at `elapsed_ms` after `self.origin`.
    fn correct_time(&self, own_ms: u64, elapsed_ms: u64) -> u64 {
        let peers = self.peers.read();
        let clocks = self.voters.load(Ordering::Relaxed).max(peers.len() + 1);
        let majority = clocks / 2 + 1;
        let Some(spare) = peers.len().checked_sub(majority) else { return own_ms };

        // Outside these bounds, a majority of the clocks is on one side of this host's clock.
        let earliest_ms = peers[spare].0.saturating_add(elapsed_ms);
        let latest_ms = peers[majority - 1].0.saturating_add(elapsed_ms);
        let agreed_ms = own_ms.clamp(earliest_ms, latest_ms);
        if agreed_ms.abs_diff(own_ms) > PRECISION_MS { agreed_ms } else { own_ms }
    }
}

/// A replica's wall clock, and by how many milliseconds it is ahead of this replica's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WallClock {
    pub(crate) id: ReplicaId,
    pub(crate) ahead_ms: i64,
}

/// Returns the alarms about wrong clocks. Clocks on which a majority agrees count as right.
///
/// If `clocks` has only one clock, that clock is compared with cluster time instead: `behind` says how far it is behind
/// cluster time. Being ahead of cluster time proves nothing.
pub(crate) fn alarms(clocks: &[WallClock], behind: Duration) -> Vec<String> {
    let mut sorted = clocks.to_vec();
    sorted.sort_unstable_by_key(|clock| clock.ahead_ms);
    let (Some(first), Some(last)) = (sorted.first(), sorted.last()) else { return Vec::new() };

    if sorted.len() == 1 {
        let id = first.id;
        let seconds = behind.as_secs();
        let text = format!(
            "the clock of replica {id} is {seconds} s behind cluster time, which never goes back: check that clock"
        );
        return if behind > Duration::from_millis(APART_MS_MAX) { vec![text] } else { Vec::new() };
    }

    let apart_ms = last.ahead_ms.abs_diff(first.ahead_ms);
    if apart_ms <= APART_MS_MAX {
        return Vec::new();
    }

    let middle = sorted[(sorted.len() - 1) / 2].ahead_ms;
    let is_right = |clock: &&WallClock| clock.ahead_ms.abs_diff(middle) <= APART_MS_MAX;
    if clocks.iter().filter(is_right).count() * 2 <= clocks.len() {
        let behind = first.id;
        let ahead = last.id;
        let seconds = apart_ms / 1_000;
        return vec![format!(
            "the clock of replica {ahead} is {seconds} s ahead of that of replica {behind}, and no majority says which \
             is right: check both clocks"
        )];
    }

    let alarms = clocks.iter().filter(|clock| !is_right(clock)).map(|clock| {
        let way = if clock.ahead_ms > middle { "ahead of" } else { "behind" };
        let seconds = clock.ahead_ms.abs_diff(middle) / 1_000;
        format!("the clock of replica {} is {seconds} s {way} those of a majority: check that clock", clock.id)
    });
    alarms.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clocks(ahead_ms: &[i64]) -> Vec<WallClock> {
        (1..).zip(ahead_ms).map(|(id, ahead_ms)| WallClock { id: ReplicaId(id), ahead_ms: *ahead_ms }).collect()
    }

    fn alarms_of(ahead_ms: &[i64]) -> Vec<String> {
        alarms(&clocks(ahead_ms), Duration::from_secs(3_600))
    }

    /// The clock that differs from a majority's is wrong, whichever replica compares them. Clocks that agree are right,
    /// whatever cluster time is.
    #[test]
    fn a_majority_is_right() {
        assert_eq!(alarms_of(&[0, 0, 0]), Vec::<String>::new());
        assert_eq!(alarms_of(&[0, 10_000, 5_000]), Vec::<String>::new(), "ten seconds are within the limit");

        let ahead = "the clock of replica 2 is 37 s ahead of those of a majority: check that clock";
        assert_eq!(alarms_of(&[0, 37_900, 0]), [ahead]);
        assert_eq!(alarms_of(&[-37_900, 0, -37_900]), [ahead]);

        assert_eq!(
            alarms_of(&[0, 0, -60_000]),
            ["the clock of replica 3 is 60 s behind those of a majority: check that clock"]
        );
        assert_eq!(alarms_of(&[0, 100, 60_000, -60_000, 200]).len(), 2);
    }

    /// When two clocks differ, the alarm names both.
    #[test]
    fn without_a_majority_both_are_named() {
        let alarms = [alarms_of(&[0, 60_000]), alarms_of(&[-60_000, 0])];
        assert!(
            alarms[0][0].starts_with("the clock of replica 2 is 60 s ahead of that of replica 1, and no majority"),
            "{alarms:?}"
        );
        assert_eq!(alarms[0].len(), 1);
        assert_eq!(alarms[0], alarms[1]);
    }

    /// The only replica raises an alarm when its clock was set back. A clock ahead of cluster time is fine: the replica
    /// may have been down.
    #[test]
    fn one_alone_is_compared_with_cluster_time() {
        assert_eq!(alarms(&clocks(&[0]), Duration::from_secs(10)), Vec::<String>::new());
        let found = alarms(&clocks(&[0]), Duration::from_millis(37_900));
        assert!(found[0].starts_with("the clock of replica 1 is 37 s behind cluster time"), "{found:?}");
    }

    #[test]
    fn only_a_majority_corrects_the_time() {
        for (own, peers, expected) in [
            (900, vec![], 900),
            (900, vec![500], 900),
            (900, vec![500, 501], 501),
            (100, vec![500, 501], 500),
            (502, vec![500, 500], 502),
            (500, vec![500, 900], 500),
            (500, vec![100, 500], 500),
            (500, vec![500, 900, 900], 500),
            (900, vec![500, 500, 500, 900], 500),
            (500, vec![100, 100, 500, 500], 500),
        ] {
            let time = WallTime::new();
            *time.peers.write() = peers.iter().map(|secs| (secs - 60) * 1_000).zip(1..).collect();
            assert_eq!(time.correct_time(own * 1_000, 60_000), expected * 1_000, "{own} s beside {peers:?}");
        }
    }

    #[test]
    fn two_of_five_voters_do_not_correct_the_time() {
        let time = WallTime::new();
        time.note_members(5, |_| true);

        time.peers.write().extend([(900_000, 2), (900_000, 3)]);
        assert_eq!(time.correct_time(500_000, 0), 500_000);
        time.peers.write().push((900_000, 4));
        assert_eq!(time.correct_time(500_000, 0), 900_000);
    }

    #[test]
    fn each_member_counts_once() {
        let time = WallTime::new();
        let later_ms = host::wall_ms() + 86_400_000;
        // Pass an `asked_at` in the future, so that the answer never counts as late.
        let report = |peer| time.note_peer(peer, later_ms + 1_000, TypeConfig::now() + Duration::from_secs(600));

        report(2);
        report(2);
        assert!(time.now_ms() < later_ms);

        report(3);
        assert!(time.now_ms() > later_ms);

        time.note_members(2, |peer| peer == 2);
        assert!(time.now_ms() < later_ms);
    }
}
