//! Tests the guarantees of every watch against what the writers know they wrote: Ordered, Unique, Atomic, Reliable,
//! Resumable, Bookmarkable, Filter, PrevKV, IsCreate, ListThenWatch and SameEverywhere, named as in the watch
//! validators of Jepsen and etcd. Three replicas run; leadership moves and one replica restarts meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::Either;
use quilt_proto::{Event, EventKind, Key, KeyPrefix, Op, ReplicaId, Revision, Txn};
use quilt_raft::{Consistency, Decision, Replica};
use tokio::sync::watch;

use crate::harness::{Cluster, DEADLINE};

/// How often a watch's position is checked.
const CHECK: Duration = Duration::from_millis(10);

/// One write as its writer knows it: the key's value before and after.
#[derive(Clone, Debug, PartialEq)]
struct Write {
    key: Key,
    txn_end: Revision,
    before: Option<(Revision, Bytes)>,
    now: Option<Bytes>,
}

/// Every write, by its revision.
type Truth = BTreeMap<Revision, Write>;

fn own_key(writer: u64, namespace: u64, n: u64) -> Key {
    Key::new("default", "", "configmaps", &format!("ns-{namespace}"), &format!("w{writer}-{n}")).expect("valid")
}

/// Writes transactions of up to three operations on its own keys in two namespaces, until stopped.
async fn write(replica: Replica, writer: u64, stop: watch::Receiver<bool>) -> Truth {
    let mut held: BTreeMap<Key, (Revision, Bytes)> = BTreeMap::new();
    let mut truth = Truth::new();
    let mut round = 0_u64;
    while !*stop.borrow() {
        round += 1;
        let first = own_key(writer, round % 2, round % 5);
        let second = own_key(writer, (round + 1) % 2, round % 3);
        let value = Bytes::from(format!("{{\"writer\":{writer},\"round\":{round}}}"));
        let put = |key: &Key| (key.clone(), Some(value.clone()));

        // Delete only existing keys: deleting any other gives no event.
        let wanted: Vec<(Key, Option<Bytes>)> = match round % 4 {
            0 if held.contains_key(&first) => vec![(first.clone(), None), put(&second)],
            1 => vec![put(&first)],
            _ => vec![put(&first), put(&second), put(&own_key(writer, 0, 7))],
        };

        let ops = wanted.iter().map(|(key, value)| match value {
            Some(value) => Op::put(key, value.clone()),
            None => Op::delete(key),
        });
        let decision = replica.propose(Txn::new(vec![], ops.collect()), DEADLINE).await.expect("decided");
        let Decision::Applied { first, last, .. } = decision else { panic!("nothing was compared: {decision:?}") };

        for (revision, (key, now)) in (first.get()..).map(Revision::new).zip(wanted) {
            let before = match &now {
                Some(value) => held.insert(key.clone(), (revision, value.clone())),
                None => held.remove(&key),
            };
            truth.insert(revision, Write { key, txn_end: last, before, now });
        }
    }
    truth
}

/// What one watcher received: each batch of events with the revision up to which it was complete.
#[derive(Debug)]
struct Received {
    prefix: KeyPrefix,
    from: Revision,
    batches: Vec<(Revision, Vec<Arc<Event>>)>,
}

/// Watches until `end` is reached. With several replicas, it moves to the next one every few batches, resuming at its
/// position.
async fn follow(
    replicas: Vec<Replica>,
    prefix: KeyPrefix,
    from: Revision,
    mut end: watch::Receiver<Option<Revision>>,
) -> Received {
    let mut received = Received { prefix: prefix.clone(), from, batches: Vec::new() };
    let mut at = 0;
    let mut stream = replicas[at].watch(prefix.clone(), from);

    loop {
        let last = *end.borrow_and_update();
        if let Some(last) = last
            && stream.position() >= last
        {
            // Record the final position as an empty batch, like a watch bookmark, so that `check` verifies it too.
            received.batches.push((stream.position(), Vec::new()));
            return received;
        }

        // Once the end is known, check the position regularly: it may reach the end without any matching event that
        // would wake this task.
        let check_again =
            async { if last.is_some() { tokio::time::sleep(CHECK).await } else { std::future::pending().await } };
        let changed = async { end.changed().await.map_or((), drop) };
        let woken = futures::future::select(Box::pin(changed), Box::pin(check_again));
        let next = match futures::future::select(Box::pin(stream.next()), woken).await {
            Either::Left((batch, _)) => Some(batch.expect("the history window covers the test")),
            Either::Right(_) => None,
        };

        let Some(batch) = next else { continue };
        received.batches.push((batch.upto, batch.events));
        if replicas.len() > 1 && received.batches.len().is_multiple_of(5) {
            at = (at + 1) % replicas.len();
            stream = replicas[at].watch(prefix.clone(), batch.upto);
        }
    }
}

