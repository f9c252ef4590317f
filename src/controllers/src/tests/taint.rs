//! Tests of evictions by taints, and of what the status of a Pod says about its end.

use quilt_proto::Key;
use serde_json::{Value, json};

use super::job::{end, job, running};
use super::statefulset::stateful_set;
use super::{condition, status, workload};
use crate::view::work::Controller;
use crate::world::World;

/// Creates a running Pod that is bound to node `n1` at the current time.
fn pod(world: &mut World, name: &str, tolerations: &Value) -> Key {
    let key = World::key("", "pods", "default", name);
    let bound = json!({"type": "PodScheduled", "status": "True", "lastTransitionTime": world.now.rfc3339()});
    world.put(
        &key,
        json!({"metadata": {}, "spec": {"nodeName": "n1", "tolerations": tolerations},
            "status": {"phase": "Running", "conditions": [bound]}}),
    );
    key
}

/// Adds a `NoExecute` taint with this `key` to the node and lets the controllers settle.
fn set_taint(world: &mut World, node: &Key, key: &str) {
    world.change(node, |node| {
        let mut taints = node["spec"]["taints"].as_array().cloned().unwrap_or_default();
        taints.push(json!({"key": key, "value": "v", "effect": "NoExecute"}));
        node["spec"]["taints"] = json!(taints);
    });
    world.settle();
}

/// Returns the names of the Pods that have neither ended nor are being deleted.
fn staying(world: &World) -> Vec<String> {
    let pods = world.cluster.resource("", "pods", "").filter(|pod| pod.is_active_pod());
    pods.map(|pod| pod.name().to_owned()).collect()
}

/// A Pod without a toleration is evicted at once, and a Pod whose toleration has a time limit after that time, even
/// across a change of leader. The first toleration that matches a taint counts. For a Pod that is bound after the taint
/// was added, the time counts from its binding.
#[test]
fn pods_leave_when_their_toleration_ends() {
    let mut world = World::new();
    let node = world.node("n1");
    let limited = |seconds: i64| json!({"key": "mine", "operator": "Exists", "tolerationSeconds": seconds});
    let forever = json!({"operator": "Exists", "effect": "NoExecute"});
    let none =
        pod(&mut world, "a-none", &json!([{"key": "mine", "value": "other"}, {"key": "b", "operator": "Exists"}]));
    pod(&mut world, "b-negative", &json!([limited(-1)]));
    let short = pod(&mut world, "c-short", &json!([limited(60), forever]));
    pod(&mut world, "d-forever", &json!([forever, limited(60)]));
    pod(&mut world, "e-only-new", &json!([{"key": "mine", "operator": "Exists", "effect": "NoSchedule"}]));
    world.settle();
    assert_eq!(staying(&world).len(), 5);

    set_taint(&mut world, &node, "mine");
    assert_eq!(staying(&world), ["c-short", "d-forever"]);
    assert_eq!(condition(&world, &none, "DisruptionTarget"), ("True".into(), "DeletionByTaintManager".into()));

    world.pass(40, &["n1"]);
    pod(&mut world, "f-later", &json!([limited(60)]));
    world.pass(19, &["n1"]);
    world.restart();
    world.settle();
    assert_eq!(staying(&world), ["c-short", "d-forever", "f-later"]);

    world.now = world.now.plus_secs(1);
    let plan = world.plan(Controller::Node, &node).to_string();
    assert!(plan.contains("! c-short TaintManagerEviction: Marking for deletion Pod default/c-short"), "{plan}");
    world.pass(0, &["n1"]);
    assert_eq!(staying(&world), ["d-forever", "f-later"]);
    assert_eq!(condition(&world, &short, "DisruptionTarget").0, "True");

    // Without the taint, no further Pod is evicted.
    world.change(&node, |node| node["spec"]["taints"] = Value::Null);
    world.pass(100, &["n1"]);
    assert_eq!(staying(&world), ["d-forever", "f-later"]);
}

/// A taint that a user sets evicts at once. The taint of a node that sends no heartbeats evicts after the cluster's
/// default toleration time.
#[test]
fn pods_without_tolerations_are_evicted() {
    let mut world = World::new();
    let node = world.node("n1");
    pod(&mut world, "p", &json!([]));
    set_taint(&mut world, &node, "mine");
    assert!(staying(&world).is_empty());

    let node = world.node("n1");
    pod(&mut world, "q", &json!([]));
    world.settle();

    world.node("n2");
    world.pass(40, &["n2"]);
    assert!(world.get(&node).expect("present")["spec"]["taints"].is_array());
    world.pass(29, &["n2"]);
    assert_eq!(staying(&world), ["q"]);
    world.pass(1, &["n2"]);
    assert!(staying(&world).is_empty());
}

