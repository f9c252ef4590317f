//! Elects a new leader without waiting for the lease when the leader's process has ended.
//!
//! The *control connection* to a peer carries votes and heartbeats. A reset of this connection means that the peer's
//! process may have ended, not that the process is slow. If the connection that the leader had opened is closed too,
//! and the leader's host refuses a new connection, the process has ended for certain: the lease ends, and the followers
//! start an election at once. Otherwise the followers start elections one after the other, in the order of their ids
//! (their *rank*), and only if the leader stays silent for the shortest lease. Pre-vote makes a mistaken attempt
//! harmless.
//!
//! The *lease* is how long the leader may be silent before a follower votes for another replica. It grows on a busy
//! host; the *shortest lease* is the configured one.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::type_config::TypeConfigExt;
use tokio::sync::mpsc;

use super::campaign::campaign;
use super::{Instant, Lease, priority};
use crate::apply::state_machine::Raft;
use crate::base::types::{Metrics, TypeConfig};
use crate::disk::Disk;
use crate::transport::Peers;

/// Time between two candidates, so that the first has its votes before the second asks, on a fast network.
const STAGGER: Duration = Duration::from_millis(20);
/// How much later a replica starts its election when another voter would be a better leader.
const WORSE_LEADER_DELAY: Duration = Duration::from_secs(1);
/// How often a follower looks for proof that the leader's process has ended, and checks whether its turn to start an
/// election has come.
const POLL: Duration = Duration::from_millis(1);
/// Attempts before the ordinary election timeout takes over.
const ROUNDS_MAX: u32 = 20;

/// Starts an election when the leader's control connection is reset. Returns when the channel `resets` is closed.
pub(crate) async fn campaign_on_reset(
    raft: Raft,
    peers: Arc<Peers>,
    lease: Arc<Lease>,
    disk: Arc<Disk>,
    mut resets: mpsc::UnboundedReceiver<u64>,
) {
    while let Some(peer) = resets.recv().await {
        let at = TypeConfig::now();
        lease.connection_ended(peer);
        if let Ok(connection) = peers.get(peer) {
            connection.presume_restart();
        }
        if lease.abstains() {
            continue;
        }

        campaign_at_once(&raft, &peers, peer, at, &lease, &disk).await;
        if rank_under(&raft, peer).is_some() {
            campaign_in_turn(&raft, &peers, peer, at, &lease, &disk).await;
        }
    }
}

/// This replica's rank among the voters other than `leader`; `None` unless it is such a voter and follows `leader`.
fn rank(metrics: &Metrics, leader: u64) -> Option<u32> {
    if metrics.current_leader != Some(leader) || metrics.id == leader {
        return None;
    }

    let mut voters: Vec<u64> = metrics.membership_config.voter_ids().filter(|id| *id != leader).collect();
    voters.sort_unstable();
    u32::try_from(voters.iter().position(|id| *id == metrics.id)?).ok()
}

fn rank_under(raft: &Raft, leader: u64) -> Option<u32> {
    rank(&raft.metrics().borrow_watched(), leader)
}

/// The time by which one candidate starts its election after the previous one. It covers the two round trips of an
/// election.
fn measure_stagger(raft: &Raft, peers: &Peers) -> Duration {
    STAGGER.max(peers.majority_round_trip(&raft.metrics().borrow_watched()) * 2)
}

/// How much later this replica starts its election because it is still loading its indexes: long enough for every other
/// voter to have had its turn.
fn measure_loading_delay(raft: &Raft, peers: &Peers, lease: &Lease) -> Duration {
    if !priority::campaigns_after_loaded(&lease.loading, &raft.metrics().borrow_watched(), peers) {
        return Duration::ZERO;
    }

    let voters = raft.metrics().borrow_watched().membership_config.voter_ids().count();
    measure_stagger(raft, peers) * u32::try_from(voters - 1).unwrap_or(u32::MAX)
}

/// Whether this replica has not voted since `leader` was elected. Reads openraft's state instead of its metrics, which
/// show a vote only once it is durable.
async fn still_follows(raft: &Raft, leader: u64) -> bool {
    let vote = raft.with_raft_state(|state| *state.vote_ref()).await;
    vote.is_ok_and(|vote| vote.committed && vote.leader_id.voted_for == leader)
}

/// For half of the shortest lease after the reset, starts elections if the leader's process has provably ended.
async fn campaign_at_once(raft: &Raft, peers: &Peers, leader: u64, reset_at: Instant, lease: &Lease, disk: &Disk) {
    let until = reset_at + lease.shortest() / 2;
    let mut turn = None;
    // The other voters may notice only a moment later that the leader's process has ended, and refuse their votes until
    // then. So retry, after a short pause that doubles each time.
    let mut pause = POLL;

    while TypeConfig::now() < until
        && let Some(rank) = rank_under(raft, leader)
    {
        if peers.has_ended(leader) {
            let (voters, campaigns_last) = {
                let metrics = raft.metrics();
                let metrics = metrics.borrow_watched();
                (metrics.membership_config.voter_ids().count(), priority::campaigns_last(disk, lease, &metrics, peers))
            };

            let now = TypeConfig::now();
            let due = *turn.get_or_insert_with(|| {
                tracing::info!(leader, "the leader's process has ended");
                peers.open_data_connections();
                // With three voters, start at once. If both remaining voters do so, only one grants the other's
                // pre-vote, so they cannot split the vote. With more voters, wait according to rank.
                let turn = if voters == 3 { now } else { now + measure_stagger(raft, peers) * rank };
                turn + measure_loading_delay(raft, peers, lease)
            });

            lease.process_ended(leader);
            if now >= due && !campaigns_last {
                lease.stand(until);
                lease.postpone_election();
                if !still_follows(raft, leader).await || !campaign(raft).await {
                    return;
                }
                pause *= 2;
                turn = Some(TypeConfig::now() + pause);
            }
        }

        TypeConfig::sleep(POLL).await;
    }
}

/// Starts an election when the shortest lease is over and it is this replica's turn, and again until there is a leader.
async fn campaign_in_turn(raft: &Raft, peers: &Peers, leader: u64, reset_at: Instant, lease: &Lease, disk: &Disk) {
    // Messages that the leader sent before it died may still arrive for a moment; a living leader keeps sending.
    let alive_from = reset_at + lease.shortest() / 2;
    for round in 0..ROUNDS_MAX {
        let last_message = peers.silent_for(leader).map(|silent_for| TypeConfig::now() - silent_for);
        if last_message.is_some_and(|at| at > alive_from) {
            // The leader is alive: only the connection was lost.
            return;
        }

        let lease_end = last_message.unwrap_or(reset_at) + lease.shortest();
        let Some(rank) = rank_under(raft, leader) else { return };

        let campaigns_last = priority::campaigns_last(disk, lease, &raft.metrics().borrow_watched(), peers);
        let delay = if campaigns_last { WORSE_LEADER_DELAY } else { Duration::ZERO };
        let stagger = measure_stagger(raft, peers);
        let turn = lease_end + stagger * rank + delay + measure_loading_delay(raft, peers, lease);
        let turn = if round == 0 { turn } else { turn.max(TypeConfig::now() + stagger * (rank + 2)) };
        TypeConfig::sleep_until(turn).await;

        if rank_under(raft, leader).is_none() || disk.is_voting() {
            return;
        }
        if peers.silent_for(leader).is_some_and(|silent_for| TypeConfig::now() - silent_for > alive_from) {
            return;
        }

        if round == 0 {
            tracing::info!(leader, "the leader is silent since its connection ended: starting an election");
        }
        if !campaign(raft).await {
            return;
        }
    }
}
