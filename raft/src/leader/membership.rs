//! [`Membership`]: changes the membership on the leader, one change at a time. It adds a learner, promotes it once it
//! has caught up, demotes and removes voters, and transfers leadership on request. It refuses a change that would cost
//! the quorum.
//!
//! openraft adds or removes one voter with a single entry (Raft dissertation, section 4.1). A leader that runs quiltd
//! 0.3.0 or earlier uses joint consensus instead (Raft dissertation, section 4.3), and may leave a change half done.
//! This module adds the order of the steps and the checks that protect the operator.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::type_config::TypeConfigExt;
use quilt_proto::ReplicaId;
use tokio::sync::{Mutex, MutexGuard};

use crate::apply::state_machine::Raft;
use crate::base::duration::millis;
use crate::base::error::{AdminError, SilentVoter, UnsafeChange};
use crate::base::host::watch;
use crate::base::peer::Member;
use crate::base::types::{Metrics, Node, TypeConfig};
use crate::disk::Disk;
use crate::disk::space::Room;
use crate::election::choice::Voter;
use crate::election::leadership::Leadership;
use crate::election::priority::describe_others;
use crate::leader::feature_level::Levels;
use crate::transport::Peers;
use crate::transport::liveness::{alive, has_answered_since, is_left_behind, last_contact_ms, matched_index};
use crate::transport::reach::Reach;

const LEFT_BEHIND: &str = "it does not keep up with the log";

/// How long a new leader waits before it completes a membership change that the previous leader left half done.
const ABANDONED_AFTER: Duration = Duration::from_secs(5);
/// How long a change or a transfer of leadership waits for an answer from a voter that it relies on.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// How long a change waits for the voters that it relies on to receive what is committed. After this time the change is
/// refused, but the voters keep catching up, so a retry may succeed.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(10);

/// A learner does not become a voter while a sync of its log takes this long, and several times as long as the
/// leader's.
const SLOW_SYNC: Duration = Duration::from_millis(250);
const TIMES_SLOWER: u32 = 3;
/// Within this time the voters have dialled a running learner, and have reported to the leader whether they could
/// connect.
const LINKS_WITHIN: Duration = Duration::from_secs(5);
const LINKS_POLL: Duration = Duration::from_millis(250);

/// Outcome of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Changed {
    /// The replica with this id is in the requested state.
    Done(u64),
    /// This replica must give up leadership first and has asked another replica to take over: retry at the new leader.
    Moved,
}

/// Changes the membership, on the leader.
pub(crate) struct Membership {
    id: u64,
    raft: Raft,
    peers: Arc<Peers>,
    disk: Arc<Disk>,
    levels: Arc<Levels>,
    /// The latest term whose leadership this replica has transferred.
    transferred_term: watch::Sender<u64>,
    /// Serializes the changes: openraft refuses one while another is under way.
    turn: Mutex<()>,
}

type WriteResult =
    Result<openraft::raft::ClientWriteResponse<TypeConfig>, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>;

impl Membership {
    pub(crate) fn new(
        id: u64,
        raft: Raft,
        peers: Arc<Peers>,
        disk: Arc<Disk>,
        levels: Arc<Levels>,
        transferred_term: watch::Sender<u64>,
    ) -> Self {
        Self { id, raft, peers, disk, levels, transferred_term, turn: Mutex::default() }
    }

