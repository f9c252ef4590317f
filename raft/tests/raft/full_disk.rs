//! Tests of a replica whose disk is nearly full while the other replicas have room: the alarms, and which replica leads
//! then.
//!
//! The *reserve* is the space that should stay free on each disk. While any voter has less, the leader refuses new
//! objects, unless their transaction sets `uses_reserve`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use quilt_proto::{FeatureLevel, Op, ReplicaId, Txn};
use quilt_raft::{
    AdminError, DISK_RESERVE, ProposeError, Replica, Room, SnapshotFailed, SnapshotHome, SnapshotSink, SnapshotSource,
};
use quilt_state::Position;

use crate::harness::{Cluster, DEADLINE, create, key};

/// The storage of a replica, with a disk that the test can fill.
pub(crate) struct FillableDisk {
    inner: Arc<dyn SnapshotHome>,
    full: Arc<AtomicBool>,
}

impl FillableDisk {
    pub(crate) fn new(inner: Arc<dyn SnapshotHome>, full: Arc<AtomicBool>) -> Self {
        Self { inner, full }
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
        let total = 1 << 40;
        Some((if self.full.load(Ordering::Relaxed) { 0 } else { total }, total))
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

/// A learner whose disk is full is not promoted to voter, so the others go on creating objects.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_with_a_full_disk_gets_no_vote() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let full = cluster.ids().into_iter().find(|id| *id != leader).expect("a follower");
    let admin = cluster.get(leader).admin();

    cluster.fill_disk(full, true);
    cluster.until(leader, |status| status.refuses_writes).await;
    let urgent = Txn { uses_reserve: true, ..create("roster") };
    cluster.get(full).propose(urgent, DEADLINE).await.expect("changes of the members use the reserve");

    admin.demote(ReplicaId(full)).await.expect("demoted");
    let refused = admin.promote(ReplicaId(full), DEADLINE).await;
    assert!(
        matches!(&refused, Err(AdminError::Refused(why)) if why.contains("less room than the reserve")),
        "{refused:?}"
    );
    wait_for_refusals(cluster.get(full), false).await;

    cluster.fill_disk(full, false);
    cluster.until(leader, |status| status.alarms.is_empty()).await;
    admin.promote(ReplicaId(full), DEADLINE).await.expect("promoted");
    cluster.stop().await;
}

/// All replicas raise an alarm for a follower whose disk is full. A transfer of leadership never chooses that follower,
/// and is refused if it names that follower, unless the caller forces it.
///
/// When the leader dies, the follower with room takes over, and refuses new objects until the full disk has room again.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_with_a_full_disk_does_not_lead() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let [full, other] = cluster.ids().into_iter().filter(|id| *id != leader).collect::<Vec<_>>()[..] else {
        panic!("two followers")
    };
    cluster.get(leader).propose(create("before"), DEADLINE).await.expect("written");

    cluster.fill_disk(full, true);
    let alarm = format!("the disk of replica {full} is full");
    for id in [leader, other] {
        let raised = |alarms: &[String]| alarms.iter().any(|text| text.starts_with(&alarm));
        cluster.until(id, |status| raised(&status.alarms)).await;
    }

    let admin = cluster.get(other).admin();
    let refused = admin.transfer_leadership(Some(ReplicaId(full))).await;
    assert!(matches!(&refused, Err(AdminError::FullDisk { alarm: why }) if why.starts_with(&alarm)), "{refused:?}");
    assert_eq!(admin.transfer_leadership(None).await, Ok(ReplicaId(other)));
    assert_eq!(admin.transfer_leadership(None).await, Ok(ReplicaId(leader)));
    assert_eq!(admin.transfer_leadership_anyway(Some(ReplicaId(full))).await, Ok(ReplicaId(full)));
    assert_eq!(admin.transfer_leadership(Some(ReplicaId(leader))).await, Ok(ReplicaId(leader)));

    let delete = Txn::new(Vec::new(), vec![Op::delete(&key("before"))]);
    cluster.get(leader).propose(delete, DEADLINE).await.expect("deletions are accepted");
    cluster.same_state().await;
    cluster
        .until(full, |status| status.members.iter().any(|it| it.id.0 == other && it.disk_room == Some(Room::Enough)))
        .await;
    cluster.kill(leader);
    assert_eq!(cluster.leader().await, other);
    wait_for_refusals(cluster.get(full), true).await;

    cluster.fill_disk(full, false);
    cluster.until(other, |status| !status.alarms.iter().any(|text| text.contains("disk"))).await;
    wait_for_refusals(cluster.get(full), false).await;
    cluster.stop().await;
}
