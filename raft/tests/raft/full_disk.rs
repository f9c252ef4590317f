//! Tests of replicas whose disks are nearly full: when they step aside and return, what the leader accepts meanwhile,
//! and which replica leads.
//!
//! The *reserve* is the space that should stay free on each disk. Unless a majority of the voters has it, the leader
//! refuses new objects, except if their transaction sets `uses_reserve`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use quilt_proto::{FeatureLevel, Op, ReplicaId, Txn};
use quilt_raft::{
    AdminError, Consistency, Contact, DISK_RESERVE, DISK_RESERVE_BYTES, ProposeError, ReadError, Replica, Room,
    SnapshotFailed, SnapshotHome, SnapshotSink, SnapshotSource, Status,
};
use quilt_state::Position;

use crate::harness::{Cluster, DEADLINE, create, key, noise};

pub(crate) const DISK_BYTES: u64 = 1 << 40;
/// Free space below the reserve, and far below it.
const LOW: u64 = 900 << 20;
const OUT: u64 = 600 << 20;

/// The storage of a replica, with a disk that the test can fill.
pub(crate) struct FillableDisk {
    inner: Arc<dyn SnapshotHome>,
    free_bytes: Arc<AtomicU64>,
}

impl FillableDisk {
    pub(crate) fn new(inner: Arc<dyn SnapshotHome>, free_bytes: Arc<AtomicU64>) -> Self {
        Self { inner, free_bytes }
    }
}

impl SnapshotHome for FillableDisk {
    fn build(&self) -> Result<Arc<dyn SnapshotSource>, SnapshotFailed> {
        self.inner.build()
    }

    fn replace_damaged(&self, position: Position, what: &str) -> Result<(), SnapshotFailed> {
        self.inner.replace_damaged(position, what)
    }

    fn save_conflict(&self, what: &str) -> Result<(), SnapshotFailed> {
        self.inner.save_conflict(what)
    }

    fn read_conflict(&self) -> Result<Option<String>, SnapshotFailed> {
        self.inner.read_conflict()
    }

    fn damage(&self) -> Option<String> {
        self.inner.damage()
    }

    fn mark_state_damaged(&self, what: &str) {
        self.inner.mark_state_damaged(what);
    }

    fn mark_all_damaged(&self, what: &str) {
        self.inner.mark_all_damaged(what);
    }

    fn missing(&self) -> Option<String> {
        self.inner.missing()
    }

    fn space(&self) -> Option<(u64, u64)> {
        Some((self.free_bytes.load(Ordering::Relaxed), DISK_BYTES))
    }

    fn members(&self) -> Option<Bytes> {
        self.inner.members()
    }

    fn raise_level(&self, level: &FeatureLevel) -> Result<(), SnapshotFailed> {
        self.inner.raise_level(level)
    }

    fn save_members(&self, members: &[u8]) {
        self.inner.save_members(members);
    }

    fn newest(&self) -> Option<Arc<dyn SnapshotSource>> {
        self.inner.newest()
    }

    fn receive(&self, manifest: &[u8]) -> Result<Box<dyn SnapshotSink>, SnapshotFailed> {
        self.inner.receive(manifest)
    }
}

/// Creates objects until one is refused for lack of room or, if `are_refused` is false, until one is accepted.
async fn wait_for_refusals(replica: &Replica, are_refused: bool) {
    let begun = std::time::Instant::now();
    for number in 0.. {
        let result = replica.propose(create(&format!("after-{are_refused}-{number}")), DEADLINE).await;
        let is_as_wanted =
            if are_refused { result == Err(ProposeError::Overloaded { limit: DISK_RESERVE }) } else { result.is_ok() };
        if is_as_wanted {
            return;
        }
        assert!(begun.elapsed() < DEADLINE, "{result:?}");
    }
}

/// Starts a cluster, and returns it with its leader and its followers.
async fn start<const FOLLOWERS: usize>() -> (Cluster, u64, [u64; FOLLOWERS]) {
    let cluster = Cluster::start(FOLLOWERS as u64 + 1).await;
    let leader = cluster.leader().await;
    let followers: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    (cluster, leader, followers.try_into().expect("all others follow"))
}

fn room_of(status: &Status, id: u64) -> Option<Room> {
    status.members.iter().find(|member| member.id.0 == id)?.disk_room
}

