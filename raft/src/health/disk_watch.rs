//! [`DiskWatch`]: measures the syncs of the Raft log all the time, and acts on what [`super::disk_policy`] decides.
//!
//! A leader with a slow disk transfers leadership, and a follower with a slow disk lets other voters start an election
//! first. The task ends when the disk has stalled.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::type_config::TypeConfigExt;
use quilt_storage::LogEngine;

use super::disk_policy::{RecentSyncs, Slowness, Voter};
use crate::apply::state_machine::Raft;
use crate::base::duration::millis;
use crate::base::error::StopReason;
use crate::base::host::until_next_check;
use crate::base::types::{Metrics, TypeConfig};
use crate::disk::pace::SLOT;
use crate::disk::space::Measurement;
use crate::disk::{Disk, Instant};
use crate::election::{Lease, priority};
use crate::leader::membership::Membership;
use crate::transport::Peers;
use crate::transport::liveness::{alive, matched_index};

/// A replica whose disk is slow, or has less room than another's, or that cannot reach a majority, starts an election
/// only after this many times `DiskWatch::election`.
///
/// If there is no leader by then, no other replica is going to win.
const RELUCTANCE: u32 = 4;

/// The task that watches the disk, with the parts that it measures and controls.
pub(crate) struct DiskWatch {
    pub(crate) id: u64,
    pub(crate) disk: Arc<Disk>,
    pub(crate) log: Arc<dyn LogEngine>,
    pub(crate) raft: Raft,
    pub(crate) peers: Arc<Peers>,
    pub(crate) lease: Arc<Lease>,
    pub(crate) membership: Arc<Membership>,
    /// A sync that takes longer than this is slow.
    pub(crate) slow: Duration,
    /// Longest time without a leader before an ordinary replica starts an election.
    pub(crate) election: Duration,
    /// A disk on which nothing becomes durable for this long has stalled for good.
    pub(crate) stalled: Duration,
}

impl DiskWatch {
    /// Watches until the disk has stalled.
    pub(crate) async fn run(self) -> StopReason {
        let mut recent = RecentSyncs::default();
        let mut slowness = Slowness::new(self.slow);
        let mut reluctance = Reluctance { leader_seen_at: TypeConfig::now(), campaigns: true };

        loop {
            let slot = self.disk.pace.sample(TypeConfig::now(), self.log.syncs());
            if slot.stuck >= self.stalled {
                return StopReason::DiskStalled(slot.stuck);
            }

            recent.push(slot.sync);
            let was_slow = slowness.is_slow();
            let room = self.disk.space.room();
            // Compare with the other voters only when the disk may be slow.
            if was_slow || recent.fastest().is_some_and(|sync| sync >= self.slow) {
                let metrics = self.raft.metrics().borrow_watched().clone();
                let voters = self.other_voters(&metrics);
                slowness.update(&recent, &voters);
                self.log_change(was_slow, slowness.is_slow(), &recent, &voters);
                if !self.disk.handed_over_lately()
                    && let Some(to) = slowness.successor(&recent, room, &voters)
                {
                    self.hand_over(&metrics, to, &recent).await;
                }
            }

            self.disk.record(recent.median(), slowness.is_slow());
            let campaigns_last =
                priority::campaigns_last(&self.disk, &self.raft.metrics().borrow_watched(), &self.peers);
            self.hold_back(campaigns_last, &mut reluctance);
            self.note_other_disks();

            TypeConfig::sleep(until_next_check(SLOT)).await;
        }
    }

    /// Records the room on the other voters' disks, since every voter has to store what the leader accepts. A voter
    /// that does not answer limits nothing.
    fn note_other_disks(&self) {
        let voters: Vec<u64> = self.raft.metrics().borrow_watched().membership_config.voter_ids().collect();
        let reports = voters.into_iter().filter_map(|id| self.peers.fresh_report(id));
        self.disk.space.note_others(reports.filter_map(|report| {
            Some(Measurement { room: report.room?, spare_bytes: report.spare_bytes.unwrap_or(u64::MAX) })
        }));
    }

    /// The other voters, as far as this replica knows them.
    fn other_voters(&self, metrics: &Metrics) -> Vec<Voter> {
        let last = metrics.last_log_index.unwrap_or(0);
        let other_voters = metrics.membership_config.voter_ids().filter(|id| *id != self.id);
        other_voters
            .map(|id| {
                let report = self.peers.fresh_report(id);
                Voter {
                    id,
                    sync: report.as_ref().and_then(|report| report.sync),
                    is_slow: report.as_ref().is_some_and(|report| report.disk_is_slow),
                    room: report.as_ref().and_then(|report| report.room),
                    is_loading: report.as_ref().is_some_and(|report| report.health.is_loading == Some(true)),
                    answers: alive(metrics, &self.peers, id)
                        && report.is_none_or(|report| report.linked_voters != Some(0)),
                    lag_entries: matched_index(metrics, id).map_or(u64::MAX, |matched| last.saturating_sub(matched)),
                }
            })
            .collect()
    }

    fn log_change(&self, was_slow: bool, is_slow: bool, recent: &RecentSyncs, voters: &[Voter]) {
        let sync_ms = recent.median().map(millis);
        if is_slow && !was_slow {
            let best_ms = voters.iter().filter_map(|voter| voter.sync).min().map(millis);
            tracing::warn!(sync_ms, best_ms, "the disk is slow: this replica should not lead while another one can");
        } else if was_slow && !is_slow {
            tracing::info!(sync_ms, "the disk is fast again");
        }
    }

    /// Transfers leadership, if this replica leads and no membership change is under way.
    async fn hand_over(&self, metrics: &Metrics, to: u64, recent: &RecentSyncs) {
        let leads = metrics.current_leader == Some(self.id) && metrics.state == openraft::ServerState::Leader;
        if !leads || metrics.membership_config.get_joint_config().len() > 1 {
            return;
        }

        let sync_ms = recent.median().map(millis);
        let handing_over = self.membership.hand_over_unless_busy(to, || {
            tracing::warn!(to, sync_ms, "the disk is slow: handing leadership over");
            self.disk.begin_handover();
        });
        // If replica `to` does not take over, an election follows, because this replica sends no more heartbeats.
        handing_over.await;
    }

    /// Lets other replicas start an election first while their disks or their connections are better.
    fn hold_back(&self, campaigns_last: bool, reluctance: &mut Reluctance) {
        if !campaigns_last && reluctance.campaigns {
            return;
        }

        let now = TypeConfig::now();
        // Only heartbeats show that there is a leader: the last known leader may have restarted and no longer lead,
        // although it answers. Without a leader this replica must not wait for ever, because its own log may be the
        // most complete, so that no other replica can be elected.
        let leads = self.raft.server_metrics().borrow_watched().state == openraft::ServerState::Leader;
        let timeout = self.election * RELUCTANCE;
        if leads || self.disk.followed_within(timeout) {
            reluctance.leader_seen_at = now;
        }

        let campaigns = !campaigns_last || now >= reluctance.leader_seen_at + timeout;
        if campaigns != reluctance.campaigns {
            reluctance.campaigns = campaigns;
            self.lease.allow_campaign(campaigns);
        }
    }
}

/// Whether this replica starts elections by itself.
struct Reluctance {
    /// When there last was a leader.
    leader_seen_at: Instant,
    campaigns: bool,
}
