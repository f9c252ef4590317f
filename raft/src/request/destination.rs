//! [`Destination`]: the current leader, for all tasks that send requests to the leader. The task that tracks the leader
//! also follows changes of the membership, and notices when openraft stops.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::{Either, select};
use openraft::type_config::TypeConfigExt;

use crate::apply::state_machine::Raft;
use crate::base::codec::encode_members;
use crate::base::error::StopReason;
use crate::base::host::watch;
use crate::base::types::{StoredMembership, TypeConfig};
use crate::disk::snapshot::SnapshotHome;
use crate::election::leadership::Leadership;
use crate::election::role::{Role, is_only_voter};
use crate::transport::Peers;

/// The leader to send requests to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Destination {
    /// Counts changes of leadership; after each change, all unanswered requests are resent.
    pub(crate) generation: u64,
    /// The leader, once it accepts requests; `None` while there is none.
    pub(crate) leader: Option<u64>,
    /// Whether this replica is the only voter. A read that began while there were other voters must ask openraft again,
    /// because openraft goes on waiting for an answer of the removed voter.
    is_only_voter: bool,
}

/// Awaits `work`, or drops it and returns `None` once the destination differs from the one that was last seen.
pub(crate) async fn unless_changed<T>(
    destination: &mut watch::Receiver<Destination>,
    work: impl Future<Output = T>,
) -> Option<T> {
    let changed = async {
        if destination.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    };

    let work = std::pin::pin!(work);
    let changed = std::pin::pin!(changed);
    match select(work, changed).await {
        Either::Left((done, _)) => Some(done),
        Either::Right(_) => None,
    }
}

/// Publishes the leader to send to and keeps the peers' addresses current. Returns the reason when openraft stops.
pub(crate) async fn track(
    id: u64,
    raft: Raft,
    mut role: Role,
    peers: Arc<Peers>,
    mut leadership: watch::Receiver<Leadership>,
    destination: watch::Sender<Destination>,
    snapshots: Arc<dyn SnapshotHome>,
) -> StopReason {
    use openraft::async_runtime::Select2;
    use openraft::async_runtime::watch::WatchReceiver as _;

    let mut last = (0, None);
    let mut members = None;
    let stored_members = watch::Sender::new(Bytes::new());
    drop(TypeConfig::spawn(store_members(stored_members.subscribe(), snapshots)));
    loop {
        let held = leadership.borrow_and_update().held();
        let (seen, is_alone) = {
            let metrics = role.borrow_and_update();
            if members.as_ref() != Some(&metrics.membership_config) {
                apply_membership(&metrics.membership_config, &peers, &stored_members);
                members = Some(Arc::clone(&metrics.membership_config));
            }

            // This replica counts as the leader only once it has applied all earlier entries and has announced that it
            // leads.
            let leader = metrics.current_leader.filter(|leader| *leader != id || held.is_some());
            ((metrics.vote.leader_id.term, leader), is_only_voter(&metrics.membership_config, id))
        };

        let has_new_leadership = std::mem::replace(&mut last, seen) != seen;
        destination.send_if_modified(|to| {
            let generation = to.generation + u64::from(has_new_leadership);
            let now = Destination { generation, leader: seen.1, is_only_voter: is_alone };
            std::mem::replace(to, now) != now
        });

        let metrics = std::pin::pin!(role.changed());
        let leadership = std::pin::pin!(leadership.changed());
        match TypeConfig::select2(metrics, leadership).await {
            Select2::First(Err(_)) | Select2::Second(Err(_)) => {
                let state = raft.metrics().borrow_watched().running_state.clone();
                return match state {
                    Ok(()) => StopReason::RaftStopped,
                    Err(why) => StopReason::RaftFailed(why.to_string()),
                };
            }
            Select2::First(Ok(())) | Select2::Second(Ok(())) => {}
        }
    }
}

/// Connects to the members, and has their addresses stored.
fn apply_membership(membership: &StoredMembership, peers: &Peers, stored: &watch::Sender<Bytes>) {
    peers.members(membership.nodes().map(|(id, node)| (*id, node.addr.clone())));

    let encoded = encode_members(membership.nodes().map(|(id, node)| (*id, node.addr.as_str())));
    if !encoded.is_empty() {
        stored.send_replace(encoded);
    }
}

/// Stores the newest members outside the replicated state, so that a replica that loses the state can still find its
/// peers. This task is the only writer, so older members never replace newer ones. It ends with the sender.
async fn store_members(mut members: watch::Receiver<Bytes>, snapshots: Arc<dyn SnapshotHome>) {
    while members.changed().await.is_ok() {
        let encoded = members.borrow_and_update().clone();
        let snapshots = Arc::clone(&snapshots);
        drop(TypeConfig::spawn_blocking(move || snapshots.save_members(&encoded)).await);
    }
}