    /// Blocks membership changes until the guard is dropped.
    pub(crate) async fn turn(&self) -> MutexGuard<'_, ()> {
        self.turn.lock().await
    }

    /// All members, learners included.
    pub(crate) fn members(&self) -> Vec<u64> {
        self.metrics().membership_config.nodes().map(|(id, _)| *id).collect()
    }

    fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Adds a replica as a learner. It need not be running yet.
    pub(crate) async fn add_learner(&self, member: Member) -> Result<Changed, AdminError> {
        let Member { id, address } = member;
        let _turn = self.turn.lock().await;
        if let Some(known) = self.metrics().membership_config.get_node(&id) {
            return if known.addr == address {
                // Repeating the request is safe.
                Ok(Changed::Done(id))
            } else {
                Err(AdminError::Refused(format!("replica {id} is already a member, with address {}", known.addr)))
            };
        }

        self.levels.admit(id, &address).await?;
        to_admin_result(self.raft.add_learner(id, Node::new(address), false).await)?;
        Ok(Changed::Done(id))
    }

    /// Promotes a learner to voter once it has stored everything that the leader's log held at the time of the request.
    /// The learner must also answer now, since a voter that is down can leave the others without a majority, and the
    /// learner's disk and links must be fit for a voter.
    pub(crate) async fn promote(&self, id: u64, timeout: Duration) -> Result<Changed, AdminError> {
        self.require_member(id)?;
        self.levels.admit_member(id)?;

        let asked = TypeConfig::now();
        self.wait_until_caught_up(id, timeout).await?;

        // Retry for a while if a link seems broken: the voters' reports about a learner that has just started are from
        // the time when it was down.
        let links_due = (asked + timeout).min(TypeConfig::now() + LINKS_WITHIN);
        while let Err(refusal) = self.refuse_if_unfit(id).await {
            if self.describe_broken_link(id).is_none() || TypeConfig::now() >= links_due {
                return Err(refusal);
            }
            TypeConfig::sleep(LINKS_POLL).await;
        }

        let _turn = self.turn.lock().await;
        self.require_member(id)?;
        self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id])), FormerVoter::Stays).await?;
        Ok(Changed::Done(id))
    }

    /// Refuses a learner that would stop or slow down the others as a voter.
    async fn refuse_if_unfit(&self, id: u64) -> Result<(), AdminError> {
        let voters = current_voters(&self.metrics());
        if voters.contains(&id) {
            return Ok(());
        }

        let silent = || AdminError::Timeout(format!("replica {id} does not answer the leader"));
        let report = self.peers.ask_report(id).await.ok_or_else(silent)?;

        let slow = SLOW_SYNC.max(self.disk.sync().unwrap_or_default() * TIMES_SLOWER);
        let why = if report.room > Some(Room::Enough) {
            "its disk has less room than the reserve, so that it would soon step aside: make room on it".to_owned()
        } else if let Some(sync) = report.sync.filter(|sync| *sync >= slow) {
            format!("a sync of its log takes {} ms, which writes would have to wait for: check its disk", millis(sync))
        } else if let Some(link) = self.describe_broken_link(id) {
            link
        } else {
            return Ok(());
        };

        Err(AdminError::Refused(format!("replica {id} cannot become a voter: {why}")))
    }

    /// Describes a link between a learner and a voter that one of them cannot open.
    fn describe_broken_link(&self, id: u64) -> Option<String> {
        let metrics = self.metrics();
        let voters = current_voters(&metrics);
        let reach = Reach::new(&metrics, &self.peers);

        let with_voter =
            |(from, to): &(u64, u64)| *from == id && voters.contains(to) || *to == id && voters.contains(from);
        reach.broken_links().find(with_voter).map(|(from, to)| reach.describe(from, to))
    }

    /// Demotes a voter to learner.
    pub(crate) async fn demote(&self, id: u64) -> Result<Changed, AdminError> {
        self.retire_voter(id, FormerVoter::Stays).await
    }

    /// Removes a replica permanently.
    pub(crate) async fn remove(&self, id: u64) -> Result<Changed, AdminError> {
        if self.metrics().membership_config.get_node(&id).is_none() {
            // The replica is removed already. Repeating the request is safe.
            return Ok(Changed::Done(id));
        }
        self.retire_voter(id, FormerVoter::Leaves).await
    }

    async fn retire_voter(&self, id: u64, then: FormerVoter) -> Result<Changed, AdminError> {
        let _turn = self.turn.lock().await;
        self.require_member(id)?;

        let metrics = self.metrics();
        let voters = current_voters(&metrics);
        if !voters.contains(&id) && metrics.membership_config.get_joint_config().len() < 2 {
            if matches!(then, FormerVoter::Leaves) {
                self.change(ChangeMembers::RemoveNodes(BTreeSet::from([id])), then).await?;
            }
            return Ok(Changed::Done(id));
        }

        let find_majority = |metrics: &Metrics| find_majority_without(metrics, &self.peers, &voters, id);
        let metrics = self.wait_for_first_answers(|metrics| find_majority(metrics).is_ok()).await?;
        let Majority { reachable, needed } = find_majority(&metrics)?;
        if let Some(voter) = self.find_lagging_voter(&reachable, needed).await {
            return Err(AdminError::Refused(format!(
                "without replica {id}, a majority would need replica {voter}, but {LEFT_BEHIND}; retry once it has \
                 caught up, or repair or remove it first"
            )));
        }

        if id == self.id {
            // Transfer leadership, and let the next leader make the change. If this leader removed itself, the others
            // would be without a leader until they had held an election.
            self.hand_over(&metrics, None, FullDisk::Accepted).await?;
            return Ok(Changed::Moved);
        }

        self.change(ChangeMembers::RemoveVoters(BTreeSet::from([id])), then).await?;
        if matches!(then, FormerVoter::Leaves) && self.metrics().membership_config.get_node(&id).is_some() {
            // An earlier change was abandoned half-way and left the replica as a learner.
            self.change(ChangeMembers::RemoveNodes(BTreeSet::from([id])), then).await?;
        }

        Ok(Changed::Done(id))
    }

    /// Waits until all voters have answered this leader once, or `is_enough` holds, and returns the metrics of that
    /// moment. A leader needs only a majority to be elected, so it may not have heard from a healthy voter yet.
    async fn wait_for_first_answers(
        &self,
        is_enough: impl Fn(&Metrics) -> bool + Send + Sync,
    ) -> Result<Metrics, AdminError> {
        let is_decided = |metrics: &Metrics| {
            let have_all_answered = current_voters(metrics).iter().all(|id| last_contact_ms(metrics, *id).is_some());
            metrics.replication.is_none() || have_all_answered || is_enough(metrics)
        };
        let waited = self.raft.wait(Some(ANSWER_WITHIN)).metrics(is_decided, "the voters have answered").await;
        let metrics = waited.unwrap_or_else(|_| self.metrics());

        // To a replica that no longer leads, all others look silent. The caller retries with the next leader.
        if metrics.replication.is_some() { Ok(metrics) } else { Err(AdminError::NotLeader { leader: None }) }
    }

    /// Waits until `needed` of these voters have stored what is committed now. If that fails, returns a voter that has
    /// not. Answers to heartbeats do not show that a voter keeps up: heartbeats also get through a link that drops
    /// large packets.
    async fn find_lagging_voter(&self, voters: &[u64], needed: usize) -> Option<u64> {
        let committed = self.metrics().cluster_committed.map(|id| id.index);
        let find_lagging = |metrics: &Metrics| {
            // A replica that no longer leads does not know the voters' logs, and cannot make the change either.
            metrics.replication.as_ref()?;
            let mut lagging = voters.iter().filter(|id| **id != self.id && matched_index(metrics, **id) < committed);
            lagging.nth(voters.len().saturating_sub(needed)).copied()
        };

        let is_decided = |metrics: &Metrics| {
            let may_catch_up = voters.iter().filter(|id| !is_left_behind(metrics, &self.peers, **id));
            find_lagging(metrics).is_none() || may_catch_up.count() < needed
        };
        let waited = self.raft.wait(Some(CATCH_UP_WITHIN)).metrics(is_decided, "the voters have caught up").await;
        find_lagging(&waited.unwrap_or_else(|_| self.metrics()))
    }

    /// Transfers leadership to a voter, or to the best one when none is named.
    pub(crate) async fn transfer(&self, to: Option<u64>, full: FullDisk) -> Result<Changed, AdminError> {
        let _turn = self.turn.lock().await;
        if let Some(to) = to {
            self.require_member(to)?;
            // Wait for an answer that arrives after this request. That gives a replica that has just started time for
            // its first answer, and ignores an old answer of a replica that has just stopped.
            let asked = TypeConfig::now();
            let has_answered = |metrics: &Metrics| {
                let answers = has_answered_since(metrics, to, asked) && alive(metrics, &self.peers, to);
                metrics.replication.is_none() || answers
            };
            let waited = self.raft.wait(Some(ANSWER_WITHIN)).metrics(has_answered, "the next leader answers").await;
            waited.map_err(|_| does_not_answer(to))?;
        } else {
            let has_successor = |metrics: &Metrics| self.choose_successor(metrics).is_some();
            self.wait_for_first_answers(has_successor).await?;
        }

        let mut handed = self.hand_over(&self.metrics(), to, full).await;
        if to.is_none() && matches!(handed, Err(AdminError::FullDisk { .. })) {
            // Wait for a voter with room on its disk, and try again: a leader that was just elected has not received an
            // answer from every voter yet.
            let own = self.disk.space.room();
            let has_better = |metrics: &Metrics| {
                let mut others = current_voters(metrics).into_iter().filter(|id| *id != self.id);
                others.any(|id| alive(metrics, &self.peers, id) && self.room(id) <= own)
            };
            if self.raft.wait(Some(ANSWER_WITHIN)).metrics(has_better, "a voter with room answers").await.is_ok() {
                handed = self.hand_over(&self.metrics(), to, full).await;
            }
        }

        handed.map(Changed::Done)
    }

    /// How much room another replica's disk has. Without a recent report it counts as enough.
    fn room(&self, id: u64) -> Room {
        self.peers.room(id).unwrap_or(Room::Enough)
    }

    async fn hand_over(&self, metrics: &Metrics, to: Option<u64>, full: FullDisk) -> Result<u64, AdminError> {
        let voters = current_voters(metrics);
        let to = match to {
            Some(to) if to == self.id => return Ok(to),
            Some(to) if !voters.contains(&to) => {
                return Err(AdminError::Refused(format!(
                    "replica {to} does not vote and cannot lead; promote it first"
                )));
            }
            Some(to) if !alive(metrics, &self.peers, to) => return Err(does_not_answer(to)),
            Some(to) => to,
            None => {
                let best = self.choose_successor(metrics);
                best.ok_or_else(|| AdminError::Refused("no other voter answers that could lead".into()))?
            }
        };

        if full == FullDisk::Refused && self.room(to) > self.disk.space.room() {
            let alarm = self.room(to).alarm(ReplicaId(to), true).unwrap_or_default();
            return Err(AdminError::FullDisk { alarm });
        }
        if self.find_lagging_voter(&[to], 1).await.is_some() {
            return Err(AdminError::Refused(format!("replica {to} cannot take over leadership: {LEFT_BEHIND}")));
        }

        self.transfer_to(to).await?;
        Ok(to)
    }

    /// Chooses the best of the other voters that answer and keep up.
    fn choose_successor(&self, metrics: &Metrics) -> Option<u64> {
        let able = describe_others(metrics, &self.peers).into_iter().filter(|voter| voter.follows);
        able.min_by_key(Voter::rank).map(|voter| voter.id)
    }

    async fn transfer_to(&self, to: u64) -> Result<(), AdminError> {
        let metrics = self.metrics();
        if metrics.state == openraft::ServerState::Leader {
            self.transferred_term.send_replace(metrics.current_term);
        }
        self.raft.trigger().transfer_leader(to).await.map_err(|_| AdminError::Stopped)
    }

    /// Waits until a learner has stored everything that the log held at the time of the request, and has answered
    /// since.
    async fn wait_until_caught_up(&self, id: u64, timeout: Duration) -> Result<(), AdminError> {
        let target = self.metrics().last_log_index;
        let asked = TypeConfig::now();
        let reached = |metrics: &Metrics| {
            // A replica that no longer leads does not know the learner's log; the caller retries with the next leader.
            // A learner with a full disk never catches up; the caller refuses it.
            metrics.replication.is_none()
                || self.room(id) == Room::Out
                || matched_index(metrics, id) >= target && has_answered_since(metrics, id, asked)
        };

        let waited = self.raft.wait(Some(timeout)).metrics(reached, "the learner has caught up").await;
        let Ok(metrics) = waited else {
            let now = self.metrics();
            let behind = target.unwrap_or(0).saturating_sub(matched_index(&now, id).unwrap_or(0));
            return Err(AdminError::Timeout(if has_answered_since(&now, id, asked) {
                format!("replica {id} has not caught up yet: it lags by {behind} entries")
            } else {
                format!("replica {id} does not answer the leader: is it running and reachable?")
            }));
        };

        if metrics.replication.is_some() { Ok(()) } else { Err(AdminError::NotLeader { leader: None }) }
    }

    async fn change(&self, change: ChangeMembers<u64, Node>, then: FormerVoter) -> Result<(), AdminError> {
        to_admin_result(self.raft.change_membership(change, matches!(then, FormerVoter::Stays)).await)
    }

    fn require_member(&self, id: u64) -> Result<(), AdminError> {
        let metrics = self.metrics();
        let members = || metrics.membership_config.nodes().map(|(id, _)| ReplicaId(*id)).collect();
        match metrics.membership_config.get_node(&id) {
            Some(_) => Ok(()),
            None => Err(AdminError::UnknownMember { id: ReplicaId(id), members: members() }),
        }
    }

    /// While this replica leads, completes a joint-consensus change whose leader was lost between its two steps. Until
    /// the change is complete, every decision needs a majority of both the old and the new voters.
    pub(crate) async fn finish_abandoned(&self, mut leadership: watch::Receiver<Leadership>) {
        loop {
            if leadership.wait_for(|now| now.held().is_some()).await.is_err() {
                return;
            }
            TypeConfig::sleep(ABANDONED_AFTER).await;

            let _turn = self.turn.lock().await;
            let metrics = self.metrics();
            let steps = metrics.membership_config.get_joint_config();
            if let (2.., Some(wanted)) = (steps.len(), steps.last()) {
                let finished = self.change(ChangeMembers::ReplaceAllVoters(wanted.clone()), FormerVoter::Stays).await;
                tracing::info!(?finished, voters = ?wanted, "completed a half-finished membership change");
            }
        }
    }
}

