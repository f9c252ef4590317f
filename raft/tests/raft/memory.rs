//! Tests of a single replica in memory, which runs the same code as a whole control plane, without peers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quilt_proto::{ClusterId, Compare, Key, KeyPrefix, Op, Put, ReplicaId, Revision, Txn};
use quilt_raft::{
    AskError, Consistency, Decision, Leadership, Limit, Options, Parts, ProposeError, ReadError, Replica, WatchError,
};
use quilt_storage::MemoryLog;

use crate::harness::{DEADLINE, key, last_revision};
use crate::throttled_log::{Throttle, ThrottledLog};

fn put(name: &str, value: &str) -> Op {
    Op::put(&key(name), Bytes::copy_from_slice(value.as_bytes()))
}

/// A write is applied once, can be read at every consistency, is rejected when a compare fails, and is watched in
/// order.
#[tokio::test]
async fn writes_reads_and_watches() {
    let replica = Replica::memory(ReplicaId(1)).await;
    let prefix = KeyPrefix::resource("default", "", "configmaps").expect("valid prefix");
    let mut watch = replica.watch(prefix.clone(), Revision::ZERO);

    let create = Txn::new(vec![Compare::absent(&key("a"))], vec![put("a", "1")]);
    let first = last_revision(replica.propose(create.clone(), DEADLINE).await.expect("applied"));
    let again = replica.propose(create, DEADLINE).await.expect("decided");
    assert_eq!(again, Decision::Rejected { compare: 0, mod_revision: first });

    for consistency in [Consistency::Linearizable, Consistency::Stale, Consistency::AtLeast(first)] {
        let view = replica.read(consistency, DEADLINE).await.expect("readable");
        let record = view.get(&key("a")).expect("readable").expect("present");
        assert_eq!(&record.value[..], b"1");
        assert_eq!(record.mod_revision, first.get());
    }

    let two = Txn::new(vec![], vec![put("b", "1"), put("c", "1")]);
    let second = last_revision(replica.propose(two, DEADLINE).await.expect("applied"));
    let other = Key::new("default", "", "secrets", "default", "x").expect("valid");
    let unrelated = Txn::new(vec![], vec![Op::put(&other, "")]);
    let third = last_revision(replica.propose(unrelated, DEADLINE).await.expect("applied"));

    let mut names = Vec::new();
    while names.len() < 3 {
        let batch = watch.next().await.expect("open");
        names.extend(batch.events.iter().map(|event| event.key.parts().name.to_owned()));
        assert!(batch.events.iter().all(|event| event.txn_end <= batch.upto));
    }
    assert_eq!(names, ["a", "b", "c"]);
    assert_eq!(watch.position(), third, "a change to another resource advances the position without an event");

    let view = replica.read(Consistency::Linearizable, DEADLINE).await.expect("readable");
    let page = view.scan(&prefix, None, Limit { records: 10, bytes: 1 << 20 }).expect("readable");
    assert_eq!(page.records.len(), 3);
    assert!(!page.more);
    let before = view.at(first).expect("kept").scan(&prefix, None, Limit { records: 10, bytes: 1 << 20 });
    assert_eq!(before.expect("readable").records.len(), 1);

    assert_eq!(view.at(Revision::new(1_000)).err(), Some(ReadError::Ahead { current: third }));
    let ahead = replica.read(Consistency::AtLeast(Revision::new(1_000)), Duration::from_millis(20)).await;
    assert_eq!(ahead.err(), Some(ReadError::Ahead { current: third }));

    // A watch from the middle of a transaction delivers the rest of it.
    let mut middle = replica.watch(prefix, Revision::new(second.get() - 1));
    let rest = middle.next().await.expect("open");
    assert_eq!(rest.events.len(), 1);
    assert_eq!(rest.events[0].revision, second);

    replica.shutdown().await;
    assert_eq!(middle.next().await.err(), Some(WatchError::Stopped));
}

#[tokio::test]
async fn a_stopped_replica_serves_no_read() {
    let replica = Replica::memory(ReplicaId(1)).await;
    let revision = replica.read(Consistency::Linearizable, DEADLINE).await.expect("readable").revision();
    replica.shutdown().await;

    for consistency in [Consistency::Stale, Consistency::AtLeast(revision), Consistency::Linearizable] {
        assert_eq!(replica.read(consistency, DEADLINE).await.err(), Some(ReadError::Stopped), "{consistency:?}");
    }
}

