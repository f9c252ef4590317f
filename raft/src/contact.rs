//! [`Contact`]: whether this replica can serve, as far as it knows without asking anybody.
//!
//! Heartbeats do not show that: a follower also gets them from a leader that has lost its majority, and over a link that
//! works in one direction only. So once a second each replica does what a linearizable read does. If that succeeds, it
//! has reached a leader, and the leader has reached a majority. [`crate::progress`] watches writes, and
//! [`crate::watchdog`] the thread on which all this runs.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::type_config::TypeConfigExt;

use crate::applied::Applied;
use crate::election::LEASE_MAX;
use crate::host::watch;
use crate::read::ReadIndex;
use crate::state_machine::Raft;
use crate::status;
use crate::transport::{Peers, SLOW_ROUND_TRIP};
use crate::types::TypeConfig;

/// Contact is lost after this long without a confirmation. It is the longest lease, so an election changes nothing.
const CONTACT_TIMEOUT: Duration = LEASE_MAX;

/// A timeout is waited for in this many steps, so that a suspension of the process counts as one of them. A step is also
/// the pause between two confirmations.
pub(crate) const STEPS: u32 = 5;
pub(crate) const STEP: Duration = CONTACT_TIMEOUT.checked_div(STEPS).expect("there are steps");

/// A confirmation is slow after this many steps.
const SLOW_STEPS: u32 = 2;

/// A voter is logged as silent after this many checks in a row.
const SILENT_CHECKS: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Contact {
    /// The replica has just started, and has no confirmation yet.
    Starting,
    Held,
    /// It has contact, but does not apply committed entries in time: reads wait.
    Behind,
    /// No leader with a majority answers it.
    Lost,
    /// It has contact, but writes through it are not committed.
    Stalled,
    /// Its Raft thread does not run, most likely because it waits for the disk.
    Hung,
}

impl Contact {
    /// Whether a leader with a majority has answered within the longest lease.
    #[must_use]
    pub const fn has_leader(self) -> bool {
        matches!(self, Self::Held | Self::Behind | Self::Stalled)
    }

    /// Whether requests that need a leader fail at once.
    pub(crate) const fn is_cut_off(self) -> bool {
        matches!(self, Self::Lost | Self::Hung)
    }
}

/// What the tasks that watch a replica have found.
pub(crate) struct Health {
    pub(crate) contact: watch::Sender<Contact>,
    /// The last call that carried writes to the leader has failed on its way.
    pub(crate) forwarding_fails: AtomicBool,
    /// Writes have not reached the leader for several seconds.
    pub(crate) forwarding_stalls: AtomicBool,
    /// This replica leads, and has committed nothing for several seconds although entries wait.
    pub(crate) commits_stall: AtomicBool,
    /// A confirmation takes long, although the links to the other voters are good.
    pub(crate) leader_is_slow: AtomicBool,
    /// The threads that serve clients do not run.
    pub(crate) api_hangs: AtomicBool,
}

impl Health {
    pub(crate) fn new(contact: Contact) -> Self {
        Self {
            contact: watch::Sender::new(contact),
            forwarding_fails: AtomicBool::default(),
            forwarding_stalls: AtomicBool::default(),
            commits_stall: AtomicBool::default(),
            leader_is_slow: AtomicBool::default(),
            api_hangs: AtomicBool::default(),
        }
    }

    pub(crate) fn is_out_of_service(&self) -> bool {
        !matches!(*self.contact.borrow(), Contact::Starting | Contact::Held) || self.api_hangs.load(Ordering::Relaxed)
    }

