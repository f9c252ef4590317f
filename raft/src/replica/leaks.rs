//! Tests that requests leave nothing in memory, whatever happens to their callers and to the leaders.
//!
//! Each process of a replica numbers its writes within a *session*. The state keeps the outcome of each write until a
//! later write of the session acknowledges that outcome.
//!
//! A *row* is one key with its value in the database that stores the state.

use std::net::TcpListener;

use quilt_proto::state::{Outcomes, Session};
use quilt_proto::{Compare, Key, Op};
use quilt_state::{Family, Step, row};

use super::*;
use crate::base::settings::Timing;
use crate::transport::authority::Authority;

pub(super) const DEADLINE: Duration = Duration::from_secs(30);

/// The most outcomes that the state may keep for an idle session. The state stores several outcomes in each row, and
/// only the last such row of an idle session is left.
const IDLE_OUTCOMES_MAX: usize = 128;

/// Starts three replicas with data in memory that talk over real connections.
pub(super) async fn trio() -> Vec<Replica> {
    let authority = Authority::new();
    let mut replicas = Vec::new();
    let mut members = BTreeMap::new();
    for id in (1..=3).map(ReplicaId) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        members.insert(id, listener.local_addr().expect("bound").to_string());
        let options = Options { timing: Timing::relaxed(), ..Options::new(id, "leaks") };
        let transport = TransportOptions { listener, identity: authority.identity(id) };
        replicas.push(Replica::open(options, Parts::memory(), Some(transport)).await.expect("opens"));
    }

    replicas[0].admin().initialize(members).await.expect("initialized");
    for replica in &replicas {
        replica.ready().wait_for(|ready| *ready).await.expect("becomes ready");
    }
    replicas
}

pub(super) async fn leader(replicas: &[Replica]) -> usize {
    let found = async {
        loop {
            if let Some(at) = replicas.iter().position(|replica| replica.leadership().borrow().held().is_some()) {
                return at;
            }
            TypeConfig::sleep(Duration::from_millis(10)).await;
        }
    };
    TypeConfig::timeout(DEADLINE, found).await.expect("a leader in time")
}

pub(super) fn create(name: &str) -> Txn {
    let key = Key::new("default", "", "configmaps", "default", name).expect("valid");
    Txn::new(vec![Compare::absent(&key)], vec![Op::put(&key, "{}")])
}

/// Starts writes, every other one by a caller that gives up before the answer.
async fn traffic(replica: &Replica, round: &str, count: usize) {
    let mut kept = tokio::task::JoinSet::new();
    for n in 0..count {
        let replica = replica.clone();
        let txn = create(&format!("{round}-{n}"));
        let writing = async move { replica.propose(txn, Duration::from_secs(5)).await };
        if n % 2 == 0 {
            kept.spawn(writing);
        } else {
            let timeout = Duration::from_micros(u64::try_from(n % 17).expect("small") * 300);
            kept.spawn(
                async move { TypeConfig::timeout(timeout, writing).await.unwrap_or(Err(ProposeError::Unknown)) },
            );
        }
    }

    while kept.join_next().await.is_some() {}
}

/// Number of outcomes that the state keeps for each session.
fn remembered(replica: &Replica) -> BTreeMap<u64, usize> {
    let mut found = BTreeMap::new();
    let read = replica.inner.store.scan(Family::Sessions, &[], &[0xff; 17], &mut |key, value| {
        match row::split_session(key).expect("a session's row") {
            (session, None) => {
                let _known: Session = Message::decode(value).expect("decodes");
                found.entry(session).or_insert(0);
            }
            (session, Some(_)) => {
                let outcomes: Outcomes = Message::decode(value).expect("decodes");
                *found.entry(session).or_insert(0) += outcomes.outcomes.len();
            }
        }
        Step::Next
    });

    read.expect("readable");
    found
}