/// A Workload (Quilt's own kind for replicated Pods) creates the replacement of a Pod on a tainted node before that Pod
/// is deleted.
#[test]
fn slots_leave_a_tainted_node() {
    let mut world = World::new();
    let node = world.node("n1");
    world.node("n2");
    workload(&mut world, 1);
    world.settle();
    world.run_pods("n1");

    set_taint(&mut world, &node, "mine");
    let pods = world.all("", "pods");
    assert_eq!(pods.len(), 2);
    let (_, replacement) = pods.into_iter().find(|(_, pod)| pod["spec"]["nodeName"].is_null()).expect("one waits");
    assert_eq!(replacement["metadata"]["annotations"]["quilt.sh/message"], "node n1 has taint mine");
}

/// Some owners, such as StatefulSets, reuse the names of their Pods. On a node that sends no heartbeats, a deleted Pod
/// of such an owner stays until the node gets the out-of-service taint. On a node that is ready, that taint evicts Pods
/// but does not remove them by force.
#[test]
fn out_of_service_removes_pods() {
    const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
    let mut world = World::new();
    let node = world.node("n1");
    world.node("n2");
    stateful_set(&mut world, 1, &json!({}));
    world.settle();
    world.run_pods("n1");

    let replica = World::key("", "pods", "default", "db-0");
    let database = pod(&mut world, "pg-1", &json!([]));
    world.change(&database, |pod| {
        pod["metadata"]["ownerReferences"] =
            json!([{"apiVersion": "example.com/v1", "kind": "Database", "name": "pg", "uid": "u", "controller": true}]);
    });

    for _ in 0..10 {
        world.pass(60, &["n2"]);
    }
    for key in [&replica, &database] {
        let pod = world.get(key).expect("it may still run");
        assert!(pod["metadata"]["deletionTimestamp"].is_string());
        assert_eq!(condition(&world, key, "DisruptionTarget").1, "DeletionByTaintManager");
    }

    set_taint(&mut world, &node, OUT_OF_SERVICE);
    assert!(world.get(&database).is_none());
    assert_eq!(staying(&world), ["db-0"], "a new Pod has the ordinal");

    let ready = world.node("n3");
    world.run_pods("n3");
    world.settle();
    set_taint(&mut world, &ready, OUT_OF_SERVICE);
    assert!(world.get(&replica).expect("it is being stopped")["metadata"]["deletionTimestamp"].is_string());
}

/// A Job can ignore Pods that a taint or the removal of their node has ended.
#[test]
fn a_job_ignores_disruptions() {
    let mut world = World::new();
    let node = world.node("n1");
    world.node("n2");
    let policy = json!({"rules": [{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}]});
    let key = job(&mut world, &json!({"completions": 1, "backoffLimit": 0, "podFailurePolicy": policy}));
    world.settle();
    world.run_pods("n1");
    world.settle();

    let first = running(&world).remove(0);
    set_taint(&mut world, &node, "mine");
    end(&mut world, &first, 143);
    world.pass(600, &["n1", "n2"]);
    let second = running(&world).remove(0);
    assert_ne!(first, second);

    world.run_pod(&second, "n2");
    world.settle();
    world.delete(&World::key("", "nodes", "", "n2"));
    world.pass(600, &["n1"]);
    // Wait for the backoff before the next Pod, which applies even after failures that the policy ignores.
    world.pass(20, &["n1"]);
    let third = running(&world).remove(0);
    assert_ne!(second, third);
    assert_eq!(status(&world, &key)["failed"], Value::Null);
}

/// A Pod that a finalizer still holds when its node is removed has failed, and its status says why.
#[test]
fn a_held_pod_of_a_removed_node_has_failed() {
    let mut world = World::new();
    let node = world.node("n1");
    let held = pod(&mut world, "held", &json!([]));
    world.change(&held, |pod| pod["metadata"]["finalizers"] = json!(["example.com/hold"]));

    world.delete(&node);
    world.settle();
    let found = world.get(&held).expect("held");
    assert_eq!(found["status"]["phase"], "Failed");
    assert!(found["metadata"]["deletionTimestamp"].is_string());
    assert_eq!(condition(&world, &held, "DisruptionTarget").1, "DeletionByPodGC");
}