/// With many concurrent writers, every write gets its own revision, and concurrent creates of one key have one winner.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writers_have_one_winner_each() {
    let replica = Replica::memory(ReplicaId(1)).await;
    let mut tasks = tokio::task::JoinSet::new();
    for writer in 0..200 {
        let replica = replica.clone();
        tasks.spawn(async move {
            let name = format!("k{}", writer % 50);
            let txn = Txn::new(vec![Compare::absent(&key(&name))], vec![put(&name, "x")]);
            replica.propose(txn, DEADLINE).await.expect("decided")
        });
    }

    let mut revisions = std::collections::BTreeSet::new();
    while let Some(decision) = tasks.join_next().await {
        if let Decision::Applied { last, .. } = decision.expect("no panic") {
            assert!(revisions.insert(last), "revision {last} given twice");
        }
    }
    assert_eq!(revisions.len(), 50);
}

/// A write that is *fenced* to the current leadership, which means valid only in this leader's term, is applied; one
/// fenced to another is refused.
#[tokio::test]
async fn local_proposals_are_fenced() {
    let replica = Replica::memory(ReplicaId(1)).await;
    let leader = replica.leadership().borrow().held().expect("the only replica leads");
    let txn = Txn::new(vec![], vec![put("a", "1")]);
    replica.propose_local(leader, txn.clone()).await.expect("applied");

    let stale = quilt_raft::LeaderId { term: leader.term + 1, ..leader };
    assert_eq!(replica.propose_local(stale, txn).await.err(), Some(ProposeError::NotLeader));
}

/// A *service* is a named request handler that answers on the leader. A handler that fails and an unknown name give
/// different errors. The status shows the replica as a ready leader.
#[tokio::test]
async fn services_and_status() {
    let replica = Replica::memory(ReplicaId(7)).await;
    replica.serve("echo", Arc::new(|body| Box::pin(async move { Ok(body) })));
    replica.serve("broken", Arc::new(|_| Box::pin(async { Err("no".to_owned()) })));

    let body = Bytes::from_static(b"hello");
    assert_eq!(replica.ask_leader("echo", body.clone(), DEADLINE).await, Ok(body.clone()));
    assert_eq!(replica.ask_leader("broken", body.clone(), DEADLINE).await, Err(AskError::Failed("no".into())));
    assert_eq!(replica.ask_leader("none", body, DEADLINE).await, Err(AskError::Unknown("none".into())));

    let status = replica.status();
    assert_eq!(status.id, ReplicaId(7));
    assert_eq!(status.leader, Some(ReplicaId(7)));
    assert!(status.ready);
    assert!(matches!(status.leadership, Leadership::Leader(_)));
    assert_eq!(status.failures_tolerated, 0);
}

/// A control plane stores many Kubernetes clusters. Dropping (deleting) one of them ends the watches and reads of its
/// keys, and no others.
#[tokio::test]
async fn dropping_a_cluster_takes_effect_at_once() {
    let replica = Replica::memory(ReplicaId(1)).await;
    let doomed = Key::new("doomed", "", "pods", "a", "b").expect("valid");
    let txn = Txn::new(vec![], vec![Op::put(&doomed, "")]);
    let at = last_revision(replica.propose(txn, DEADLINE).await.expect("applied"));
    let mut dropped = replica.watch(KeyPrefix::cluster("doomed").expect("valid"), at);
    let mut kept = replica.watch(KeyPrefix::cluster("default").expect("valid"), at);

    replica.admin().drop_cluster(ClusterId("doomed".into())).await.expect("dropped");
    assert_eq!(dropped.next().await.err(), Some(WatchError::Dropped));
    let view = replica.read(Consistency::Linearizable, DEADLINE).await.expect("readable");
    assert_eq!(view.get(&doomed).err(), Some(ReadError::Dropped));

    replica.propose(Txn::new(vec![], vec![put("a", "1")]), DEADLINE).await.expect("applied");
    assert_eq!(kept.next().await.expect("open").events.len(), 1);
}

/// Status and views report the compaction floors (the oldest readable revisions), overall and per Kubernetes cluster. A
/// read at the floor works, and one before it fails.
#[tokio::test]
async fn the_compaction_floor_is_reported() {
    let replica = Replica::memory(ReplicaId(1)).await;
    assert_eq!(replica.status().history, quilt_raft::History::default());

    let mut revisions = Vec::new();
    for value in ["1", "2", "3"] {
        let txn = Txn::new(vec![], vec![put("a", value)]);
        revisions.push(last_revision(replica.propose(txn, DEADLINE).await.expect("applied")));
    }

    replica.admin().compact(&ClusterId("default".into()), revisions[1]).await.expect("compacted");
    let history = replica.status().history;
    let view = replica.read(Consistency::Linearizable, DEADLINE).await.expect("readable");
    assert_eq!(history.floor, revisions[1].get());
    assert_eq!(view.floor("default"), revisions[1]);
    let floors: Vec<_> = history.floors.iter().map(|floor| (floor.cluster.as_str(), floor.revision)).collect();
    assert_eq!(floors, [("default", revisions[1].get())]);
    assert_eq!(history.floors_left_out, 0);

    let at = |revision| view.at(revision).expect("reached").get(&key("a"));
    assert_eq!(&at(Revision::new(history.floor)).expect("kept").expect("present").value[..], b"2");
    assert_eq!(at(revisions[0]).err(), Some(ReadError::Compacted { floor: revisions[1] }));
}

