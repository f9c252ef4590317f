//! Tests of draining nodes and disruption budgets.

use quilt_proto::Key;
use serde_json::{Value, json};

use super::{deployment, status};
use crate::view::work::Controller;
use crate::world::World;

fn budget(world: &mut World, name: &str, spec: &Value) -> Key {
    let key = World::key("policy", "poddisruptionbudgets", "default", name);
    let mut spec = spec.clone();
    spec["selector"] = json!({"matchLabels": {"app": "web"}});
    world.put(&key, json!({"metadata": {"generation": 1}, "spec": spec}));
    key
}

/// Marks a node as draining, with all its taints, so that the next reconcile evicts Pods.
fn drain(world: &mut World, node: &Key) {
    let now = world.now.rfc3339();
    world.change(node, |node| {
        node["spec"]["unschedulable"] = json!(true);
        node["spec"]["taints"] = json!([
            {"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule", "timeAdded": now},
            {"key": "quilt.sh/draining", "effect": "NoSchedule"},
        ]);
    });
}

fn terminating(world: &World) -> usize {
    world.all("", "pods").iter().filter(|(_, pod)| pod["metadata"]["deletionTimestamp"].is_string()).count()
}

/// Returns a cluster with four ready Pods, two on each of two nodes.
fn four_on_two_nodes() -> (World, [Key; 2]) {
    let mut world = World::new();
    let nodes = [world.node("n1"), world.node("n2")];
    deployment(&mut world, 4, "web:1", &json!({}));
    world.settle();
    for (index, (pod, _)) in world.all("", "pods").into_iter().enumerate() {
        world.run_pod(&pod, if index % 2 == 0 { "n1" } else { "n2" });
    }
    world.settle();
    (world, nodes)
}

/// If the reconciles of two draining nodes read the same state and both use the last disruption that a budget allows,
/// the transaction of the second is rejected.
#[test]
fn two_drains_do_not_use_the_same_disruption() {
    let (mut world, nodes) = four_on_two_nodes();
    let key = budget(&mut world, "web", &json!({"minAvailable": 3}));
    world.settle();
    assert_eq!(status(&world, &key)["disruptionsAllowed"], 1);

    for node in &nodes {
        drain(&mut world, node);
    }
    let plans = nodes.each_ref().map(|node| world.plan(Controller::Node, node));
    assert!(world.commit(&plans[0]));
    assert_eq!(terminating(&world), 1);
    let spent = status(&world, &key);
    assert_eq!(spent["disruptionsAllowed"], 0);
    assert_eq!(spent["disruptedPods"].as_object().expect("a map").len(), 1);

    assert!(!world.commit(&plans[1]), "what it was decided on has changed");
    world.settle();
    assert_eq!(terminating(&world), 1);
    assert_eq!(status(&world, &key)["disruptionsAllowed"], 0);

    // Once the replacement is ready, the next Pod may be evicted.
    for _ in 0..8 {
        for (pod, object) in world.all("", "pods") {
            if object["metadata"]["deletionTimestamp"].is_string() {
                world.delete(&pod);
            } else if object["status"]["phase"] == "Pending" {
                world.run_pod(&pod, "n3");
            }
        }
        world.node("n3");
        world.settle();
        world.pass(5, &["n1", "n2", "n3"]);
        assert!(terminating(&world) <= 1);
    }

    let left = world.all("", "pods").iter().filter(|(_, pod)| pod["spec"]["nodeName"] != "n3").count();
    assert_eq!(left, 0, "both nodes are empty in the end");
}

/// A percentage refers to the desired number of Pods, not to those that exist.
#[test]
fn missing_pods_count_against_a_percentage() {
    let (mut world, nodes) = four_on_two_nodes();
    let key = budget(&mut world, "web", &json!({"minAvailable": "50%"}));
    world.settle();
    assert_eq!(status(&world, &key)["disruptionsAllowed"], 2);

    for (pod, _) in world.all("", "pods").into_iter().take(2) {
        world.delete(&pod);
    }
    let plan = world.plan(Controller::Budget, &key);
    world.apply(&plan);
    assert_eq!(status(&world, &key)["disruptionsAllowed"], 0);

    for node in &nodes {
        drain(&mut world, node);
        let plan = world.plan(Controller::Node, node);
        assert!(plan.writes.is_empty(), "{plan}");
        assert_eq!(plan.requeue_at, Some(world.now.plus_secs(5)));
    }
}

/// Every budget that covers a Pod must allow its eviction, and a budget whose status is about an earlier spec allows no
/// eviction. Pods that are not ready are evicted regardless of budgets.
#[test]
fn evicting_a_ready_pod_needs_every_budget() {
    let (mut world, nodes) = four_on_two_nodes();
    let generous = budget(&mut world, "generous", &json!({"maxUnavailable": 4}));
    let strict = budget(&mut world, "strict", &json!({"maxUnavailable": 0}));
    world.settle();

    drain(&mut world, &nodes[0]);
    assert!(world.plan(Controller::Node, &nodes[0]).writes.is_empty());

    world.change(&strict, |budget| {
        budget["spec"]["maxUnavailable"] = json!(4);
        budget["metadata"]["generation"] = json!(2);
    });
    assert!(world.plan(Controller::Node, &nodes[0]).writes.is_empty(), "its status is about the spec before");

    let plan = world.plan(Controller::Budget, &strict);
    world.apply(&plan);
    let plan = world.plan(Controller::Node, &nodes[0]);
    assert_eq!(plan.writes.len(), 4, "two Pods and both budgets: {plan}");

    world.change(&strict, |budget| budget["status"]["disruptionsAllowed"] = json!(0));
    let pod = world.all("", "pods").into_iter().find(|(_, pod)| pod["spec"]["nodeName"] == "n1").expect("one").0;
    world.change(&pod, |pod| pod["status"]["conditions"][0]["status"] = json!("False"));
    let plan = world.plan(Controller::Node, &nodes[0]);
    assert_eq!(plan.writes.len(), 1, "only the one that is not ready: {plan}");
    world.apply(&plan);
    assert_eq!(status(&world, &generous)["disruptedPods"], Value::Null);
}
