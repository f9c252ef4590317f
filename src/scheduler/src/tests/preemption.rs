//! Tests which Pods preemption evicts to make room for a more important Pod.

use quilt_proto::Key;
use quilt_values::field;
use serde_json::{Value, json};

use super::{NOW, chosen, cluster, node, pod, pod_key, pod_value, put, record};
use crate::admission::SchedulingAttempt;
use crate::bind::Batch;
use crate::decide::decide;
use crate::node::Node;
use crate::pod::Pod;
use crate::preempt::{Eviction, Preemption, Preemptor};
use crate::snapshot::Snapshot;

fn two_cpus(name: &str, revision: u64) -> Node {
    node(name, revision, &json!({"status": {"allocatable": {"cpu": "2", "pods": "10"}}}))
}

fn wanting(cpu: &str, priority: i64) -> Value {
    json!({"spec": {"priority": priority, "containers": [{"resources": {"requests": {"cpu": cpu}}}]}})
}

/// Puts a running Pod on a node, with its name as the label `app`. The longer its name, the later it has started.
fn run(snapshot: &mut Snapshot, node: &str, name: &str, cpu: &str, priority: i64) {
    let mut value = wanting(cpu, priority);
    value["metadata"]["labels"] = json!({"app": name});
    value["status"]["startTime"] = json!(format!("2026-01-08T{:02}:00:00Z", name.len()));
    put(snapshot, name, pod(name, &value), node);
}

/// Adds a disruption budget that allows `allowed` evictions of the Pods with the label `app`.
fn add_budget(preemptor: &mut Preemptor, app: &str, allowed: i64) {
    let key = Key::new("c", "policy", "poddisruptionbudgets", "default", app).expect("valid");
    let selector = json!({"matchLabels": {"app": app}});
    let budget = json!({"metadata": {}, "spec": {"selector": selector}, "status": {"disruptionsAllowed": allowed}});
    preemptor.budgets.put(&key, &record(&budget, 9)).expect("a budget");
}

fn eviction(preemptor: &mut Preemptor, snapshot: &Snapshot, pod: &Pod) -> Result<Eviction, String> {
    match preemptor.preempt(snapshot, pod) {
        Preemption::Evict(eviction) => Ok(eviction),
        Preemption::Wait => Err("waits".into()),
        Preemption::Nowhere(reason) => Err(reason.unwrap_or("nowhere").into()),
    }
}

/// Describes the result of preemption: the node with the names of the victims, or the reason why there are none.
fn outcome(preemptor: &mut Preemptor, snapshot: &Snapshot, pod: &Pod) -> String {
    assert!(chosen(decide(snapshot, pod)).contains("nodes are available"), "it fits without an eviction");
    let names = |Eviction { node, victims, .. }| {
        let names = victims.iter().map(|victim| victim.key.parts().name.to_owned());
        format!("{node}: {}", names.collect::<Vec<_>>().join(" "))
    };
    eviction(preemptor, snapshot, pod).map_or_else(|reason| reason, names)
}

