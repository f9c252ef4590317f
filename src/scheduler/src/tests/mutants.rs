//! Mutation tests with planted bugs: bindings that are committed without one of their preconditions (*compares*). Two
//! invariants must catch them: a Pod is bound only once, and no node is given more than its capacity.

use quilt_proto::{Key, KeyPrefix, Op, ReplicaId, Txn};
use quilt_raft::{Consistency, Decision as Committed, Limit, Replica, View};
use quilt_test_support::Rng;
use quilt_values::timestamp::Timestamp;
use serde_json::{Value, json};

use super::rows::{DEADLINE, key, put};
use crate::bind::{Batch, Binding, CompareSubject};
use crate::decide::{Decision, decide};
use crate::node::Node;
use crate::pod::Pod;
use crate::snapshot::Snapshot;

const NOW: Timestamp = Timestamp(1_767_225_600_000);
/// The number of random interleavings in which a planted bug is tried.
const SEEDS: u64 = 20;

/// Decides whether a binding keeps its compare on this object, such as the Pod or the node. A planted bug leaves some
/// out.
type Compares = fn(&CompareSubject) -> bool;

fn node(cpu: u64) -> Value {
    json!({"metadata": {"labels": {"quilt.sh/agent": "true"}}, "spec": {},
        "status": {"allocatable": {"cpu": format!("{cpu}m")}, "conditions": [{"type": "Ready", "status": "True"}]}})
}

fn pod(cpu: u64) -> Value {
    let resources = json!({"requests": {"cpu": format!("{cpu}m")}});
    json!({"metadata": {}, "spec": {"containers": [{"name": "main", "resources": resources}]}, "status": {"phase": "Pending"}})
}

async fn propose(replica: &Replica, txn: Txn) -> bool {
    matches!(replica.propose(txn, DEADLINE).await.expect("proposed"), Committed::Applied { .. })
}

/// Reads the state as a scheduler does when its replica becomes leader.
async fn read_state(replica: &Replica) -> (View, Snapshot) {
    let view = replica.read(Consistency::Linearizable, DEADLINE).await.expect("read");
    let mut snapshot = Snapshot::default();
    for resource in ["nodes", "pods"] {
        let prefix = KeyPrefix::resource("default", "", resource).expect("valid");
        let page = view.scan(&prefix, None, Limit { records: 1_000, bytes: 8 << 20 }).expect("readable");
        for (key, record) in page.records {
            match resource {
                "nodes" => snapshot.put_node(Node::read(&key, &record).expect("a node")),
                _pods => snapshot.put_pod(&key, Pod::read(&key, &record).expect("a pod")),
            }
        }
    }
    (view, snapshot)
}

/// Builds the transaction by which a scheduler binds all pending Pods of this view.
fn bindings(view: &View, mut snapshot: Snapshot, compares: Compares) -> Txn {
    let read = |key: &Key| view.get(key).ok().flatten();
    let mut batch = Batch::default();
    let waiting: Vec<Pod> = snapshot.pods().filter(|pod| pod.is_waiting()).cloned().collect();
    for pod in waiting {
        let Decision::Bind { node, gpus } = decide(&snapshot, &pod) else { continue };
        let key = pod.key.clone();
        let binding = Binding { pod: pod.clone(), node: node.clone(), gpus, index: None, metadata: Value::Null };
        if batch.add(&binding, &snapshot, &read, NOW) {
            snapshot.put_pod(&key, Pod { node: node.into(), ..pod });
        }
    }

    let (mut txn, subjects) = batch.finish();
    let mut subjects = subjects.iter();
    txn.compares.retain(|_| subjects.next().is_some_and(compares));
    txn
}

