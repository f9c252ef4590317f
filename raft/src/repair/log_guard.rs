//! [`LogGuard`]: notices that a data directory was put back to an earlier state, as by a VM snapshot.
//!
//! Raft assumes that no replica forgets what it has acknowledged. A reverted replica can elect a leader that lacks
//! committed entries. So a leader remembers what each peer has acknowledged, and tells the peer in its *report*, the
//! answer to a periodic ping. A replica whose log is shorter than what it has acknowledged records the loss on its
//! disk, and stops; its next start repairs the log like a damaged one ([`crate::repair::rebuild`]).
//!
//! If no report reached the reverted replica in time, the replicas that still have the lost entries find a *conflict*
//! between these entries and the new leader's log. These replicas keep their data, and take no part in Raft until an
//! operator has chosen one of the two histories.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::AppendEntriesRequest;
use openraft::type_config::TypeConfigExt;
use quilt_state::StoreError;
use quilt_storage::LogEngine;

use crate::apply::state_machine::Raft;
use crate::base::codec;
use crate::base::error::StopReason;
use crate::base::types::{LogId, TypeConfig, Vote, log_id};
use crate::disk::snapshot::SnapshotHome;
use crate::election::Lease;
use crate::repair::stopper::Stopper;
use crate::state::applied::Applied;
use crate::transport::{PeerReport, Peers};

/// After its start, a replica waits this long for the report of a silent peer before it votes.
const FIRST_REPORTS_WAIT: Duration = Duration::from_secs(2);
const FIRST_REPORTS_POLL: Duration = Duration::from_millis(5);

pub(crate) struct LogGuard {
    pub(crate) raft: Raft,
    pub(crate) peers: Arc<Peers>,
    pub(crate) lease: Arc<Lease>,
    pub(crate) applied: Arc<Applied>,
    pub(crate) log: Arc<dyn LogEngine>,
    pub(crate) stopper: Stopper,
    pub(crate) snapshots: Arc<dyn SnapshotHome>,
    pub(crate) is_reverted: AtomicBool,
}

/// Whether two entries cannot be in one log: terms never fall along a log, and an index has one entry.
fn contradict(one: LogId, other: LogId) -> bool {
    let earlier = one.min(other);
    let later = one.max(other);
    earlier.leader_id.term < later.leader_id.term && earlier.index >= later.index
}

pub(crate) fn describe_conflict(id: u64, conflict: &str) -> String {
    format!(
        "acknowledged writes are lost, and replica {id} still has them: {conflict}; it keeps its data and serves nothing; \
         see 'A data directory was reverted' in the manual before you remove it"
    )
}

impl LogGuard {
    pub(crate) fn last_log_id(&self) -> Option<LogId> {
        self.log.bounds().last.map(|last| log_id(last.term, last.index))
    }

    /// Whether this replica's log is empty, as on a new replica, apart from the initial membership, which is entry 0 on
    /// every replica. Such a replica must not vote for a candidate that has applied later entries: a majority had
    /// stored these entries, and this replica may have been part of that majority before it lost its log (Ongaro's
    /// dissertation, section 3.8).
    pub(crate) fn holds_nothing(&self) -> bool {
        self.last_log_id().is_none_or(|last| last.index == 0)
    }

    /// Whether this replica may vote for a candidate whose log ends at `last`. A candidate that lacks what any peer has
    /// applied could win only with the vote of a reverted replica.
    pub(crate) fn may_elect(&self, last: Option<LogId>) -> bool {
        let reports = self.peers.all().into_iter().filter_map(|peer| peer.report());
        let trusted = reports.filter(|report| report.applied_index > 0 && self.is_evidence(report));
        let committed = trusted.map(|report| log_id(report.term, report.applied_index)).max();
        last >= committed && !self.lease.abstains()
    }

    /// Whether the entries that a peer has applied may be used to prove that this replica's log lacks entries.
    ///
    /// These entries prove nothing if the peer has a conflict itself, or if the peer's membership is from before this
    /// replica joined: a peer that was reverted to such an early state may consider itself the only voter, and commit
    /// entries on its own.
    fn is_evidence(&self, report: &PeerReport) -> bool {
        let membership = self.raft.server_metrics().borrow_watched().membership_config.log_id().map(|id| id.index);
        let is_from_before = report.health.excluded_at.is_some_and(|index| Some(index) < membership);
        report.health.conflict.is_none() && !is_from_before
    }

    /// Lets this replica vote once the running peers have reported which entries this replica has acknowledged to them.
    pub(crate) async fn check_at_start(self: Arc<Self>) {
        let deadline = TypeConfig::now() + FIRST_REPORTS_WAIT;
        while !self.holds_nothing() && TypeConfig::now() < deadline {
            TypeConfig::sleep(FIRST_REPORTS_POLL).await;
            if !self.peers.all().iter().any(|peer| peer.owes_first_report()) {
                break;
            }
        }

        self.check_reports().await;
        if !self.is_reverted.load(Ordering::Relaxed) && self.peers.conflict.get().is_none() {
            self.lease.resume_voting();
        }
    }

