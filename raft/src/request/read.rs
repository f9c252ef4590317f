//! [`ReadIndex`]: linearizable reads on every replica, by Raft's ReadIndex algorithm (dissertation, section 6.4).
//!
//! In one *round* the leader has a quorum confirm that it still leads, and returns its commit index. One round serves
//! all reads that were waiting when it began; a later read waits for the next round. A follower asks the leader once
//! per round, over the connection that also carries heartbeats. Correctness depends on no clock.
//!
//! With three voters, that follower and the leader are a quorum. So its request, which names its term, is all the
//! confirmation that the leader needs (decision 96 in `docs/decisions`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::type_config::TypeConfigExt;
use openraft::{ReadPolicy, ServerState};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::apply::state_machine::Raft;
use crate::base::error::ReadError;
use crate::base::host::{wait_for_raft, wake_together, watch};
use crate::base::settings::LEASE_MAX;
use crate::base::types::{LogId, TypeConfig, Vote};
use crate::request::destination::{Destination, unless_changed};
use crate::state::applied::Applied;
use crate::transport::Peers;

/// Time limit of one round. It is long because giving up earlier would gain nothing: a retry would end no sooner, and a
/// lost connection or a new leader ends the wait anyway.
pub(crate) const ROUND_TIMEOUT: Duration = LEASE_MAX.saturating_mul(2);
/// Pause after a failed round, unless a leader is elected sooner.
const RETRY_AFTER: Duration = Duration::from_millis(15);

/// Receives the log index that must be applied before the read.
type Waiter = oneshot::Sender<u64>;

pub(crate) struct ReadIndex {
    id: u64,
    waiters: Mutex<Vec<Waiter>>,
    wake: Notify,
    applied: Arc<Applied>,
    /// True once this replica has served a linearizable read since it started.
    ready: watch::Sender<bool>,
}

impl ReadIndex {
    pub(crate) fn new(id: u64, applied: Arc<Applied>) -> Self {
        Self { id, waiters: Mutex::default(), wake: Notify::new(), applied, ready: watch::Sender::new(false) }
    }

    /// Whether this replica has caught up once since it started.
    pub(crate) fn ready(&self) -> watch::Receiver<bool> {
        self.ready.subscribe()
    }

    fn ask(&self) -> oneshot::Receiver<u64> {
        let (sender, confirmed) = oneshot::channel();
        self.waiters.lock().push(sender);
        self.wake.notify_one();
        confirmed
    }

    /// The log index that must be applied before a read that starts now. Waits while there is no leader.
    pub(crate) async fn index(&self) -> Result<u64, ReadError> {
        self.ask().await.map_err(|_| ReadError::Stopped)
    }

    /// Waits until every write that any replica acknowledged to a client before this call is applied here.
    pub(crate) async fn linearize(&self, deadline: Duration) -> Result<(), ReadError> {
        let confirmed = self.ask();
        let wait = async {
            let index = confirmed.await.map_err(|_| ReadError::Stopped)?;
            let mut applied = self.applied.watch();
            let reached = applied.wait_for(|mark| mark.index >= index).await.map(drop);
            reached.map_err(|_| ReadError::Stopped)
        };
        match TypeConfig::timeout(deadline, wait_for_raft(std::pin::pin!(wait))).await {
            Ok(result) => result?,
            Err(_) => return Err(ReadError::NoLeader),
        }

        self.ready.send_if_modified(|ready| !std::mem::replace(ready, true));
        Ok(())
    }

