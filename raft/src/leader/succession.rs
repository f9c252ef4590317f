//! [`Succession`]: the one task that ends a leadership without being asked to. It collects the reports, and carries out
//! what [`choice::decide`] makes of them.
//!
//! It never waits for a membership change, because the leader's fault may block that change too. A change is a single
//! log entry, and whoever has asked for it asks the next leader again.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::Select2;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::TypeConfigExt;

use crate::apply::state_machine::Raft;
use crate::base::duration::millis;
use crate::base::host::watch;
use crate::base::types::TypeConfig;
use crate::disk::{Disk, Instant};
use crate::election::choice::{self, Decision, Obstacle, Reason, Reports, Voter};
use crate::election::role::Role;
use crate::election::{Lease, priority};
use crate::request::contact::Health;
use crate::transport::Peers;

/// A new leader that has loaded its indexes within this time keeps its leadership.
const LOADED_WITHIN: Duration = Duration::from_millis(200);
/// Within this time the reports of all voters show a change that has hit them all, such as a shared disk that fills up
/// or a replica that starts.
const REPORTED_WITHIN: Duration = Duration::from_secs(4);
/// A leader that has stepped down leads again if no other leader is elected within this time. Its log may be the only
/// one with which a replica can win an election.
const RESUME_AFTER: Duration = Duration::from_secs(10);

pub(crate) struct Succession {
    pub(crate) raft: Raft,
    pub(crate) role: Role,
    pub(crate) peers: Arc<Peers>,
    pub(crate) disk: Arc<Disk>,
    pub(crate) lease: Arc<Lease>,
    pub(crate) health: Arc<Health>,
    /// The latest term whose leadership this replica has given up. It sends no heartbeats in that term.
    pub(crate) transferred_term: watch::Sender<u64>,
}

fn find_led_term(role: &RaftServerMetrics<TypeConfig>) -> Option<u64> {
    (role.state == ServerState::Leader).then_some(role.vote.leader_id.term)
}

/// How long a reason must hold before the leader hands over.
const fn patience(reason: Reason) -> Duration {
    match reason {
        Reason::CutOff | Reason::SlowDisk | Reason::Loading => Duration::ZERO,
        Reason::LittleRoom | Reason::FewerLinks => REPORTED_WITHIN,
    }
}

impl Succession {
    /// Runs until the replica stops.
    pub(crate) async fn run(self) {
        let mut role = self.role.clone();
        loop {
            let led_term = find_led_term(&role.borrow_and_update());
            let leading = async {
                match led_term {
                    Some(term) => self.lead(term).await,
                    None => std::future::pending().await,
                }
            };
            let changed = async { role.wait_for(|now| find_led_term(now) != led_term).await.is_ok() };

            if matches!(TypeConfig::select2(pin!(changed), pin!(leading)).await, Select2::First(false)) {
                return;
            }
        }
    }

    /// Decides anew whenever something is reported, and never returns.
    async fn lead(&self, term: u64) {
        // An obstacle that is still on record belongs to an earlier term.
        *self.health.obstacle.lock() = None;

        // When all replicas start together, they load at the same time, and a handover to the first that is done would
        // gain little. And after a transfer, the last leader or an operator had a reason to choose this replica.
        let mut loaded_before = BTreeSet::new();
        if self.lease.loading.is_loading() && !self.lease.follows_transfer(term) {
            loaded_before = priority::list_loaded_voters(&self.raft.metrics().borrow_watched(), &self.peers);
            TypeConfig::sleep(LOADED_WITHIN).await;
        }

        // The reason of the last decision to hand over, and since when it holds.
        let mut holding: Option<(Reason, Instant)> = None;
        loop {
            let decision = self.collect(term, &loaded_before).map_or(Decision::Stay, |it| choice::decide(&it));
            let before = holding.take();
            match decision {
                Decision::Stay => {}
                Decision::StepDown(obstacle) => self.step_down(term, obstacle).await,
                Decision::HandOver { to, reason } => {
                    let now = TypeConfig::now();
                    let since = before.filter(|(before, _)| *before == reason).map_or(now, |(_, since)| since);
                    holding = Some((reason, since));
                    if now >= since + patience(reason) {
                        self.hand_over(term, to, reason).await;
                    }
                }
            }

            self.health.reported.notified().await;
        }
    }

    /// Returns `None` if the leadership of `term` is lost, or given up already.
    fn collect(&self, term: u64, loaded_before: &BTreeSet<u64>) -> Option<Reports> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leads = metrics.state == ServerState::Leader && metrics.current_term == term;
        if !leads || *self.transferred_term.borrow() >= term {
            return None;
        }

        let own = priority::describe_self(&self.disk, &self.lease, &metrics, &self.peers);
        Some(Reports {
            own: Voter { is_out_of_service: self.health.is_out_of_service(), ..own },
            others: priority::describe_others(&metrics, &self.peers),
            obstacle: *self.health.obstacle.lock(),
            faster_sync: self.disk.speed().faster_sync,
            has_left_slow_disk: self.disk.handed_over_lately(),
            loaded_before: loaded_before.clone(),
        })
    }

    /// If replica `to` does not take over, an election follows, because this replica sends no more heartbeats.
    async fn hand_over(&self, term: u64, to: u64, reason: Reason) {
        let mut sync_ms = None;
        if reason == Reason::SlowDisk {
            sync_ms = self.disk.sync().map(millis);
            self.disk.begin_handover();
        }

        if reason == Reason::Loading {
            tracing::info!(to, "{reason}: handing leadership over");
        } else {
            tracing::warn!(to, sync_ms, "{reason}: handing leadership over");
        }

        self.transferred_term.send_replace(term);
        if self.raft.trigger().transfer_leader(to).await.is_err() {
            tracing::debug!("Raft has stopped");
        }
    }

    /// Ends the heartbeats, so that the other voters elect a leader. Returns only if they do not.
    async fn step_down(&self, term: u64, obstacle: Obstacle) {
        tracing::warn!("this replica gives up its leadership: {obstacle}");
        self.lease.note_stepped_down();
        self.transferred_term.send_replace(term);

        TypeConfig::sleep(RESUME_AFTER).await;
        tracing::warn!("no other replica was elected: this one leads again");
        self.transferred_term.send_replace(term - 1);
    }
}