    /// Compares this replica's log with the last reports of its peers.
    pub(crate) async fn check_reports(&self) {
        for peer in self.peers.all() {
            let Some(report) = peer.report() else { continue };
            if self.is_evidence(&report) {
                self.check_entry(report.term, log_id(report.term, report.applied_index));
            }

            // If the log ends before what this replica has acknowledged to the peer, the log was reverted, unless this
            // replica knows a later term: only the leader of a later term can remove acknowledged entries.
            let own = self.last_log_id().map_or((0, 0), |last| (last.leader_id.term, last.index));
            let acknowledged = report.health.acknowledged;
            if own < acknowledged && self.read_position().await.is_some_and(|own| own < acknowledged) {
                self.note_reverted(peer.id, acknowledged.1);
            }
        }
    }

    /// Returns the latest term that this replica knows, and the end of its log. This may wait for the disk.
    async fn read_position(&self) -> Option<(u64, u64)> {
        let known = self.raft.with_raft_state(|state| (*state.vote_ref(), state.log_ids.last().copied()));
        let (vote, last) = known.await.ok()?;
        last.map(|last| (vote.leader_id.term.max(last.leader_id.term), last.index))
    }

    /// Records that this replica lacks the entry `index`, which it has acknowledged to `peer`.
    pub(crate) fn note_reverted(&self, peer: u64, index: u64) {
        // Do not mark the log for repair after a conflict, because the data must then stay as it is.
        if self.peers.conflict.get().is_some() {
            return;
        }
        let was_known = self.is_reverted.swap(true, Ordering::Relaxed);
        if was_known {
            return;
        }

        self.lease.abstain();
        let flushed = self.flush_state();
        self.log.mark_reverted(&format!(
            "this replica has acknowledged entry {index} to replica {peer} and has forgotten that: its data directory was \
             reverted, or its disk has lost synced writes"
        ));
        self.stop_on_failure(flushed);
    }

    /// Whether a leader's request is consistent with the entries that this replica has applied. Records a conflict if
    /// it is not.
    ///
    /// openraft itself assumes that committed entries match, and does not compare them.
    pub(crate) fn admits(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        let term = request.vote.leader_id.term;
        let applied_term = self.applied.mark().term;
        if term == applied_term && self.has_followed_another_leader(&request.vote) {
            self.record_conflict(term);
        } else if term > applied_term {
            let entries = request.entries.iter().map(|entry| entry.log_id);
            for id in entries.chain(request.prev_log_id).chain(request.leader_commit) {
                self.check_entry(term, id);
            }
        }

        self.peers.conflict.get().is_none()
    }

    /// Whether this replica has followed another leader in the term of `vote`. A reverted replica can vote twice in a
    /// term, which then has two leaders.
    fn has_followed_another_leader(&self, vote: &Vote) -> bool {
        let own = self.log.vote().and_then(|bytes| codec::decode_vote(&bytes).ok());
        own.is_some_and(|own| {
            own.committed && own.leader_id.term == vote.leader_id.term && own.leader_id != vote.leader_id
        })
    }

    /// Records a conflict if `entry`, from the log of the leader of `term`, shows that this leader lacks an entry that
    /// was applied here.
    fn check_entry(&self, term: u64, entry: LogId) {
        let applied = self.applied.mark();
        if term > applied.term && contradict(entry, log_id(applied.term, applied.index)) {
            self.record_conflict(term);
        }
    }

    fn record_conflict(&self, term: u64) {
        let applied = self.applied.mark();
        let conflict = format!(
            "it has applied entry {} of term {}, which the leader of term {term} lacks",
            applied.index, applied.term
        );

        self.lease.abstain();
        let is_first = self.peers.conflict.set(conflict.clone()).is_ok();
        if is_first {
            tracing::error!("acknowledged writes are lost, and this replica still has them: {conflict}");
            if let Err(error) = self.snapshots.save_conflict(&conflict) {
                tracing::error!(%error, "cannot record the conflict on disk");
            }
            self.stop_on_failure(self.flush_state());
        }
    }

    /// Flushes the state, so that the applied writes are durable without the log, which a later start may stop using.
    /// This replica may have the only copy of these writes.
    fn flush_state(&self) -> Result<(), StoreError> {
        let (store, _) = self.applied.state();
        store.flush()
    }

    fn stop_on_failure(&self, flushed: Result<(), StoreError>) {
        if let Err(error) = flushed {
            self.stopper.stop(StopReason::FlushFailed(error.to_string()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_contradict_if_no_log_can_have_both() {
        let with = |term, index| contradict(log_id(2, 20), log_id(term, index));
        assert_eq!([with(1, 19), with(2, 19), with(2, 20), with(2, 21), with(3, 21)], [false; 5]);
        assert_eq!([with(1, 20), with(1, 21), with(3, 19), with(3, 20)], [true; 4]);
    }
}