/// Whether leadership may go to a replica whose disk has less room than the current leader's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FullDisk {
    Refused,
    Accepted,
}

/// What happens to a replica that stops being a voter.
#[derive(Clone, Copy)]
enum FormerVoter {
    /// The replica remains as a learner.
    Stays,
    Leaves,
}

/// The current voters; during a change, the voters after it.
fn current_voters(metrics: &Metrics) -> BTreeSet<u64> {
    metrics.membership_config.get_joint_config().last().cloned().unwrap_or_default()
}

/// The voters that answer the leader, and how many of them a write needs.
struct Majority {
    reachable: Vec<u64>,
    needed: usize,
}

/// Refuses to remove `id` when the remaining voters that answer are no majority.
fn find_majority_without(
    metrics: &Metrics,
    peers: &Peers,
    voters: &BTreeSet<u64>,
    id: u64,
) -> Result<Majority, AdminError> {
    let left: Vec<u64> = voters.iter().copied().filter(|voter| *voter != id).collect();
    if left.is_empty() {
        return Err(AdminError::Refused(format!("replica {id} is the last voter")));
    }

    let (reachable, silent): (Vec<u64>, Vec<u64>) = left.iter().partition(|voter| alive(metrics, peers, **voter));
    let needed = left.len() / 2 + 1;
    if reachable.len() >= needed {
        return Ok(Majority { reachable, needed });
    }

    let silent =
        silent.into_iter().map(|id| SilentVoter { id: ReplicaId(id), silent_ms: last_contact_ms(metrics, id) });
    Err(AdminError::Unsafe(UnsafeChange {
        id: ReplicaId(id),
        left: left.len() as u64,
        reachable: reachable.len() as u64,
        needed: needed as u64,
        silent: silent.collect(),
    }))
}

fn does_not_answer(to: u64) -> AdminError {
    AdminError::Refused(format!("replica {to} does not answer the leader, so it cannot take over leadership"))
}

fn to_admin_result(result: WriteResult) -> Result<(), AdminError> {
    match result {
        Ok(_) => Ok(()),
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to))) => {
            Err(AdminError::NotLeader { leader: to.leader_id.map(ReplicaId) })
        }
        Err(RaftError::APIError(error)) => Err(AdminError::Refused(error.to_string())),
        Err(RaftError::Fatal(_)) => Err(AdminError::Stopped),
    }
}
