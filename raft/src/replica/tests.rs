//! Tests that need a replica's internals: repeated and expired requests, deleted clusters, alarms, a full disk, and log
//! retention.
//!
//! *Cluster time* is the clock that leaders stamp on log entries.

use quilt_proto::{Key, Op, RequestId, outcome};

use super::*;
use crate::disk::snapshot::{SnapshotFailed, SnapshotSink, SnapshotSource};
use crate::disk::space::Room;

/// A request that reaches the log twice takes effect once and has the same outcome both times. Once the client has
/// acknowledged the outcome, a late copy has no effect at all.
#[tokio::test]
async fn a_request_logged_twice_takes_effect_once() {
    let replica = Replica::memory(ReplicaId(1)).await;
    let inner = &replica.inner;
    let session = inner.requests.session().borrow().expect("registered");
    let key = Key::new("default", "", "configmaps", "default", "a").expect("valid");
    let put = Op::put(&key, "");
    let id = RequestId { session, sequence: 900 };
    let txn = Txn { request_id: Some(id), ..Txn::new(vec![], vec![put]) };
    let log = async |answered_below| {
        loop {
            let mut waiting = inner.waiters.expect(std::iter::once(id));
            // A submitted request may be dropped silently, as by a leader that has lost its lease: the client resends
            // it.
            if inner.proposer.submit(session, answered_below, [(txn.clone(), None)]).is_ok()
                && let Ok(Some((_, outcome))) = TypeConfig::timeout(Duration::from_secs(2), waiting.next()).await
            {
                return outcome;
            }
        }
    };

    let first = log(0).await;
    assert!(matches!(first.result, Some(outcome::Result::Applied(_))));

    let revision = inner.applied.mark().revision;
    assert_eq!(log(0).await, first);
    assert!(matches!(log(901).await.result, Some(outcome::Result::Invalid(_))));
    assert_eq!(inner.applied.mark().revision, revision);
}

/// A request that expires before it can be applied is reported as not applied. The proof is a log entry whose cluster
/// time is past the request's expiry.
#[tokio::test]
async fn an_expired_request_is_never_applied() {
    let replica = Replica::memory(ReplicaId(1)).await;
    let inner = &replica.inner;
    let session = inner.requests.session().borrow().expect("registered");
    let revision = inner.applied.mark().revision;
    let key = Key::new("default", "", "configmaps", "default", "a").expect("valid");
    let txn = Txn::new(vec![], vec![Op::delete(&key)]);

    let past = inner.clock.now_ms() - 1;
    let answer = inner
        .requests
        .begin(session, AdmittedTxn { txn, ..AdmittedTxn::default() }, past, leaks::DEADLINE, None, None)
        .expect("accepted");
    let answer = answer.await.expect("answered");

    let proven = match &answer {
        RequestResult::Outcome(outcome) => matches!(outcome.result, Some(outcome::Result::Expired(_))),
        other => *other == RequestResult::NotApplied,
    };
    assert!(proven, "{answer:?}");
    assert_eq!(inner.applied.mark().revision, revision);
}

#[tokio::test]
async fn a_lost_log_counts_as_repaired_when_a_further_entry_is_acknowledged() {
    let replicas = leaks::trio().await;
    let peer = replicas[0].inner.peers.all().pop().expect("a peer");
    // Use a term that no real report of the peer reaches, so that such reports do not affect the test.
    let term = u64::MAX;
    peer.note_acknowledged(term, 20);
    peer.note_lost_log();

    peer.note_acknowledged(term, 19);
    assert!(peer.has_lost_log());
    peer.note_acknowledged(term, 21);
    assert!(!peer.has_lost_log());

    futures::future::join_all(replicas.iter().map(Replica::shutdown)).await;
}

/// Writes a record into a cluster of its own, and returns its key.
async fn write_into_cluster(replica: &Replica, cluster: &str) -> Key {
    let key = Key::new(cluster, "", "things", "", "a").expect("valid");
    replica.propose(Txn::new(vec![], vec![Op::put(&key, "{}")]), Duration::from_secs(60)).await.expect("written");
    key
}