/// Fills the disk of a follower, and waits until it has stepped aside and the leader knows that.
async fn set_aside(cluster: &Cluster, leader: u64, id: u64, free_bytes: u64) {
    cluster.leave_free(id, free_bytes);
    cluster.until(id, |status| status.contact == Contact::Aside).await;
    cluster.until(leader, |status| status.unready_voters.contains(&ReplicaId(id)) && !status.refuses_writes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_follower_steps_aside_and_returns() {
    let (cluster, leader, [full, other]) = start().await;
    set_aside(&cluster, leader, full, OUT).await;
    assert_eq!(cluster.get(full).refuse_if_aside(), Err(ReadError::Aside));

    let stored = cluster.get(full).status().last_log_index;
    for number in 0..20 {
        cluster.get(other).propose(create(&format!("new-{number}")), DEADLINE).await.expect("a majority has room");
    }
    assert_eq!(cluster.get(full).status().last_log_index, stored);
    assert_eq!(cluster.get(leader).status().failures_tolerated, 0);
    assert_eq!(cluster.get(full).propose(create("here"), DEADLINE).await, Err(ProposeError::NotApplied));
    assert_eq!(cluster.get(full).read(Consistency::Linearizable, DEADLINE).await.err(), Some(ReadError::NoLeader));

    cluster.leave_free(full, DISK_BYTES);
    cluster.until(leader, |status| status.failures_tolerated == 1 && status.alarms.is_empty()).await;
    cluster.get(full).propose(create("here"), DEADLINE).await.expect("it serves again");
    cluster.same_state().await;
    cluster.stop().await;
}

/// The follower is needed once the leader has died, and catches up within its reserve.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_follower_steps_in_so_that_deletions_go_on() {
    let (mut cluster, leader, [full, other]) = start().await;
    set_aside(&cluster, leader, full, OUT).await;
    cluster.get(leader).propose(create("missed"), DEADLINE).await.expect("a majority has room");

    cluster.kill(leader);
    assert_eq!(cluster.leader().await, other);
    let delete = Txn::new(Vec::new(), vec![Op::delete(&key("missed"))]);
    cluster.get(other).propose(delete, DEADLINE).await.expect("deletions are accepted");
    wait_for_refusals(cluster.get(other), true).await;

    cluster.restart(leader).await;
    wait_for_refusals(cluster.get(other), false).await;
    cluster.until(full, |status| status.contact == Contact::Aside).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn five_replicas_do_without_two_full_ones_but_not_three() {
    let (cluster, leader, [first, second, third, _]) = start().await;
    cluster.leave_free(second, OUT);
    set_aside(&cluster, leader, first, OUT).await;
    set_aside(&cluster, leader, second, OUT).await;
    cluster.get(third).propose(create("new"), DEADLINE).await.expect("a majority has room");

    cluster.leave_free(third, OUT);
    cluster.until(leader, |status| status.refuses_writes && status.unready_voters.is_empty()).await;
    wait_for_refusals(cluster.get(leader), true).await;
    let urgent = Txn { uses_reserve: true, ..create("roster") };
    cluster.get(first).propose(urgent, DEADLINE).await.expect("changes of the members use the reserve");
    cluster.same_state().await;

    cluster.leave_free(first, DISK_BYTES);
    wait_for_refusals(cluster.get(leader), false).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_waits_until_it_fits() {
    let (mut cluster, leader, [full, other]) = start().await;
    // One MiB is left above the floor.
    set_aside(&cluster, leader, full, DISK_RESERVE_BYTES / 16 + (1 << 20)).await;
    let applied = cluster.get(full).status().applied_index;
    for number in 0..8 {
        let txn = Txn::new(vec![], vec![Op::put(&key(&format!("large-{number}")), noise(number, 256 << 10))]);
        cluster.get(leader).propose(txn, DEADLINE).await.expect("a majority has room");
    }
    cluster.get(leader).admin().purge_log(0).await.expect("purged").expect("the log was not empty");

    // Once the last report of the other follower has expired, the full one knows that it is needed. If it is aside
    // after that, it has refused the snapshot.
    cluster.kill(other);
    let is_silent =
        |status: &Status| status.members.iter().any(|it| it.id.0 == other && it.last_heard_ms > Some(3_600));
    cluster.until(full, |status| is_silent(status) && status.contact == Contact::Aside).await;
    assert_eq!(cluster.get(full).status().applied_index, applied);

    cluster.leave_free(full, DISK_BYTES);
    cluster.until(full, |status| status.contact == Contact::Held && status.applied_index > applied).await;
    wait_for_refusals(cluster.get(full), false).await;
    cluster.same_state().await;
    cluster.stop().await;
}

/// A learner whose disk is full steps aside too, and is not promoted to voter.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_with_a_full_disk_gets_no_vote() {
    let (cluster, leader, [full, _]) = start().await;
    let admin = cluster.get(leader).admin();
    set_aside(&cluster, leader, full, 0).await;

    admin.demote(ReplicaId(full)).await.expect("demoted");
    let refused = admin.promote(ReplicaId(full), DEADLINE).await;
    assert!(
        matches!(&refused, Err(AdminError::Refused(why)) if why.contains("less room than the reserve")),
        "{refused:?}"
    );
    cluster.get(leader).propose(create("new"), DEADLINE).await.expect("the voters have room");

    cluster.leave_free(full, DISK_BYTES);
    cluster.until(leader, |status| status.alarms.is_empty()).await;
    admin.promote(ReplicaId(full), DEADLINE).await.expect("promoted");
    cluster.stop().await;
}

/// All replicas raise an alarm for a follower that lacks its reserve, although it serves. A transfer of leadership never
/// chooses that follower, and is refused if it names that follower, unless the caller forces it.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_with_a_full_disk_does_not_lead() {
    let (cluster, leader, [full, other]) = start().await;
    cluster.leave_free(full, LOW);
    let alarm = format!("the disk of replica {full} is nearly full");
    for id in [leader, other] {
        let raised = |alarms: &[String]| alarms.iter().any(|text| text.starts_with(&alarm));
        cluster.until(id, |status| raised(&status.alarms) && status.failures_tolerated == 0).await;
    }
    wait_for_refusals(cluster.get(full), false).await;

    let admin = cluster.get(other).admin();
    let refused = admin.transfer_leadership(Some(ReplicaId(full))).await;
    assert!(matches!(&refused, Err(AdminError::FullDisk { alarm: why }) if why.starts_with(&alarm)), "{refused:?}");
    assert_eq!(admin.transfer_leadership(None).await, Ok(ReplicaId(other)));
    assert_eq!(admin.transfer_leadership(None).await, Ok(ReplicaId(leader)));
    assert_eq!(admin.transfer_leadership_anyway(Some(ReplicaId(full))).await, Ok(ReplicaId(full)));

    cluster.until(other, |status| room_of(status, full) == Some(Room::Low)).await;
    cluster.get(other).propose(create("led"), DEADLINE).await.expect("a majority has room, whoever leads");
    cluster.stop().await;
}
