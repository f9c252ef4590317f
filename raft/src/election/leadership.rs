//! [`Leadership`]: publishes whether this replica leads, in a form that the layers above can rely on.
//!
//! A leadership is published only after the first entry of its term has been applied here, so the new leader's work
//! starts from a state that holds everything earlier leaders committed. The leadership is withdrawn on a higher vote,
//! when no quorum has acknowledged this leader within its lease, or when this leader asks another replica to take over,
//! whichever comes first.
//!
//! The *lease* is the time for which a quorum has promised, in its answers to heartbeats, to vote for no other replica.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::type_config::TypeConfigExt;
use openraft::{Instant as _, ServerState};
use quilt_proto::ReplicaId;

use crate::apply::state_machine::Raft;
use crate::base::host::watch;
use crate::base::leader_id::LeaderId;
use crate::base::types::{Metrics, TypeConfig};
use crate::election::promised_until;
use crate::election::role::{Role, is_only_voter};
use crate::state::applied::Applied;
use crate::transport::Peers;

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub enum Leadership {
    /// Another replica leads, or there is no leader.
    Follower,
    /// This replica leads, has applied everything before its term, and is still followed by a quorum.
    Leader(LeaderId),
}

impl Leadership {
    /// The leadership that this replica holds, if any.
    #[must_use]
    pub const fn held(self) -> Option<LeaderId> {
        match self {
            Self::Leader(id) => Some(id),
            Self::Follower => None,
        }
    }
}

/// Derives the leadership from metrics, and the time left until its lease expires unless a quorum answers again.
/// `promised` is the remaining time for which a quorum has promised to follow. A leadership up to `transferred_term`
/// has been transferred, so its lease does not count: the next leader need not wait for that lease to expire.
fn evaluate(
    metrics: &Metrics,
    applied_term: u64,
    transferred_term: u64,
    promised: Option<Duration>,
    lease: Duration,
) -> (Leadership, Option<Duration>) {
    let leads = metrics.state == ServerState::Leader
        && metrics.current_leader == Some(metrics.id)
        && metrics.vote.is_committed()
        && applied_term == metrics.current_term
        && metrics.current_term > transferred_term;
    if !leads || metrics.running_state.is_err() {
        return (Leadership::Follower, None);
    }

    let leader = Leadership::Leader(LeaderId { term: metrics.current_term, replica: ReplicaId(metrics.id) });
    if is_only_voter(&metrics.membership_config, metrics.id) {
        return (leader, None);
    }

    // If no promise is on record yet, assume a whole lease, because a quorum committed the first entry of the term
    // moments ago. The leadership is evaluated again with later metrics.
    let left = promised.unwrap_or(lease);
    if left.is_zero() { (Leadership::Follower, None) } else { (leader, Some(left)) }
}

/// The event to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WakeOn {
    /// A change of this replica's role.
    Role,
    /// A change of the role, or the end of the lease.
    LeaseEnd(Duration),
    /// Any change: this replica was elected, and only waits until the first entry of its term is applied or a quorum
    /// answers.
    Any,
}

/// Keeps `leadership` up to date until the replica stops. Subscribes to metrics that change with every heartbeat only
/// when they matter.
pub(crate) async fn publish(
    raft: Raft,
    mut role: Role,
    applied: Arc<Applied>,
    peers: Arc<Peers>,
    lease: Duration,
    mut transferred_term: watch::Receiver<u64>,
    leadership: watch::Sender<Leadership>,
) {
    #[cfg(not(simulated))]
    use openraft::async_runtime::watch::WatchReceiver as _;
    use openraft::async_runtime::{Select2, Select4};

    let mut metrics = raft.metrics();
    let mut mark = applied.watch();
    let mut led_term = None;
    loop {
        let term = mark.borrow_and_update().term;
        // Mark the role as seen, so that any later change wakes this task.
        drop(role.borrow_and_update());
        let (now, next) = {
            let seen = metrics.borrow_and_update();
            if seen.current_leader.is_some() {
                if led_term.is_some_and(|led| led != seen.current_term) {
                    applied.statistics.leader_changes.fetch_add(1, Ordering::Relaxed);
                }
                led_term = Some(seen.current_term);
            }

            let promised = promised_until(&seen, lease, |id| peers.promise(id));
            let promised = promised.map(|until| until.saturating_duration_since(TypeConfig::now()));
            let (now, left) = evaluate(&seen, term, *transferred_term.borrow_and_update(), promised, lease);

            let next = match (now, left) {
                (Leadership::Leader(_), Some(left)) => WakeOn::LeaseEnd(left),
                (Leadership::Follower, _) if seen.state == ServerState::Leader => WakeOn::Any,
                _ => WakeOn::Role,
            };
            (now, next)
        };

        let changed = leadership.send_if_modified(|held| {
            let changed = *held != now;
            *held = now;
            changed
        });
        if changed {
            tracing::info!(?now, "leadership changed");
        }

        let lease_end = async {
            match next {
                WakeOn::LeaseEnd(left) => TypeConfig::sleep(left).await,
                _ => std::future::pending().await,
            }
        };
        let new_metrics =
            async { if next == WakeOn::Any { metrics.changed().await.is_ok() } else { std::future::pending().await } };
        // The applied position changes with every apply; only a new term matters here.
        let new_term = async {
            while next == WakeOn::Any && mark.changed().await.is_ok() {
                if mark.borrow_and_update().term != term {
                    return;
                }
            }
            std::future::pending::<()>().await;
        };
        let changed = async {
            let role = std::pin::pin!(role.changed());
            let transferred_term = std::pin::pin!(transferred_term.changed());
            match TypeConfig::select2(role, transferred_term).await {
                Select2::First(changed) => changed.is_ok(),
                Select2::Second(changed) => changed.is_ok(),
            }
        };

        let changed = std::pin::pin!(changed);
        let lease_end = std::pin::pin!(lease_end);
        let new_metrics = std::pin::pin!(new_metrics);
        let new_term = std::pin::pin!(new_term);
        match TypeConfig::select4(changed, lease_end, new_metrics, new_term).await {
            Select4::First(false) | Select4::Third(false) => {
                leadership.send_replace(Leadership::Follower);
                return;
            }
            _ => {}
        }
    }
}