#[tokio::test]
async fn an_earlier_view_does_not_take_a_forgotten_cluster_for_an_empty_one() {
    use quilt_proto::command::Kind;
    use quilt_proto::state::{DropCluster, ForgetClusters, Sweep};

    let replica = Replica::memory(ReplicaId(1)).await;
    let key = write_into_cluster(&replica, "gone").await;
    let view = replica.own_view();
    assert!(view.get_cached(&key).expect("readable").is_some());
    assert!(view.cached_revision_of(&key).expect("readable").is_some());

    // The real deletion of a cluster also removes its entry in the directory of clusters, which is stored under the
    // empty cluster name.
    write_into_cluster(&replica, "").await;
    for kind in [
        Kind::DropCluster(DropCluster { cluster: "gone".into() }),
        Kind::Sweep(Sweep { limit: 100 }),
        Kind::ForgetClusters(ForgetClusters { clusters: vec!["gone".into()] }),
    ] {
        replica.inner.proposer.command(kind).expect("queued").await.expect("applied");
    }

    assert!(replica.inner.applied.horizon().dropped.is_empty());
    assert_eq!(view.get_cached(&key), Err(ReadError::Dropped));
    assert_eq!(view.cached_revision_of(&key), Err(ReadError::Dropped));
}

#[tokio::test]
async fn housekeeping_gives_up_the_history_of_a_dropped_cluster() {
    use crate::leader::housekeeping::{ExpiredKeys, Housekeeping};
    use crate::state::history::Floors;

    let replica = Replica::memory(ReplicaId(1)).await;
    write_into_cluster(&replica, "gone").await;
    replica.admin().drop_cluster(quilt_proto::ClusterId("gone".into())).await.expect("dropped");

    let housekeeping = Housekeeping {
        applied: Arc::clone(&replica.inner.applied),
        clock: Arc::clone(&replica.inner.clock),
        proposer: Arc::clone(&replica.inner.proposer),
        leadership: replica.leadership(),
        space: replica.inner.disk.space.clone(),
        window: Duration::ZERO,
        budget_bytes: 0,
        written: Arc::default(),
    };
    let leader = replica.leadership().borrow().held().expect("it leads");
    let floors = Floors { all: None, by_cluster: [("gone".into(), replica.own_view().revision())].into() };
    let mut expired = ExpiredKeys::default();
    let mut swept = quilt_state::SweepCursors::default();

    let round = housekeeping.round(leader, floors, &mut expired, &mut swept);
    TypeConfig::timeout(Duration::from_secs(60), round).await.expect("the round ends").expect("readable");
}

/// A single replica whose wall clock is more than ten seconds behind cluster time raises an alarm while that lasts,
/// with its id and the difference.
#[tokio::test]
async fn a_wrong_clock_raises_an_alarm() {
    let replica = Replica::memory(ReplicaId(4)).await;
    assert_eq!(replica.status().alarms, Vec::<String>::new());

    replica.inner.clock.applied(replica.wall_ms() + 64_000);
    for _ in 0..2 {
        let alarms = replica.status().alarms;
        assert_eq!(alarms.len(), 1, "{alarms:?}");
        assert!(alarms[0].starts_with("the clock of replica 4 is 6"), "{alarms:?}");
        assert!(alarms[0].contains("behind cluster time"), "{alarms:?}");
    }
}

/// A disk whose free space the test sets.
struct Disk {
    inner: Arc<dyn SnapshotHome>,
    free: std::sync::atomic::AtomicU64,
}

impl SnapshotHome for Disk {
    fn build(&self) -> Result<Arc<dyn SnapshotSource>, SnapshotFailed> {
        self.inner.build()
    }

    fn newest(&self) -> Option<Arc<dyn SnapshotSource>> {
        self.inner.newest()
    }

    fn receive(&self, manifest: &[u8]) -> Result<Box<dyn SnapshotSink>, SnapshotFailed> {
        self.inner.receive(manifest)
    }

    fn space(&self) -> Option<(u64, u64)> {
        Some((self.free.load(std::sync::atomic::Ordering::Relaxed), 1 << 40))
    }
}