/// Names and sizes of the queues of one replica that are not empty.
fn kept(replica: &Replica) -> Vec<(&'static str, usize)> {
    let inner = &replica.inner;
    let all = [
        ("open requests", inner.requests.open()),
        ("outcomes awaited for forwarded batches", inner.waiters.waiting()),
        ("commands queued", inner.proposer.waiting()),
        ("requests known to the proposer", inner.proposer.known()),
    ];
    all.into_iter().filter(|(_, count)| *count != 0).collect()
}

/// After shutdown, a replica releases its log and its store when the last `Replica` handle is dropped, although a
/// registered service holds a clone of that handle. A restart after damage, in the same process, needs the data
/// directory to itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_replica_releases_its_data() {
    let parts = Parts::memory();
    let log = Arc::downgrade(&parts.log);
    let store = Arc::downgrade(&parts.store);
    let options = Options::new(ReplicaId(1), "leaks");
    let replica = Replica::open(options, parts, None).await.expect("opens");
    replica.admin().initialize(BTreeMap::from([(ReplicaId(1), String::new())])).await.expect("initialized");
    replica.ready().wait_for(|ready| *ready).await.expect("becomes ready");

    let held = replica.clone();
    replica.serve(
        "held",
        Arc::new(move |body| {
            let held = held.clone();
            Box::pin(async move { held.ask_leader("none", body, DEADLINE).await.map_err(|error| error.to_string()) })
        }),
    );

    replica.shutdown().await;
    drop(replica);

    assert_eq!(log.strong_count(), 0, "handles of the log");
    assert_eq!(store.strong_count(), 0, "handles of the store");
}

/// Thousands of writes go through every replica, most of them forwarded, half of them by callers that give up, during a
/// leadership transfer and the loss of a leader. Afterwards all queues are empty, and the state keeps a bounded number
/// of outcomes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_writes_leave_nothing_in_memory() {
    let mut replicas = trio().await;
    for replica in &replicas {
        traffic(replica, &format!("calm-{}", replica.id()), 700).await;
    }

    let first = leader(&replicas).await;
    let busy = replicas.clone();
    let writing = TypeConfig::spawn(async move {
        futures::future::join_all(busy.iter().map(|replica| async move {
            traffic(replica, &format!("transfer-{}", replica.id()), 700).await;
        }))
        .await
    });

    let to = replicas[(first + 1) % 3].id();
    // This may be refused because leadership has moved already, which is just as good.
    let _ = replicas[first].admin().transfer_leadership(Some(to)).await;
    writing.await.expect("no panic");

    let lost = replicas.remove(leader(&replicas).await);
    let busy = replicas.clone();
    let writing = TypeConfig::spawn(async move {
        futures::future::join_all(busy.iter().map(|replica| async move {
            traffic(replica, &format!("death-{}", replica.id()), 700).await;
        }))
        .await
    });
    // The leader stops while it has writes in flight.
    while lost.inner.proposer.known() == 0 && !writing.is_finished() {
        TypeConfig::sleep(Duration::from_millis(1)).await;
    }
    lost.shutdown().await;
    assert_eq!(lost.inner.requests.open(), 0, "a stopped replica has answered all requests");
    drop(lost);
    writing.await.expect("no panic");

    // Wait for the queues to empty: a request whose caller has given up stays open until its outcome is known.
    let empty = async {
        while replicas.iter().any(|replica| !kept(replica).is_empty()) {
            TypeConfig::sleep(Duration::from_millis(50)).await;
        }
    };
    if TypeConfig::timeout(DEADLINE, empty).await.is_err() {
        panic!("not empty: {:?}", replicas.iter().map(kept).collect::<Vec<_>>());
    }

    // The next write of each session acknowledges all outcomes before it.
    for round in 0..3 {
        for replica in &replicas {
            traffic(replica, &format!("after-{round}-{}", replica.id()), 1).await;
        }
    }

    for replica in &replicas {
        let session = replica.inner.requests.session().borrow().expect("registered");
        let remembered = remembered(replica);
        assert_eq!(remembered.len(), 3, "one session for each replica, including the lost one");
        let own = remembered[&session];
        assert!(own <= IDLE_OUTCOMES_MAX, "{own} outcomes are remembered");
    }

    for replica in &replicas {
        replica.shutdown().await;
    }
}