    /// Runs one round after the other for the waiting reads, until the replica stops.
    pub(crate) async fn run(
        self: Arc<Self>,
        raft: Raft,
        peers: Arc<Peers>,
        mut destination: watch::Receiver<Destination>,
    ) {
        loop {
            if self.waiters.lock().is_empty() {
                self.wake.notified().await;
            }

            // Take only the reads that are waiting now: a round may serve only reads that arrived before it began.
            let mut waiting = std::mem::take(&mut *self.waiters.lock());
            waiting.retain(|waiter| !waiter.is_closed());
            if waiting.is_empty() {
                continue;
            }

            let leader = destination.borrow_and_update().leader;
            // Without `unless_changed`, a round would wait for a lost leader until its time limit.
            let Some(round) = unless_changed(&mut destination, self.round(&raft, &peers, leader)).await else {
                self.waiters.lock().append(&mut waiting);
                continue;
            };

            match round {
                Ok(index) => wake_together(|| {
                    for waiter in waiting {
                        // The caller may have given up.
                        let _ = waiter.send(index);
                    }
                }),
                Err(RoundError::Failed) => {
                    self.waiters.lock().append(&mut waiting);
                    unless_changed(&mut destination, TypeConfig::sleep(RETRY_AFTER)).await;
                }
                Err(RoundError::Stopped) => return,
            }
        }
    }

    async fn round(&self, raft: &Raft, peers: &Peers, leader: Option<u64>) -> Result<u64, RoundError> {
        match leader {
            Some(leader) if leader != self.id => {
                // Ask openraft itself: its metrics may lack a vote that this replica has already granted.
                let vote = raft.with_raft_state(|state| *state.vote_ref()).await.map_err(|_| RoundError::Stopped)?;
                let followed_term = find_term_led_by(&vote, leader).unwrap_or(0);

                let index = peers.read_index(leader, followed_term, ROUND_TIMEOUT).await;
                index.map_err(|error| {
                    tracing::debug!(%error, leader, "read index round failed");
                    RoundError::Failed
                })
            }
            _ => confirm(raft).await,
        }
    }

    /// Fails all waiting reads.
    pub(crate) fn stop(&self) {
        self.waiters.lock().clear();
    }
}

pub(crate) enum RoundError {
    Failed,
    Stopped,
}

/// Runs the leader's part of a round: returns its commit index once a quorum has confirmed that it still leads.
pub(crate) async fn confirm(raft: &Raft) -> Result<u64, RoundError> {
    use openraft::errors::RaftError;

    let asked = TypeConfig::timeout(ROUND_TIMEOUT, raft.get_read_linearizer(ReadPolicy::ReadIndex)).await;
    match asked {
        Ok(Ok(linearizer)) => Ok(linearizer.read_log_id().index()),
        Ok(Err(RaftError::Fatal(_))) => Err(RoundError::Stopped),
        Ok(Err(RaftError::APIError(_))) | Err(_) => Err(RoundError::Failed),
    }
}

/// Returns the leader's commit index if a follower's request confirms the leadership without heartbeats. `followed_term` is
/// the term in which that follower has followed this replica after its reads began.
pub(crate) async fn confirm_with_follower(raft: &Raft, follower: u64, followed_term: u64) -> Option<u64> {
    let id = raft.server_metrics().borrow_watched().id;
    let confirming = raft.with_raft_state(move |state| {
        let leader = LeaderState {
            id,
            vote: *state.vote_ref(),
            committed: state.local_committed().copied(),
            voters: state.membership_state.effective().get_joint_config(),
        };
        leader.confirm_with(follower, followed_term).filter(|_| state.server_state == ServerState::Leader)
    });
    confirming.await.ok()?
}

/// The term of `vote`, if it shows that `leader` has been elected.
fn find_term_led_by(vote: &Vote, leader: u64) -> Option<u64> {
    (vote.committed && vote.leader_id.voted_for == leader).then_some(vote.leader_id.term)
}

/// The state of a leader at one moment.
#[derive(Clone, Copy)]
struct LeaderState<'a> {
    id: u64,
    vote: Vote,
    committed: Option<LogId>,
    /// The voters of each part of the membership. A joint configuration has two parts.
    voters: &'a [BTreeSet<u64>],
}