/// A lost state is rebuilt from the log with the same revisions, and a watch resumed at an old revision delivers
/// exactly the rest, without repeating what was replayed.
#[tokio::test]
async fn a_restart_replays_the_log() {
    let log = Arc::new(MemoryLog::new());
    let parts = || Parts { log: log.clone(), ..Parts::memory() };
    let replica = Replica::open(Options::new(ReplicaId(1), "test"), parts(), None).await.expect("opens");
    let members = std::collections::BTreeMap::from([(ReplicaId(1), String::new())]);
    replica.admin().initialize(members).await.expect("initialized");

    let mut revisions = Vec::new();
    for name in ["a", "b", "c"] {
        revisions.push(last_revision(
            replica.propose(Txn::new(vec![], vec![put(name, "1")]), DEADLINE).await.expect("applied"),
        ));
    }
    let hash = replica.read(Consistency::Linearizable, DEADLINE).await.map(|_| replica.status().state_hash);
    replica.shutdown().await;

    let replica = Replica::open(Options::new(ReplicaId(1), "test"), parts(), None).await.expect("opens");
    let prefix = KeyPrefix::resource("default", "", "configmaps").expect("valid");
    let mut watch = replica.watch(prefix, revisions[1]);
    let batch = watch.next().await.expect("open");
    assert_eq!(batch.events.iter().map(|event| event.revision).collect::<Vec<_>>(), [revisions[2]]);

    let next = last_revision(replica.propose(Txn::new(vec![], vec![put("d", "1")]), DEADLINE).await.expect("applied"));
    assert!(next > revisions[2]);
    let batch = watch.next().await.expect("open");
    assert_eq!(batch.events.iter().map(|event| event.revision).collect::<Vec<_>>(), [next]);
    assert!(hash.is_ok());
    replica.shutdown().await;
}

/// Tests the case of openraft issue #1960: the entry that initializes a control plane is reported durable only after
/// the leader's first entry.
///
/// The late report is about an older entry and must not replace the newer one; otherwise a single replica would never
/// commit anything.
#[tokio::test]
async fn an_initial_entry_reported_late_is_committed() {
    let throttle = Arc::new(Throttle::default());
    let log = Arc::new(ThrottledLog::new(Arc::new(MemoryLog::new()), Arc::clone(&throttle)));
    let parts = Parts { log, ..Parts::memory() };
    let replica = Replica::open(Options::new(ReplicaId(1), "test"), parts, None).await.expect("opens");

    throttle.swap_next_two();
    let members = std::collections::BTreeMap::from([(ReplicaId(1), String::new())]);
    replica.admin().initialize(members).await.expect("initialized");

    let mut ready = replica.ready();
    let ready = tokio::time::timeout(DEADLINE, ready.wait_for(|ready| *ready)).await;
    assert!(matches!(ready, Ok(Ok(_))), "it becomes ready in time: {:#?}", replica.status());
    drop(ready);
    assert!(throttle.has_swapped(), "two appends were reported in reverse order");
    last_revision(replica.propose(Txn::new(vec![], vec![put("a", "1")]), DEADLINE).await.expect("applied"));
    replica.shutdown().await;
}

/// A key is deleted when its time to live has passed, and its watchers receive the deletion.
#[tokio::test]
async fn an_expired_key_is_deleted() {
    let replica = Replica::memory(ReplicaId(1)).await;
    let op = Op::from(Put { key: key("short").bytes().clone(), ttl_ms: 50, ..Put::default() });
    let created = last_revision(replica.propose(Txn::new(vec![], vec![op]), DEADLINE).await.expect("applied"));

    let mut watch = replica.watch(KeyPrefix::exact(&key("short")), created);
    let batch = watch.next().await.expect("open");
    assert_eq!(batch.events[0].kind, quilt_proto::EventKind::Delete);
    let view = replica.read(Consistency::Linearizable, DEADLINE).await.expect("readable");
    assert_eq!(view.get(&key("short")).expect("readable"), None);
}