/// Returns the invariant that the current state violates, if any. `places` has the node of each Pod at the last call,
/// and is updated.
async fn find_violation(replica: &Replica, places: &mut Vec<(String, String)>) -> Option<String> {
    let (_, snapshot) = read_state(replica).await;
    let now: Vec<(String, String)> = snapshot
        .pods()
        .filter(|pod| !pod.node.is_empty())
        .map(|pod| (pod.uid.to_string(), pod.node.to_string()))
        .collect();

    let moved = places.iter().find_map(|(uid, old)| {
        let (_, new) = now.iter().find(|(known, _)| known == uid)?;
        (new != old).then(|| format!("BoundOnce: {uid} was bound to {old} and then to {new}"))
    });

    // Check capacity only on nodes that got a new Pod. A node that has shrunk may keep its Pods, but must get no more.
    let grown: Vec<&String> = now.iter().filter(|one| !places.contains(one)).map(|(_, node)| node).collect();
    let full = grown.into_iter().find_map(|name| {
        let has = snapshot.node(name)?.allocatable.get("cpu")?;
        let used = snapshot.ledger(name).requested.get("cpu")?;
        (used > has).then(|| format!("Capacity: {name} was given {used} of {has} thousandths of a CPU"))
    });

    *places = now;
    moved.or(full)
}

/// Pauses a scheduler after it has decided and before it proposes. Meanwhile nodes are added or shrink, and the next
/// leader's scheduler binds Pods; then the first scheduler continues. Returns the first violation of an invariant.
async fn interleaved(seed: u64, compares: Compares) -> Option<String> {
    let mut rng = Rng::new(seed);
    let replica = Replica::memory(ReplicaId(1)).await;
    let nodes = 1 + rng.below(3);
    let mut ops: Vec<Op> =
        (0..nodes).map(|number| put(&key("nodes", &format!("n{number}")), node(400 + 200 * rng.below(4)))).collect();
    ops.extend(
        (0..3 + rng.below(5)).map(|number| put(&key("pods", &format!("p{number}")), pod(100 + 100 * rng.below(3)))),
    );
    assert!(propose(&replica, Txn::new(Vec::new(), ops)).await);

    let mut places = Vec::new();
    let (view, snapshot) = read_state(&replica).await;
    let paused = bindings(&view, snapshot, compares);

    for _ in 0..1 + rng.below(3) {
        match rng.below(3) {
            // Add an empty node, so that the next scheduler decides differently from the paused one.
            0 => {
                let name = format!("late{}", rng.below(100));
                propose(&replica, Txn::new(Vec::new(), vec![put(&key("nodes", &name), node(2_000))])).await;
            }
            1 => {
                let name = format!("n{}", rng.below(nodes));
                propose(&replica, Txn::new(Vec::new(), vec![put(&key("nodes", &name), node(100))])).await;
            }
            _ => {
                let (view, snapshot) = read_state(&replica).await;
                propose(&replica, bindings(&view, snapshot, compares)).await;
            }
        }
        if let Some(violation) = find_violation(&replica, &mut places).await {
            return Some(violation);
        }
    }

    propose(&replica, paused).await;
    let violation = find_violation(&replica, &mut places).await;
    replica.shutdown().await;
    violation
}

/// Tries a planted bug in one interleaving after another, until the invariant named `rule` is violated.
async fn is_caught(name: &str, rule: &str, compares: Compares) {
    for seed in 0..SEEDS {
        let found = interleaved(seed, compares).await.filter(|found| found.starts_with(rule));
        if let Some(found) = found {
            println!("caught    {:<14} {name:<50} by seed {seed}: {found}", "product");
            return;
        }
    }
    panic!("{name} survived");
}

#[tokio::test]
async fn a_paused_scheduler_binds_nothing_twice_and_overfills_nothing() {
    for seed in 0..SEEDS {
        assert_eq!(interleaved(seed, |_| true).await, None, "seed {seed}");
    }
}

/// Without the compare on the Pod, the paused scheduler binds a Pod again that the next leader's scheduler has bound.
#[tokio::test]
async fn double_binding_is_caught() {
    is_caught("double binding by a paused scheduler", "BoundOnce", |subject| {
        !matches!(subject, CompareSubject::Pod(_))
    })
    .await;
}

/// Without the compare on the node, the paused scheduler binds Pods to a node that no longer has room for them.
#[tokio::test]
async fn capacity_checked_by_the_proposer_is_caught() {
    is_caught("capacity checked only by the proposer", "Capacity", |subject| {
        !matches!(subject, CompareSubject::Shared(_))
    })
    .await;
}