/// Tests the rules by which a node is chosen, the most important first. Each case has two nodes that differ in one
/// rule.
#[test]
fn the_node_with_the_least_harm_is_chosen() {
    type Running = (&'static str, &'static str, &'static str, i64);
    let cases: [(&str, &[Running], &str); 6] = [
        ("no budget is violated", &[("a", "guarded", "2", 0), ("b", "free", "2", 5)], "b: free"),
        ("the highest priority is the lowest", &[("a", "x", "2", 5), ("b", "y", "2", 3)], "b: y"),
        (
            "so is the sum",
            &[("a", "x", "1", 3), ("a", "xx", "1", 3), ("b", "y", "1", 3), ("b", "yy", "1", 1)],
            "b: y yy",
        ),
        ("one Pod rather than two", &[("a", "x", "1", 3), ("a", "xx", "1", 3), ("b", "y", "2", 3)], "b: y"),
        ("the one that was started last", &[("a", "x", "2", 3), ("b", "yyy", "2", 3)], "b: yyy"),
        ("only lower priorities", &[("a", "x", "2", 10), ("b", "y", "1", 10), ("b", "yy", "1", 0)], "nowhere"),
    ];

    for (why, running, expected) in cases {
        let mut snapshot = cluster([two_cpus("a", 1), two_cpus("b", 2)]);
        for (node, name, cpu, priority) in running {
            run(&mut snapshot, node, name, cpu, *priority);
        }
        let mut preemptor = Preemptor::default();
        add_budget(&mut preemptor, "guarded", 0);

        let found = outcome(&mut preemptor, &snapshot, &pod("p", &wanting("2", 10)));
        assert_eq!(found, expected, "{why}");
    }
}

/// Only as many Pods leave as needed, the least important first. Pods that a budget protects leave last.
#[test]
fn what_can_stay_stays() {
    let mut snapshot = cluster([two_cpus("a", 1)]);
    run(&mut snapshot, "a", "low", "1", 1);
    run(&mut snapshot, "a", "middle", "1", 2);
    let mut preemptor = Preemptor::default();
    let wanted = pod("p", &wanting("1", 10));

    assert_eq!(outcome(&mut preemptor, &snapshot, &wanted), "a: low");

    add_budget(&mut preemptor, "low", 0);
    assert_eq!(outcome(&mut preemptor, &snapshot, &wanted), "a: middle");

    add_budget(&mut preemptor, "low", 1);
    assert_eq!(outcome(&mut preemptor, &snapshot, &wanted), "a: low");

    let mut modest = wanting("1", 10);
    modest["spec"]["preemptionPolicy"] = json!("Never");
    let refused = outcome(&mut preemptor, &snapshot, &pod("p", &modest));
    assert_eq!(refused, "preemption: not eligible due to preemptionPolicy=Never.");

    // A Pod that no eviction could help is tried again after a change.
    let huge = pod("h", &wanting("3", 10));
    assert_eq!(outcome(&mut preemptor, &snapshot, &huge), "nowhere");

    snapshot.put_node(node("b", 2, &json!({"status": {"allocatable": {"cpu": "4", "pods": "10"}}})));
    run(&mut snapshot, "b", "large", "4", 1);
    preemptor.forget();
    assert_eq!(outcome(&mut preemptor, &snapshot, &huge), "b: large");
}

/// Earlier releases of quiltd stored a Pod's priority class without its priority. Such a running Pod is not evicted.
#[test]
fn running_pods_of_unknown_priority_stay() {
    for (class, expected) in [("high", "nowhere"), ("", "a: old")] {
        let mut old = wanting("2", 0);
        old["spec"]["priority"] = Value::Null;
        old["spec"]["priorityClassName"] = json!(class);
        old["spec"]["nodeName"] = json!("a");
        let mut snapshot = cluster([two_cpus("a", 1)]);
        put(&mut snapshot, "old", pod("old", &old), "a");

        let found = outcome(&mut Preemptor::default(), &snapshot, &pod("p", &wanting("2", 10)));
        assert_eq!(found, expected, "class {class:?}");
    }
}

/// The Pod's `status.nominatedNodeName` is written with the evictions. A scheduler that runs after that waits until the
/// evicted Pods have left, and keeps the room for the nominated Pod.
#[test]
fn an_eviction_is_made_once_and_its_room_is_kept() {
    let mut snapshot = cluster([two_cpus("a", 1)]);
    run(&mut snapshot, "a", "low", "2", 1);
    let mut preemptor = Preemptor::default();
    add_budget(&mut preemptor, "low", 1);
    let wanted = pod("p", &wanting("2", 10));
    let found = eviction(&mut preemptor, &snapshot, &wanted).expect("low leaves");

    let budget = json!({"metadata": {}, "spec": {}, "status": {"disruptionsAllowed": 1}});
    let read = |key: &Key| {
        let parts = key.parts();
        let priority = if parts.name == "p" { 10 } else { 1 };
        let of_pod = || pod_value(parts.name, &wanting("2", priority));
        let mut value = if parts.resource == "pods" { of_pod() } else { budget.clone() };
        field::set(&mut value, &["metadata", "name"], parts.name);
        Some(record(&value, 100))
    };

    let mut batch = Batch::default();
    let message = "0/1 nodes are available: 1 Insufficient cpu.";
    let admitted =
        found.admit_changes(&wanted, message, &SchedulingAttempt::new(None, NOW), &read, NOW).expect("no reviewer");
    assert!(batch.evict(&wanted, &admitted, &preemptor.budgets, &read));
    let (txn, _) = batch.finish();
    assert_eq!(txn.compares.len(), 3, "both Pods and the budget");
    assert_eq!(txn.ops.len(), 3, "both Pods and the budget");

    let written = |index: usize| -> Value {
        let Some(quilt_proto::op::Kind::Put(put)) = &txn.ops[index].kind else { panic!("a put") };
        let value = quilt_values::canonical::Canonical { bytes: put.value.clone(), splice_at: put.splice_at };
        serde_json::from_slice(&value.splice(101)).expect("json")
    };
    let nominated = written(0);
    let victim = written(1);
    let budget = written(2);
    assert_eq!(nominated["status"]["nominatedNodeName"], "a");
    assert_eq!(nominated["status"]["conditions"][0]["reason"], "Unschedulable");
    assert_eq!(victim["metadata"]["deletionTimestamp"], "2026-01-08T10:00:30Z");
    let condition = &victim["status"]["conditions"][0];
    assert_eq!(condition["type"], "DisruptionTarget");
    assert_eq!(condition["reason"], "PreemptionByScheduler");
    assert_eq!(budget["status"]["disruptionsAllowed"], 0);

    // Put the written Pods into the snapshot, as the scheduler of the next leader would read them.
    for (name, value) in [("p", nominated), ("low", victim)] {
        let node = if name == "low" { "a" } else { "" };
        put(&mut snapshot, name, Pod::read(&pod_key(name), &record(&value, 101)).expect("a pod"), node);
    }
    let wanted = snapshot.pod(&pod_key("p")).expect("known").clone();
    assert_eq!(outcome(&mut Preemptor::default(), &snapshot, &wanted), "waits");

    snapshot.remove_pod(&pod_key("low"));
    let other = pod("other", &wanting("1", 9));
    assert_eq!(chosen(decide(&snapshot, &other)), "0/1 nodes are available: 1 Insufficient cpu.");
    assert_eq!(chosen(decide(&snapshot, &pod("urgent", &wanting("1", 11)))), "a", "a higher priority does not wait");
    assert_eq!(chosen(decide(&snapshot, &wanted)), "a");
}

/// The anti-affinity of a nominated Pod keeps other Pods off its node. Otherwise the replacement of an evicted Pod
/// would take that Pod's place, and be evicted in turn.
#[test]
fn the_anti_affinity_of_a_nominated_pod_counts() {
    let mut snapshot = cluster([node("a", 1, &json!({"metadata": {"labels": {"host": "a"}}}))]);
    let term = json!({"labelSelector": {"matchLabels": {"app": "low"}}, "topologyKey": "host"});
    let affinity = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    let high = json!({"spec": {"priority": 5, "affinity": affinity}, "status": {"nominatedNodeName": "a"}});
    put(&mut snapshot, "high", pod("high", &high), "");

    for (app, priority, fits) in [("low", 5, false), ("low", 6, true), ("other", 0, true)] {
        let other = pod("p", &json!({"metadata": {"labels": {"app": app}}, "spec": {"priority": priority}}));
        assert_eq!(chosen(decide(&snapshot, &other)) == "a", fits, "{app} {priority}");
    }
}
