//! [`Role`]: the part of openraft's metrics that rarely changes.

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::TypeConfigExt;

use crate::apply::state_machine::Raft;
use crate::base::host::watch;
use crate::base::types::{StoredMembership, TypeConfig};

/// A replica's vote, state, leader and membership. The channel closes when openraft stops.
pub(crate) type Role = watch::Receiver<RaftServerMetrics<TypeConfig>>;

/// Whether the replica `id` is the only voter, and so its own quorum.
pub(crate) fn is_only_voter(membership: &StoredMembership, id: u64) -> bool {
    membership.voter_ids().eq([id])
}

/// Starts a task that publishes the [`Role`]. openraft's own channel also changes with every message from the leader,
/// which would wake all readers of the channel and keep the election timer from firing.
pub(crate) fn watch_role(raft: &Raft) -> Role {
    let without_contact = |metrics: &RaftServerMetrics<TypeConfig>| {
        let mut metrics = metrics.clone();
        metrics.last_leader_contact = None;
        metrics
    };

    let mut metrics = raft.server_metrics();
    let (sender, role) = watch::channel(without_contact(&metrics.borrow_watched()));
    TypeConfig::spawn(async move {
        while metrics.changed().await.is_ok() {
            let now = without_contact(&metrics.borrow_watched());
            sender.send_if_modified(|role| {
                let changed = *role != now;
                *role = now;
                changed
            });
        }
    });

    role
}
