//! [`ProgressWatch`]: checks whether writes make progress, and reports an [`Obstacle`] if the other voters would do
//! better without this leader.
//!
//! Heartbeats and reads are small and need no disk, so they succeed over a link that drops large packets, and with a
//! disk that hangs. So each replica looks at what has become of real writes once in every *step*, which is one second.
//!
//! Commits that *stall* only make the replicas unready. Entries that are *stuck* are an obstacle.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::type_config::TypeConfigExt;

use crate::apply::requests::Requests;
use crate::apply::state_machine::Raft;
use crate::base::host::{until_next_check, watch};
use crate::base::types::{Metrics, TypeConfig};
use crate::election::choice::Obstacle;
use crate::request::contact::{Health, STEP, STEPS};
use crate::state::applied::Applied;
use crate::transport::liveness::{alive, matched_index};
use crate::transport::{PeerReport, Peers};

/// While entries are still moving to the followers, commits count as stalled only after this many steps.
const MOVING_STALLS_AFTER: u32 = 12;
/// While entries are still moving, they count as stuck after this many steps. The largest entry takes 45 s to send at 3
/// Mbit/s, the lowest bandwidth that is supported between replicas.
const MOVING_ENDS_AFTER: u32 = 60;
/// A step with slow reads outweighs this many steps without slow reads, because a follower stops reporting slow reads
/// whenever a read ends.
const SLOW_READS_WEIGHT: u32 = 2;

/// The state of the first entry that is not committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Pending {
    /// All entries are committed.
    #[default]
    Nothing,
    /// A majority has received the entry and waits for its disks, or needs a snapshot first. Stepping down would not
    /// help: another leader would wait as well, and send its snapshot anew.
    Received,
    /// The entry is on its way to a majority.
    Moving,
    /// The entry does not reach a majority.
    Stuck,
}

/// What a leader sees at one step.
#[derive(Clone, Copy, Default)]
struct Sample {
    committed: u64,
    applied: u64,
    pending: Pending,
    /// Whether the other voters that answer are a majority.
    is_replaceable: bool,
    /// Whether a majority has applied more than the leader.
    is_overtaken: bool,
    /// Whether a majority reports that the leader is slow to answer their requests for a read index.
    has_slow_reads: bool,
}

/// The number of steps for which each kind of work of a leader has stood still.
#[derive(Default)]
struct Standstill {
    last: Sample,
    uncommitted: u32,
    stuck: u32,
    unapplied: u32,
    slow_reads: u32,
}

const fn count_while(steps: u32, condition: bool) -> u32 {
    if condition { steps.saturating_add(1) } else { 0 }
}

impl Standstill {
    fn add_sample(&mut self, now: Sample) {
        let waits = now.pending != Pending::Nothing && now.committed == self.last.committed;
        self.uncommitted = count_while(self.uncommitted, waits);

        let is_stuck =
            now.pending == Pending::Stuck || now.pending == Pending::Moving && self.uncommitted > MOVING_ENDS_AFTER;
        self.stuck = count_while(self.stuck, waits && is_stuck && now.is_replaceable);
        self.unapplied = count_while(self.unapplied, now.is_overtaken && now.applied == self.last.applied);

        // Do not count slow reads while an entry is still moving to the followers: reads also wait behind a large
        // entry, and a new leader would have to send that entry again.
        let counts = now.has_slow_reads && now.is_replaceable && !(waits && now.pending == Pending::Moving);
        self.slow_reads = if counts { self.slow_reads + SLOW_READS_WEIGHT } else { self.slow_reads.saturating_sub(1) };
        self.last = now;
    }

    fn forget_obstacles(&mut self) {
        *self = Self { last: self.last, uncommitted: self.uncommitted, ..Self::default() };
    }

    fn commits_stall(&self) -> bool {
        let steps_max = if self.last.pending == Pending::Moving { MOVING_STALLS_AFTER } else { STEPS };
        self.uncommitted >= steps_max
    }

    fn find_obstacle(&self) -> Option<Obstacle> {
        let steps = [
            (Obstacle::Replication, self.stuck),
            (Obstacle::Apply, self.unapplied),
            (Obstacle::Reads, self.slow_reads / SLOW_READS_WEIGHT),
        ];
        steps.into_iter().find(|(_, steps)| *steps >= STEPS).map(|(obstacle, _)| obstacle)
    }
}

pub(crate) struct ProgressWatch {
    pub(crate) raft: Raft,
    pub(crate) peers: Arc<Peers>,
    pub(crate) applied: Arc<Applied>,
    pub(crate) requests: Arc<Requests>,
    /// The latest term whose leadership this replica has given up.
    pub(crate) transferred_term: watch::Receiver<u64>,
    pub(crate) health: Arc<Health>,
}

