//! [`Elections`]: starts an election when the leader's lease has expired and no other replica has started an election.
//!
//! The *lease* is how long the leader may be silent before this replica votes for another.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::async_runtime::{Select2, Select3};
use openraft::raft::TransferLeaderRequest;
use openraft::type_config::TypeConfigExt;
use openraft::{Instant as _, ServerState};

use super::{Delays, Lease, priority};
use crate::apply::state_machine::Raft;
use crate::base::settings::LEASE_MAX;
use crate::base::types::{Metrics, TypeConfig};
use crate::disk::Disk;
use crate::election::role::{Role, is_only_voter};
use crate::transport::Peers;

/// No replica has this id.
const NO_REPLICA: u64 = 0;

/// Starts elections when they are due.
pub(crate) struct Elections {
    pub(crate) raft: Raft,
    pub(crate) role: Role,
    pub(crate) delays: Arc<Delays>,
    pub(crate) lease: Arc<Lease>,
    pub(crate) disk: Arc<Disk>,
    pub(crate) peers: Arc<Peers>,
}

/// This replica's role in elections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ElectionRole {
    /// The replica leads, or does not vote, or is the only voter and has already voted for itself.
    None,
    /// The replica is the only voter.
    Alone,
    /// The replica becomes a candidate when there is no leader.
    Voter,
}

fn election_role(metrics: &Metrics) -> ElectionRole {
    let is_alone = is_only_voter(&metrics.membership_config, metrics.id);
    match metrics.state {
        ServerState::Leader | ServerState::Learner | ServerState::Shutdown => ElectionRole::None,
        ServerState::Candidate if is_alone => ElectionRole::None,
        ServerState::Follower if is_alone => ElectionRole::Alone,
        ServerState::Follower | ServerState::Candidate => ElectionRole::Voter,
    }
}

/// Starts an election with a pre-vote: a new term begins only if a quorum would vote for this replica. Returns false if
/// openraft has stopped.
pub(super) async fn campaign(raft: &Raft) -> bool {
    let vote = raft.metrics().borrow_watched().vote;
    // openraft keeps a leader lease of its own, which is configured to the longest lease that this crate uses.
    // Announcing a transfer of leadership to an id that no replica has ends openraft's lease.
    if vote.committed {
        let end_lease = TransferLeaderRequest::new(vote, NO_REPLICA, None);
        if raft.handle_transfer_leader(end_lease).await.is_err() {
            return false;
        }
    }

    raft.trigger().elect(true).await.is_ok()
}

impl Elections {
    /// Lengthens an election timeout for distant voters, and for voters that should go first.
    fn adapt_timeout(&self, timeout: Duration) -> Duration {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let round_trip = self.peers.majority_round_trip(&metrics);
        let timeout = self.delays.stretch_timeout(timeout, round_trip, TypeConfig::now());

        // The longest timeout is at most twice the shortest, so a doubled one ends after those of the other voters.
        if priority::campaigns_after_loaded(&self.lease.loading, &metrics, &self.peers) { timeout * 2 } else { timeout }
    }

    /// Runs until the replica stops.
    pub(crate) async fn run(self) {
        let mut server = self.role.clone();
        let mut timeout = self.delays.election_timeout(TypeConfig::now());
        let mut last_attempt = None;

        loop {
            drop(server.borrow_and_update());
            let role = election_role(&self.raft.metrics().borrow_watched());
            let at = match role {
                ElectionRole::None => None,
                ElectionRole::Alone => self.peers.conflict.get().is_none().then(TypeConfig::now),
                ElectionRole::Voter => self.lease.campaign_at(self.adapt_timeout(timeout)),
            };

            if let Some(at) = at
                && TypeConfig::now() >= at
            {
                self.lease.postpone_election();
                if role == ElectionRole::Voter && self.disk.is_voting() {
                    continue;
                }

                // Without a majority, attempts follow each other indefinitely. Only the first of a series is logged as
                // info.
                let previous_attempt = last_attempt.replace(at);
                if previous_attempt.is_none_or(|last| at > last + LEASE_MAX) {
                    tracing::info!("there is no leader: starting an election");
                } else {
                    tracing::debug!("there is no leader: starting another election");
                }

                if !campaign(&self.raft).await {
                    return;
                }
                timeout = self.delays.election_timeout(TypeConfig::now());
                if role == ElectionRole::Alone {
                    // The only voter wins as soon as its own vote is durable. Wait for that before trying again.
                    let changed = std::pin::pin!(server.changed());
                    let late = std::pin::pin!(TypeConfig::sleep(timeout));
                    if matches!(TypeConfig::select2(changed, late).await, Select2::First(Err(_))) {
                        return;
                    }
                }
                continue;
            }

            let due = async {
                match at {
                    Some(at) => TypeConfig::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            let changed = std::pin::pin!(server.changed());
            let due = std::pin::pin!(due);
            match TypeConfig::select3(changed, due, std::pin::pin!(self.lease.sooner.notified())).await {
                Select3::First(Err(_)) => return,
                Select3::First(Ok(())) | Select3::Third(()) => {}
                Select3::Second(()) => {
                    let now = TypeConfig::now();
                    let late = at.map_or_else(Default::default, |at| now.saturating_duration_since(at));
                    self.delays.note(late, now);
                    if late > self.delays.heartbeat() / 2 {
                        // The timer fired late, so this process was paused. Postpone the election, because messages
                        // that the leader sent meanwhile may still be unread.
                        self.lease.postpone_election();
                    }
                }
            }
        }
    }
}