/// On a full disk new objects are refused with the name of the limit. Existing ones can be read, changed while there is
/// some room, and always deleted. When there is room again, writes resume by themselves.
#[tokio::test]
async fn a_full_disk_refuses_growth_only() {
    let parts = Parts::memory();
    let disk = Arc::new(Disk { inner: Arc::clone(&parts.snapshots), free: (1 << 40).into() });
    let parts = Parts { snapshots: disk.clone(), ..parts };
    let options = Options { disk_reserve_bytes: 10_000, ..Options::new(ReplicaId(1), "memory") };
    let replica = Replica::open(options, parts, None).await.expect("opens");
    replica.admin().initialize(BTreeMap::from([(ReplicaId(1), String::new())])).await.expect("initialized");
    replica.ready().wait_for(|ready| *ready).await.expect("becomes ready");

    let deadline = Duration::from_secs(10);
    let key = |name: &str| Key::new("default", "", "configmaps", "default", name).expect("valid");
    let create = |name: &str| Txn::new(vec![quilt_proto::Compare::absent(&key(name))], vec![Op::put(&key(name), "v")]);
    let update = || Txn::new(vec![quilt_proto::Compare::exists(&key("a"))], vec![Op::put(&key("a"), "w")]);
    let delete = |name: &str| Txn::new(vec![], vec![Op::delete(&key(name))]);
    let until = async |free: u64, room: Room, alarms: usize| {
        disk.free.store(free, std::sync::atomic::Ordering::Relaxed);
        while replica.inner.disk.space.room() != room || replica.status().alarms.len() != alarms {
            TypeConfig::sleep(Duration::from_millis(20)).await;
        }
    };
    let refused = Err(ProposeError::Overloaded { limit: crate::DISK_RESERVE });

    for name in ["a", "b", "c"] {
        replica.propose(create(name), deadline).await.expect("there is room");
    }

    until(9_000, Room::Low, 1).await;
    assert_eq!(replica.propose(create("d"), deadline).await, refused);
    replica.propose(update(), deadline).await.expect("updates still work");
    replica.propose(delete("b"), deadline).await.expect("deletions still work");

    until(10, Room::Out, 1).await;
    assert_eq!(replica.propose(create("d"), deadline).await, refused);
    assert_eq!(replica.propose(update(), deadline).await, refused);
    replica.propose(delete("c"), deadline).await.expect("deletions still work");
    let view = replica.read(Consistency::Linearizable, deadline).await.expect("reads still work");
    assert!(view.get(&key("a")).expect("readable").is_some());
    assert!(view.get(&key("c")).expect("readable").is_none());

    until(1 << 30, Room::Enough, 0).await;
    replica.propose(create("d"), deadline).await.expect("there is room again");
}

/// While a snapshot is sent to a peer, the log after it is kept, however much is written meanwhile, up to a bound.
/// Afterwards it is purged as usual.
#[tokio::test]
async fn an_outgoing_snapshot_keeps_the_log_after_it() {
    let options = Options { log_keep_bytes: 20_000, ..Options::new(ReplicaId(1), "memory") };
    let replica = Replica::open(options, Parts::memory(), None).await.expect("opens");
    replica.admin().initialize(BTreeMap::from([(ReplicaId(1), String::new())])).await.expect("initialized");
    replica.ready().wait_for(|ready| *ready).await.expect("becomes ready");

    let retention = replica.inner.retention.clone();
    let write = async |name: &str, count: usize| {
        for _ in 0..count {
            let key = Key::new("default", "", "configmaps", "default", name).expect("valid");
            let txn = Txn::new(vec![], vec![Op::put(&key, vec![b'x'; 4_000])]);
            replica.propose(txn, Duration::from_secs(10)).await.expect("applied");
        }
    };
    // `enforce` only starts the purge, so wait until it has finished.
    let purged = async || {
        let retention = retention.clone();
        let upto =
            replica.on_runtime(async move { retention.enforce().await }).await.expect("no panic").expect("checked");
        while replica.status().purged_index < upto {
            TypeConfig::sleep(Duration::from_millis(5)).await;
        }
        replica.status().purged_index
    };

    write("before", 3).await;
    let covered = replica.status().applied_index;
    let outgoing = Arc::clone(&retention.outgoing);
    let sending = outgoing.begin(2, covered);
    write("during", 20).await;
    assert_eq!(purged().await, Some(covered), "entries after the snapshot are kept");

    write("far too much", 40).await;
    let beyond = purged().await;
    assert!(beyond > Some(covered + 20), "only a bounded amount is kept for it: {beyond:?}");

    drop(sending);
    let again = outgoing.begin(2, beyond.expect("something"));
    write("again", 20).await;
    assert_eq!(purged().await, beyond);
    drop(again);
    assert_eq!(purged().await, beyond, "its receiver has not read the log yet");
    replica.shutdown().await;
}