impl ProgressWatch {
    /// Runs until the replica stops.
    pub(crate) async fn run(self) {
        let mut standstill = Standstill::default();
        let mut term = 0;
        let mut unforwarded: u32 = 0;
        loop {
            TypeConfig::sleep(until_next_check(STEP)).await;
            let metrics = self.raft.metrics().borrow_watched().clone();

            if term != metrics.current_term {
                term = metrics.current_term;
                standstill = Standstill::default();
                unforwarded = 0;
            }

            // The count of steps without forwarding falls only slowly: a client pauses before it repeats a write that
            // blocks the connection, and that pause must not look like a recovery.
            unforwarded = if self.cannot_forward(&metrics) {
                (unforwarded + 1).min(STEPS + 2)
            } else {
                unforwarded.saturating_sub(1)
            };
            self.health.forwarding_stalls.store(unforwarded >= STEPS, Ordering::Relaxed);

            let leads = metrics.state == ServerState::Leader;
            standstill.add_sample(if leads { self.take_sample(&metrics) } else { Sample::default() });
            self.health.commits_stall.store(standstill.commits_stall(), Ordering::Relaxed);

            // A leader that has stepped down may lead again in the same term, and then gets a fresh chance.
            if *self.transferred_term.borrow() >= term {
                standstill.forget_obstacles();
            }
            *self.health.obstacle.lock() = standstill.find_obstacle();
            self.health.reported.notify_one();
        }
    }

    /// Whether writes do not reach a leader that answers reads.
    fn cannot_forward(&self, metrics: &Metrics) -> bool {
        let Some(leader) = metrics.current_leader else { return false };
        if !self.health.contact.borrow().has_leader() {
            return false;
        }

        let fails = self.requests.any() && self.health.forwarding_fails.load(Ordering::Relaxed);
        fails || self.requests.to_register().is_some() || self.peers.undialable().contains(&leader)
    }

    fn take_sample(&self, metrics: &Metrics) -> Sample {
        let committed = metrics.cluster_committed.as_ref().map_or(0, |id| id.index);
        let applied = self.applied.mark().index;

        let voters = || metrics.membership_config.voter_ids();
        let quorum = voters().count() / 2 + 1;
        let answering = voters().filter(|id| alive(metrics, &self.peers, *id));
        let mut others: Vec<_> = answering.filter_map(|id| Some((id, self.peers.fresh_report(id)?))).collect();
        // A voter that has stepped aside refuses the entries of any leader, so it counts like one that is down.
        others.retain(|(_, report)| !report.is_aside());
        let count =
            |holds: &dyn Fn(u64, &PeerReport) -> bool| others.iter().filter(|(id, report)| holds(*id, report)).count();

        // A follower is busy if it waits for its disk or for a snapshot. A follower that runs `quiltd` 0.4.0 does not
        // report this, and always counts as busy.
        let is_busy = |report: &PeerReport| {
            report.health.is_syncing || report.health.last_log_id.is_none_or(|last| Some(last) < metrics.purged)
        };
        let has_received = |id, report: &PeerReport| matched_index(metrics, id) > Some(committed) || is_busy(report);
        let pending = if metrics.last_log_index <= Some(committed) {
            Pending::Nothing
        } else if 1 + count(&has_received) >= quorum {
            Pending::Received
        } else if 1 + count(&|id, report| has_received(id, report) || self.peers.link(id).is_moving()) >= quorum {
            Pending::Moving
        } else {
            Pending::Stuck
        };

        Sample {
            committed,
            applied,
            pending,
            is_replaceable: others.len() >= quorum,
            is_overtaken: count(&|_, report| report.applied_index > applied) >= quorum,
            has_slow_reads: count(&|_, report| report.health.leader_is_slow) >= quorum,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first step at which commits stall, and the first at which the leader steps down.
    fn judge(sample: impl Fn(u64) -> Sample) -> (Option<u64>, Option<(u64, Obstacle)>) {
        let mut standstill = Standstill::default();
        let mut stalls = None;
        for step in 1..100 {
            standstill.add_sample(sample(step));
            stalls = stalls.or_else(|| standstill.commits_stall().then_some(step));
            if let Some(obstacle) = standstill.find_obstacle() {
                return (stalls, Some((step, obstacle)));
            }
        }
        (stalls, None)
    }

    fn sample(pending: Pending) -> Sample {
        Sample { pending, is_replaceable: true, ..Sample::default() }
    }

    #[test]
    fn a_leader_gives_way_only_if_another_could_commit() {
        assert_eq!(judge(|_| sample(Pending::Nothing)), (None, None));
        assert_eq!(judge(|committed| Sample { committed, ..sample(Pending::Stuck) }), (None, None));
        assert_eq!(judge(|_| sample(Pending::Stuck)), (Some(5), Some((5, Obstacle::Replication))));
        assert_eq!(judge(|_| sample(Pending::Moving)), (Some(12), Some((65, Obstacle::Replication))));
        assert_eq!(judge(|_| sample(Pending::Received)), (Some(5), None));
        assert_eq!(judge(|_| Sample { is_replaceable: false, ..sample(Pending::Stuck) }), (Some(5), None));
    }

    #[test]
    fn a_leader_may_apply_late_but_not_stand_still() {
        let overtaken = Sample { is_overtaken: true, ..sample(Pending::Nothing) };
        assert_eq!(judge(|applied| Sample { applied, ..overtaken }).1, None);
        assert_eq!(judge(|_| overtaken).1, Some((5, Obstacle::Apply)));
    }

    #[test]
    fn slow_reads_count_when_they_recur() {
        let slow_every = |steps| judge(|step| Sample { has_slow_reads: step % steps == 0, ..sample(Pending::Nothing) });
        assert_eq!(slow_every(1).1, Some((5, Obstacle::Reads)));
        assert_eq!(slow_every(2).1, Some((18, Obstacle::Reads)));
        assert_eq!(slow_every(3).1, None);
    }
}
