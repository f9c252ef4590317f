//! [`DiskWatch`]: measures the syncs of the Raft log all the time, and reports what [`super::disk_policy`] makes of
//! them. It also holds back this replica's elections while another voter would be a better leader.
//!
//! The task ends when the disk has stalled.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::type_config::TypeConfigExt;
use quilt_storage::LogEngine;

use super::disk_policy::Slowness;
use crate::apply::state_machine::Raft;
use crate::base::duration::millis;
use crate::base::error::StopReason;
use crate::base::host::until_next_check;
use crate::base::types::TypeConfig;
use crate::disk::pace::SLOT;
use crate::disk::space::Measurement;
use crate::disk::{Disk, Instant};
use crate::election::{Lease, priority};
use crate::request::contact::Health;
use crate::transport::Peers;

/// A replica that lets better voters go first starts an election only after this many times `DiskWatch::election`.
///
/// If there is no leader by then, no other replica is going to win.
const RELUCTANCE: u32 = 4;

/// The task that watches the disk, with the parts that it measures and controls.
pub(crate) struct DiskWatch {
    pub(crate) disk: Arc<Disk>,
    pub(crate) log: Arc<dyn LogEngine>,
    pub(crate) raft: Raft,
    pub(crate) peers: Arc<Peers>,
    pub(crate) lease: Arc<Lease>,
    pub(crate) health: Arc<Health>,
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
        let mut slowness = Slowness::new(self.slow);
        let mut reluctance = Reluctance { leader_seen_at: TypeConfig::now(), campaigns: true };

        loop {
            let slot = self.disk.pace.sample(TypeConfig::now(), self.log.syncs());
            if slot.stuck >= self.stalled {
                return StopReason::DiskStalled(slot.stuck);
            }

            slowness.add_slot(slot.sync, self.log.pending_bytes());
            self.report_speed(&mut slowness);

            let campaigns_last =
                priority::campaigns_last(&self.disk, &self.lease, &self.raft.metrics().borrow_watched(), &self.peers);
            self.hold_back(campaigns_last, &mut reluctance);
            self.note_other_disks();

            TypeConfig::sleep(until_next_check(SLOT)).await;
        }
    }

    /// Records the room on the other voters' disks, which may limit what the leader accepts. A voter that does not
    /// answer limits nothing.
    fn note_other_disks(&self) {
        let voters: Vec<u64> = self.raft.metrics().borrow_watched().membership_config.voter_ids().collect();
        let reports = voters.into_iter().filter_map(|id| self.peers.fresh_report(id));
        self.disk.space.note_others(reports.filter_map(|report| {
            Some(Measurement { room: report.room?, spare_bytes: report.spare_bytes.unwrap_or(u64::MAX) })
        }));
    }

    /// Compares the disk with the fastest one of the other voters, and reports the result.
    fn report_speed(&self, slowness: &mut Slowness) {
        let voters: Vec<u64> = self.raft.metrics().borrow_watched().membership_config.voter_ids().collect();
        let best = voters.into_iter().filter_map(|id| self.peers.fresh_report(id)?.health.slowest_sync).min();
        let speed = slowness.judge(best);

        let sync_ms = speed.typical_sync.map(millis);
        let was_slow = self.disk.is_slow();
        if speed.is_slow && !was_slow {
            let best_ms = best.map(millis);
            tracing::warn!(sync_ms, best_ms, "the disk is slow: this replica should not lead while another one can");
        } else if was_slow && !speed.is_slow {
            tracing::info!(sync_ms, "the disk is fast again");
        }

        self.disk.record(speed);
        self.health.reported.notify_one();
    }

    /// Lets other replicas start an election first while one of them would be a better leader.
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