/// Checks all guarantees at once: any violation shows as a difference between `received` and the writes in `truth`.
fn check(received: &Received, truth: &Truth, name: &str) {
    let ends: BTreeSet<Revision> = truth.values().map(|known| known.txn_end).collect();
    let expected: Vec<(&Revision, &Write)> = truth
        .iter()
        .filter(|(revision, known)| **revision > received.from && received.prefix.contains(&known.key))
        .collect();

    let mut next = 0;
    let mut bookmark = received.from;
    for (upto, events) in &received.batches {
        assert!(*upto >= bookmark, "{name}: Ordered: {upto} after {bookmark}");
        for event in events {
            let (revision, known) = expected.get(next).copied().unwrap_or_else(|| panic!("{name}: Filter: {event:?}"));
            assert_eq!(event.revision, *revision, "{name}: Ordered, Unique, Reliable, Filter");
            assert_eq!(event.key, known.key, "{name}: Filter");
            assert_eq!(event.txn_end, known.txn_end, "{name}: Atomic");
            assert!(event.txn_end <= *upto, "{name}: Atomic: a transaction is delivered in parts");
            assert_eq!(event.record.as_ref().map(|record| &record.value), known.now.as_ref(), "{name}: SameEverywhere");

            let previous = event.previous.as_ref();
            let previous = previous.map(|record| (Revision::new(record.mod_revision), record.value.clone()));
            assert_eq!(previous, known.before, "{name}: PrevKV at {revision}");
            let kind = match (&known.before, &known.now) {
                (_, None) => EventKind::Delete,
                (None, Some(_)) => EventKind::Create,
                (Some(_), Some(_)) => EventKind::Update,
            };
            assert_eq!(event.kind, kind, "{name}: IsCreate at {revision}");
            next += 1;
        }

        let complete = expected.iter().take_while(|(revision, _)| *revision <= upto).count();
        assert_eq!(next, complete, "{name}: Bookmarkable: not all up to {upto} was delivered");
        assert!(
            events.is_empty() || ends.contains(upto) || *upto == bookmark,
            "{name}: Bookmarkable: {upto} is inside"
        );
        bookmark = *upto;
    }
    assert_eq!(next, expected.len(), "{name}: Reliable: the end is missing");
}

/// Watches of a cluster, a namespace and one key deliver exactly what was written, on each replica and when moving
/// between replicas, from the beginning and after a list.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_deliver_exactly_what_was_written() {
    let mut cluster = Cluster::start(3).await;
    let ids = cluster.ids();
    let (stop, stopped) = watch::channel(false);
    let (end, ended) = watch::channel(None);
    let mut writers = tokio::task::JoinSet::new();
    let steady: Vec<Replica> = ids[..2].iter().map(|id| cluster.get(*id).clone()).collect();

    let prefixes = [
        ("cluster", KeyPrefix::cluster("default").expect("valid")),
        ("namespace", KeyPrefix::namespace("default", "", "configmaps", "ns-0").expect("valid")),
        ("key", KeyPrefix::exact(&own_key(ids[0], 0, 7))),
    ];

    // The last replica restarts, which would end its watches. So writers and watchers use it only afterwards.
    let restarted = ids[2];
    let mut watchers = Vec::new();
    for (name, prefix) in &prefixes {
        for (n, replica) in steady.iter().enumerate() {
            let following = follow(vec![replica.clone()], prefix.clone(), Revision::ZERO, ended.clone());
            watchers.push((format!("{name} on {n}"), tokio::spawn(following)));
        }
        let following = follow(steady.clone(), prefix.clone(), Revision::ZERO, ended.clone());
        watchers.push((format!("{name} moving between replicas"), tokio::spawn(following)));
    }

    for (id, replica) in ids.iter().zip(&steady) {
        writers.spawn(write(replica.clone(), *id, stopped.clone()));
    }
    cluster.wait_for_revision(100).await;

    cluster.shut_down(restarted).await;
    let reached = cluster.get(ids[0]).status().revision;
    cluster.wait_for_revision(reached + 100).await;
    cluster.restart(restarted).await;
    let back = cluster.get(restarted).clone();

    // List the state on the restarted replica, and watch from there.
    let mut listed: BTreeMap<Key, Bytes> = BTreeMap::new();
    let whole = prefixes[0].1.clone();
    let stream = back
        .list_then_watch(
            Consistency::Linearizable,
            DEADLINE,
            std::slice::from_ref(&whole),
            whole.clone(),
            |key, record| {
                listed.insert(key.clone(), record.value.clone());
            },
        )
        .await
        .expect("listed");
    let listed_at = stream.position();
    drop(stream);
    let following = follow(vec![back.clone()], whole, listed_at, ended.clone());
    watchers.push(("after a list".into(), tokio::spawn(following)));
    for (name, prefix) in &prefixes {
        // The restarted replica has in memory only the events since its restart, so these watches read all earlier
        // events from the history in its stored state.
        let following = follow(vec![back.clone()], prefix.clone(), Revision::ZERO, ended.clone());
        watchers.push((format!("{name} on the restarted replica"), tokio::spawn(following)));
    }
    writers.spawn(write(back.clone(), restarted, stopped));

    for to in [ids[1], ids[0]] {
        let admin = cluster.get(ids[0]).admin();
        admin.transfer_leadership(Some(ReplicaId(to))).await.expect("transferred");
        let reached = cluster.get(ids[0]).status().revision;
        cluster.wait_for_revision(reached + 60).await;
    }

    stop.send(true).expect("the writers are running");
    let mut truth = Truth::new();
    while let Some(written) = writers.join_next().await {
        for (revision, known) in written.expect("no panic") {
            assert!(truth.insert(revision, known).is_none(), "revision {revision} was assigned twice");
        }
    }
    let newest = *truth.keys().next_back().expect("much was written");
    assert_eq!(truth.keys().next_back().copied(), truth.values().map(|known| known.txn_end).max());

    end.send(Some(newest)).expect("the watchers are running");
    for (name, watcher) in watchers {
        let received = tokio::time::timeout(DEADLINE, watcher).await;
        let received =
            received.unwrap_or_else(|_| panic!("{name}: never reached revision {newest}")).expect("no panic");
        check(&received, &truth, &name);
    }

    let mut state: BTreeMap<Key, Bytes> = BTreeMap::new();
    for known in truth.range(..=listed_at).map(|(_, known)| known) {
        match &known.now {
            Some(value) => state.insert(known.key.clone(), value.clone()),
            None => state.remove(&known.key),
        };
    }
    assert_eq!(listed, state, "ListThenWatch: the list is the state at its revision");

    drop((steady, back, end, ended));
    cluster.stop().await;
}
