//! [`Pinger`]: pings all peers once a second. A ping shows an idle peer that this replica is alive, and the peer
//! answers with a *report* on its own state. With the reports, the pinger compares state hashes, and records the
//! links that are broken.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;

use crate::apply::state_machine::Raft;
use crate::base::host::until_next_check;
use crate::base::peer::PingReply;
use crate::base::types::TypeConfig;
use crate::disk::snapshot::SnapshotHome;
use crate::repair::log_guard::LogGuard;
use crate::repair::removal::Removal;
use crate::request::contact::Health;
use crate::state::applied::Applied;
use crate::state::hash_consensus::{Diverged, HashConsensus};
use crate::transport::connection::Connection;
use crate::transport::reach::Reach;
use crate::transport::{Peers, SILENCE_MAX};

const INTERVAL: Duration = Duration::from_secs(1);
/// How long a round waits for the answers.
const ROUND_WAIT: Duration = Duration::from_secs(1);

/// Pings the peers and evaluates their replies.
pub(crate) struct Pinger {
    pub(crate) id: u64,
    pub(crate) peers: Arc<Peers>,
    pub(crate) applied: Arc<Applied>,
    pub(crate) snapshots: Arc<dyn SnapshotHome>,
    /// The current alarms about differing state hashes, one sentence each, for the replica's status.
    pub(crate) alarms: Arc<Mutex<Vec<String>>>,
    pub(crate) raft: Raft,
    pub(crate) removal: Arc<Removal>,
    pub(crate) health: Arc<Health>,
    pub(crate) guard: Arc<LogGuard>,
}

impl Pinger {
    /// Pings all peers until the replica stops.
    pub(crate) async fn run(self) {
        let hashes = HashConsensus::default();
        let mut known = BTreeSet::new();
        loop {
            let peers = self.peers.all();
            // Retry the data connections that could not be opened: only a successful attempt shows that such a link
            // works again.
            for peer in peers.iter().filter(|peer| peer.lacks_data_connection()) {
                peer.open_data();
            }

            let voters = self.raft.metrics().borrow_watched().membership_config.voter_ids().count();
            self.applied.wall_time.note_members(voters, |id| peers.iter().any(|peer| peer.id == id));

            let replies = join_all(peers.iter().map(|connection| self.ping_and_note_clock(connection))).await;
            self.guard.check_reports().await;
            for (peer, reply) in peers.iter().zip(&replies) {
                match reply {
                    Some(reply) => self.record_hashes(&hashes, peer.id, reply),
                    // Forget the hashes of a peer that does not answer, because it may come back with another state.
                    None => hashes.forget(peer.id),
                }
            }

            let own = self.raft.metrics().borrow_watched().membership_config.log_id().as_ref().map_or(0, |id| id.index);
            self.removal.record_round(own, &replies.into_iter().flatten().collect::<Vec<_>>());
            self.compare_hashes(&hashes, peers.len() + 1, &mut known);
            self.peers.broken_links.record_round(&Reach::new(&self.raft.metrics().borrow_watched(), &self.peers));
            self.health.reported.notify_one();

            TypeConfig::sleep(until_next_check(INTERVAL)).await;
        }
    }
}

/// Asks a peer for a current report. A report that comes too late for this round is still recorded.
async fn ping(connection: Arc<Connection>) -> Option<PingReply> {
    let pinging = TypeConfig::spawn(async move { connection.ping(SILENCE_MAX).await });
    TypeConfig::timeout(ROUND_WAIT, pinging).await.ok()?.ok()?
}

impl Pinger {
    async fn ping_and_note_clock(&self, connection: &Arc<Connection>) -> Option<PingReply> {
        let asked_at = TypeConfig::now();
        let reply = ping(Arc::clone(connection)).await?;
        self.applied.wall_time.note_peer(connection.id, reply.wall_ms, asked_at);
        Some(reply)
    }

    fn record_hashes(&self, hashes: &HashConsensus, peer: u64, reply: &PingReply) {
        let own = self.applied.mark();
        // Compare hashes only with a peer whose last applied entry is of the same term as this replica's. Only then
        // have both provably applied the same log, so that a difference means damage.
        if reply.term != own.term || reply.conflict.is_some() || self.peers.conflict.get().is_some() {
            return hashes.forget(peer);
        }

        let milestone = (reply.milestone_hash_high, reply.milestone_hash_low);
        hashes.report(peer, reply.milestone_index, milestone);
        // Hashes are normally compared at fixed log indexes, the milestones. Idle replicas stay at the same entry,
        // which need not be a milestone, so their hashes are compared at that entry too.
        if reply.applied_index == own.index {
            hashes.report(self.id, own.index, own.hash);
            hashes.report(peer, reply.applied_index, (reply.hash_high, reply.hash_low));
        }
    }

    /// Raises an alarm if the hashes of replicas differ, and marks this replica's state as damaged if a majority has
    /// another hash. `known` has the alarms that are logged already.
    fn compare_hashes(&self, hashes: &HashConsensus, members: usize, known: &mut BTreeSet<String>) {
        for (index, hash) in self.applied.milestones() {
            if hashes.has_reports_at(index) {
                hashes.report(self.id, index, hash);
            }
        }

        let (diverged, split) = hashes.compare(members);
        let mut alarms = BTreeSet::new();
        for Diverged { replica, index } in diverged {
            if replica == self.id {
                self.snapshots
                    .mark_all_damaged(&format!("its hash at log entry {index} differs from that of a majority"));
            }
            alarms.insert(format!(
                "the state of replica {replica} differs from that of a majority: it is damaged, and the replica restarts \
                 with a state from a peer"
            ));
        }
        if !split.is_empty() {
            alarms.insert(
                "the states of two replicas differ, and no majority says which is damaged: stop them one after the other \
                 and run 'quiltd operator data check'"
                    .to_owned(),
            );
        }

        for alarm in alarms.difference(known) {
            tracing::error!(alarm, "the states of replicas differ at the same log entry");
        }
        *self.alarms.lock() = alarms.iter().cloned().collect();
        *known = alarms;
    }
}