    pub(crate) fn publish(&self, now: Contact) {
        let before = *self.contact.borrow();
        if before == now {
            return;
        }
        self.contact.send_replace(now);
        let timeout = CONTACT_TIMEOUT;
        match (before, now) {
            (_, Contact::Lost) => {
                tracing::warn!(
                    "no leader: no contact with a majority for {timeout:?}; sending clients to other replicas"
                );
            }
            (_, Contact::Behind) => tracing::warn!("this replica is more than {timeout:?} behind the leader"),
            (_, Contact::Stalled) => tracing::warn!("writes through this replica are not committed"),
            (_, Contact::Hung) => tracing::warn!("the Raft thread has not run for {timeout:?}: check the disk"),
            (Contact::Stalled | Contact::Hung, _) => tracing::info!("this replica serves again"),
            (Contact::Lost, _) => tracing::info!("this replica has contact with a majority again"),
            (Contact::Behind, _) => tracing::info!("this replica has caught up with the leader"),
            (Contact::Starting | Contact::Held, _) => {}
        }
    }
}

/// The confirmed indexes that are not applied yet, oldest first, each with the time for which a read has waited for it.
#[derive(Default)]
struct Backlog(VecDeque<(u64, Duration)>);

impl Backlog {
    fn add_time(&mut self, time: Duration) {
        self.0.iter_mut().for_each(|(_, waited)| *waited += time);
        // Of the overdue indexes, the newest decides.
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
            if self.confirm(&mut backlog).await {
                self.health.leader_is_slow.store(false, Ordering::Relaxed);
                self.health.publish(self.judge_contact(&mut backlog));
                self.log_silent_voters(&mut silent);
            }
            TypeConfig::sleep(STEP).await;
            self.count_step(&mut backlog);
        }
    }

    /// Waits for a read index, for as long as that takes, and adds it to `backlog`. `false` if the queue of reads is full.
    async fn confirm(&self, backlog: &mut Backlog) -> bool {
        let mut confirmed = std::pin::pin!(self.reads.index());
        for step in 1..=STEPS {
            let begun = TypeConfig::now();
            if let Ok(index) = TypeConfig::timeout(STEP, confirmed.as_mut()).await {
                backlog.0.extend(index.iter().map(|index| (*index, Duration::ZERO)));
                backlog.add_time((TypeConfig::now() - begun).min(STEP));
                return index.is_ok();
            }
            self.count_step(backlog);

            if step >= SLOW_STEPS {
                let round_trip = self.peers.majority_round_trip(&self.raft.metrics().borrow_watched());
                self.health.leader_is_slow.store(round_trip < SLOW_ROUND_TRIP, Ordering::Relaxed);
            }
        }
        self.health.publish(Contact::Lost);
        confirmed.await.map(|index| backlog.0.push_back((index, Duration::ZERO))).is_ok()
    }

    fn count_step(&self, backlog: &mut Backlog) {
        backlog.add_time(STEP);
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

    /// `silent` has the number of checks in a row at which each voter was silent.
    fn log_silent_voters(&self, silent: &mut BTreeMap<u64, u32>) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let now = status::silent_voters(&metrics, &self.peers);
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

    /// Each step confirms the index `10 * step`.
    fn find_overdue_steps(step_time: Duration, applied: &[u64]) -> Vec<u64> {
        let mut backlog = Backlog::default();
        let overdue = (1..).zip(applied).filter(|(step, applied)| {
            backlog.0.push_back((10 * step, Duration::ZERO));
            backlog.add_time(step_time);
            assert!(backlog.0.len() <= STEPS as usize);
            backlog.is_overdue(**applied)
        });
        overdue.map(|(step, _)| step).collect()
    }

    #[test]
    fn a_replica_is_behind_when_any_read_has_waited_too_long() {
        assert_eq!(find_overdue_steps(STEP, &[0, 0, 0, 0, 0, 0, 0, 80]), [5, 6, 7]);
        assert_eq!(find_overdue_steps(STEP, &[0, 0, 0, 0, 10, 10, 10]), [6, 7], "the second read still waits");
        assert_eq!(find_overdue_steps(STEP * 2, &[0, 0, 0, 0]), [3, 4], "slow confirmations count");
        assert!(find_overdue_steps(STEP, &[0, 0, 0, 0, 10, 20, 30, 40]).is_empty(), "each is applied in time");
    }
}
