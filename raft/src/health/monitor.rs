//! [`Monitor`]: checks once a second that this replica reaches a leader, and publishes the result as its [`Contact`].
//!
//! The check asks for a read index, as a linearizable read does; the answer is called a *confirmation*. Time is counted
//! in steps of one second, so that a suspension of the process counts as a single step.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::type_config::TypeConfigExt;

use crate::apply::state_machine::Raft;
use crate::base::host::until_next_check;
use crate::base::types::TypeConfig;
use crate::request::contact::{CONTACT_TIMEOUT, Contact, Health, STEP, STEPS};
use crate::request::read::ReadIndex;
use crate::state::applied::Applied;
use crate::transport::{Peers, SLOW_ROUND_TRIP, liveness};

/// A confirmation is slow after this many steps. The leader is then reported as slow, unless the round trip to a
/// majority is long anyway.
const SLOW_STEPS: u32 = 2;

/// A voter is logged as silent after this many checks in a row.
const SILENT_CHECKS: u32 = 3;

/// The read indexes that the leader has confirmed and this replica has not applied yet, oldest first. Each comes with
/// the time for which a linearizable read would have waited so far for that index to be applied.
#[derive(Default)]
struct Backlog(VecDeque<(u64, Duration)>);

impl Backlog {
    fn add_time(&mut self, time: Duration) {
        for (_, waited) in &mut self.0 {
            *waited += time;
        }

        // Of the indexes that have waited too long, only the newest is kept: once it is applied, so are the older ones.
        while self.0.get(1).is_some_and(|(_, waited)| *waited >= CONTACT_TIMEOUT) {
            self.0.pop_front();
        }
    }

    fn is_overdue(&mut self, applied: u64) -> bool {
        self.0.retain(|(index, _)| *index > applied);
        self.0.front().is_some_and(|(_, waited)| *waited >= CONTACT_TIMEOUT)
    }
}

/// Keeps the [`Contact`] of a replica up to date, and logs what changes.
pub(crate) struct Monitor {
    pub(crate) raft: Raft,
    pub(crate) peers: Arc<Peers>,
    pub(crate) reads: Arc<ReadIndex>,
    pub(crate) applied: Arc<Applied>,
    pub(crate) health: Arc<Health>,
}

impl Monitor {
    /// Runs until the replica stops.
    pub(crate) async fn run(self) {
        let mut silent = BTreeMap::new();
        let mut backlog = Backlog::default();
        loop {
            let is_confirmed = self.confirm(&mut backlog).await;
            if is_confirmed {
                self.health.leader_is_slow.store(false, Ordering::Relaxed);
                self.health.publish(self.judge_contact(&mut backlog));
                self.log_silent_voters(&mut silent);
            }

            let pause = until_next_check(STEP);
            TypeConfig::sleep(pause).await;
            self.count_time(&mut backlog, pause);
        }
    }

    /// Waits for a read index, for as long as that takes, and adds it to `backlog`. Returns false if the replica stops
    /// first.
    async fn confirm(&self, backlog: &mut Backlog) -> bool {
        let mut confirmed = std::pin::pin!(self.reads.index());
        for step in 1..=STEPS {
            let begun = TypeConfig::now();
            if let Ok(index) = TypeConfig::timeout(STEP, confirmed.as_mut()).await {
                if let Ok(index) = &index {
                    backlog.0.push_back((*index, Duration::ZERO));
                    self.health.confirmed_index.send_replace(*index);
                }
                backlog.add_time((TypeConfig::now() - begun).min(STEP));
                return index.is_ok();
            }
            self.count_time(backlog, STEP);

            if step >= SLOW_STEPS {
                let round_trip = self.peers.majority_round_trip(&self.raft.metrics().borrow_watched());
                self.health.leader_is_slow.store(round_trip < SLOW_ROUND_TRIP, Ordering::Relaxed);
            }
        }

        self.health.publish(Contact::Lost);
        let Ok(index) = confirmed.await else { return false };
        backlog.0.push_back((index, Duration::ZERO));
        true
    }

    fn count_time(&self, backlog: &mut Backlog, waited: Duration) {
        backlog.add_time(waited);
        if backlog.is_overdue(self.applied.mark().index) && *self.health.contact.borrow() == Contact::Held {
            self.health.publish(Contact::Behind);
        }
    }

    fn judge_contact(&self, backlog: &mut Backlog) -> Contact {
        if backlog.is_overdue(self.applied.mark().index) {
            return Contact::Behind;
        }

        let leader = self.raft.server_metrics().borrow_watched().current_leader;
        let commits_stall = match leader.and_then(|leader| self.peers.fresh_report(leader)) {
            Some(report) => report.health.commits_stall,
            None => self.health.commits_stall.load(Ordering::Relaxed),
        };
        if commits_stall || self.health.forwarding_stalls.load(Ordering::Relaxed) {
            Contact::Stalled
        } else {
            Contact::Held
        }
    }

    /// Logs voters that fall silent or answer again. `silent` has the number of checks in a row at which each voter was
    /// silent.
    fn log_silent_voters(&self, silent: &mut BTreeMap<u64, u32>) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let now = liveness::silent_voters(&metrics, &self.peers);

        silent.retain(|replica, checks| {
            let is_silent = now.contains(replica);
            if !is_silent && *checks >= SILENT_CHECKS && metrics.membership_config.voter_ids().any(|id| id == *replica)
            {
                tracing::info!(replica, "a voter answers again");
            }
            is_silent
        });

        for replica in now {
            let checks = silent.entry(replica).or_default();
            *checks = checks.saturating_add(1);
            if *checks == SILENT_CHECKS {
                tracing::warn!(replica, "degraded: a voter does not answer");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the steps at which the backlog is overdue. Each step confirms the index `10 * step`, and `applied` has
    /// the applied index at each step.
    fn find_overdue_steps(step_time: Duration, applied: &[u64]) -> Vec<u64> {
        let mut backlog = Backlog::default();

        let mut overdue = Vec::new();
        for (step, applied) in (1..).zip(applied) {
            backlog.0.push_back((10 * step, Duration::ZERO));
            backlog.add_time(step_time);
            assert!(backlog.0.len() <= STEPS as usize);
            if backlog.is_overdue(*applied) {
                overdue.push(step);
            }
        }

        overdue
    }

    #[test]
    fn a_replica_is_behind_when_any_read_has_waited_too_long() {
        assert_eq!(find_overdue_steps(STEP, &[0, 0, 0, 0, 0, 0, 0, 80]), [5, 6, 7]);
        assert_eq!(find_overdue_steps(STEP, &[0, 0, 0, 0, 10, 10, 10]), [6, 7], "the second read still waits");
        assert_eq!(find_overdue_steps(STEP * 2, &[0, 0, 0, 0]), [3, 4], "slow confirmations count");
        assert!(find_overdue_steps(STEP, &[0, 0, 0, 0, 10, 20, 30, 40]).is_empty(), "each is applied in time");
    }
}