impl LeaderState<'_> {
    fn confirm_with(&self, follower: u64, followed_term: u64) -> Option<u64> {
        let term = find_term_led_by(&self.vote, self.id).filter(|term| *term == followed_term)?;
        // Until the leader has committed an entry of its own term, it does not know all that earlier leaders have committed.
        let committed = self.committed.filter(|committed| committed.leader_id.term == term)?;

        let has_quorum = |voters: &BTreeSet<u64>| {
            voters.iter().filter(|voter| [self.id, follower].contains(voter)).count() * 2 > voters.len()
        };
        self.voters.iter().all(has_quorum).then_some(committed.index)
    }
}

#[cfg(test)]
mod tests {
    use quilt_state::Horizon;

    use super::*;
    use crate::base::host;
    use crate::disk::parts::Parts;

    #[test]
    fn a_request_confirms_a_leader_only_in_its_term_and_as_a_quorum() {
        let three = [BTreeSet::from([1, 2, 3])];
        let committed = |term| Some(crate::base::types::log_id(term, 40));
        let leader = LeaderState { id: 1, vote: Vote::new_committed(7, 1), committed: committed(7), voters: &three };
        assert_eq!(leader.confirm_with(2, 7), Some(40));

        for term in [0, 6, 8] {
            assert_eq!(leader.confirm_with(2, term), None, "a follower in term {term}");
        }
        assert_eq!(leader.confirm_with(4, 7), None, "a learner");
        assert_eq!(LeaderState { committed: committed(6), ..leader }.confirm_with(2, 7), None, "a new leader");
        for vote in [Vote::new(7, 1), Vote::new_committed(7, 3), Vote::new(8, 3)] {
            assert_eq!(LeaderState { vote, ..leader }.confirm_with(2, 7), None, "with the vote {vote}");
        }

        let cases: [(&[&[u64]], bool); 6] = [
            (&[&[1, 2]], true),
            (&[&[1, 2, 3], &[1, 2, 4]], true),
            (&[&[1, 2, 3, 4]], false),
            (&[&[1, 2, 3, 4, 5]], false),
            (&[&[1, 2, 3], &[1, 3, 4]], false),
            (&[&[2, 3, 4]], false),
        ];
        for (parts, is_quorum) in cases {
            let voters: Vec<BTreeSet<u64>> = parts.iter().map(|part| part.iter().copied().collect()).collect();
            assert_eq!(LeaderState { voters: &voters, ..leader }.confirm_with(2, 7).is_some(), is_quorum, "{parts:?}");
        }
    }

    /// A replica is ready after one linearizable read, which waits until the index that the leader returned for that
    /// read is applied.
    ///
    /// It would not be enough to wait for the first commit index that a leader sends: that index may be older than the
    /// state that this replica had served before it restarted.
    #[tokio::test]
    async fn a_replica_is_not_ready_before_the_read_index_is_applied() {
        let store = Parts::memory().store;
        let at = |applied_index| Horizon { applied_index, ..Horizon::default() };
        let applied = Arc::new(Applied::new(store, at(3), 1, (0, 0)));
        let reads = Arc::new(ReadIndex::new(1, Arc::clone(&applied)));

        let first = {
            let reads = Arc::clone(&reads);
            TypeConfig::spawn(async move { reads.linearize(Duration::from_secs(30)).await })
        };

        let mut asked = Vec::new();
        while asked.is_empty() {
            host::yield_now().await;
            asked.append(&mut reads.waiters.lock());
        }
        for waiter in asked {
            waiter.send(7).expect("it waits");
        }

        let ready = reads.ready();
        for index in [4, 6] {
            applied.publish(at(index), 1, (0, 0));
            // Yield often enough for the read to finish if it could.
            for _ in 0..100 {
                host::yield_now().await;
            }
            assert!(!*ready.borrow(), "ready with entry {index} of 7");
        }

        applied.publish(at(7), 1, (0, 0));
        assert_eq!(first.await.expect("no panic"), Ok(()));
        assert!(*ready.borrow());
    }
}
