//! Tests of the Pods on a node that sends no heartbeats, is tainted or is missing, also while admission refuses writes.
//! The controller *marks* the Pods of a node without heartbeats by setting their condition `Ready` to false. A node is
//! run either by a kubelet or by an *agent*, Quilt's own counterpart of the kubelet.

use quilt_objects::admission::review::{Operation, Question};
use quilt_proto::Key;
use quilt_values::condition;
use quilt_values::status::Status;
use serde_json::{Value, json};

use super::{condition_of_node, deployment, ready, status};
use crate::world::World;

/// Returns a cluster with the nodes `n1` and `n2`, both run by agents, the key of `n1`, and the key of a ready Pod
/// there.
fn start_cluster() -> (World, Key, Key) {
    let mut world = World::new();
    let node = world.node("n1");
    world.node("n2");
    let pod = run_pod(&mut world, "p", "n1");
    (world, node, pod)
}

fn run_pod(world: &mut World, name: &str, node: &str) -> Key {
    let key = World::key("", "pods", "default", name);
    world.put(&key, json!({"spec": {}}));
    world.run_pod(&key, node);
    world.settle();
    key
}

fn make_kubelet(world: &mut World, node: &Key) {
    world.change(node, |node| node["metadata"]["labels"] = json!({}));
}

fn report_node(world: &mut World, node: &Key, ready: &str) {
    world.change(node, |node| node["status"]["conditions"][0]["status"] = json!(ready));
    world.settle();
}

fn add_taint(world: &mut World, node: &Key, key: &str) {
    world.change(node, |node| node["spec"]["taints"] = json!([{"key": key, "effect": "NoExecute"}]));
    world.settle();
}

fn refuse(world: &mut World, operation: Operation, name: &'static str) {
    world.review(move |_: &str, question: &Question| {
        let is_refused = question.operation == operation && question.name == name && question.subresource.is_empty();
        if is_refused { Err(Status::bad_request("denied")) } else { Ok(None) }
    });
}

fn is_active(world: &World, pod: &Key) -> bool {
    world.cluster.get(pod).is_some_and(|pod| pod.is_active_pod())
}

#[test]
fn pods_of_an_agent_are_not_ready_until_it_is_back() {
    let (mut world, node, _) = start_cluster();
    let failing = run_pod(&mut world, "failing", "n1");
    world.change(&failing, |pod| pod["status"]["conditions"][0]["status"] = json!("False"));

    world.pass(40, &["n2"]);
    assert_eq!(ready(&world), 0);

    world.restart();
    report_node(&mut world, &node, "True");
    assert_eq!(ready(&world), 1);
}

#[test]
fn a_kubelet_takes_back_the_mark_itself() {
    let (mut world, node, _) = start_cluster();
    make_kubelet(&mut world, &node);
    world.pass(40, &["n2"]);
    report_node(&mut world, &node, "True");
    assert_eq!(ready(&world), 0);
}

#[test]
fn a_refused_mark_is_named_beside_the_warning_about_its_pod() {
    let (mut world, ..) = start_cluster();
    world.review(
        |_: &str, question: &Question| {
            if question.name == "p" { Err(Status::bad_request("denied")) } else { Ok(None) }
        },
    );
    world.pass(40, &["n2"]);

    assert!(world.events.iter().any(|event| event.reason == "NodeNotReady" && event.message == "Node is not ready"));
    assert!(world.events.iter().any(|event| event.reason == "FailedAdmission" && event.message.contains("denied")));
}

#[test]
fn no_pod_is_marked_while_an_older_replica_may_lead() {
    let (mut world, ..) = start_cluster();
    world.settings.written_conditions = false;
    world.pass(40, &["n2"]);
    assert_eq!(ready(&world), 1);
}

#[test]
fn pods_of_a_kubelet_that_is_not_ready_count_as_it_reports() {
    let (mut world, node, _) = start_cluster();
    make_kubelet(&mut world, &node);
    let web = deployment(&mut world, 1, "v1", &json!({}));
    world.settle();
    world.run_pods("n1");

    report_node(&mut world, &node, "False");
    assert_eq!(status(&world, &web)["readyReplicas"], 1);
}

#[test]
fn a_refused_taint_holds_up_only_the_evictions_of_its_node() {
    let (mut world, node, pod) = start_cluster();
    world.node("n3");
    let other = run_pod(&mut world, "other", "n2");
    refuse(&mut world, Operation::Update, "n1");

    for _ in 0..16 {
        world.pass(5, &["n3"]);
    }
    assert_eq!(condition_of_node(&world, &node), "Unknown");
    assert_eq!(ready(&world), 0);
    assert!(is_active(&world, &pod));
    assert!(!is_active(&world, &other));
}

#[test]
fn a_taint_that_cannot_be_removed_evicts_nothing() {
    let (mut world, node, pod) = start_cluster();
    world.pass(40, &["n2"]);
    refuse(&mut world, Operation::Update, "n1");
    report_node(&mut world, &node, "True");

    world.pass(600, &["n1", "n2"]);
    assert!(world.get(&node).expect("present")["spec"].to_string().contains("NoExecute"));
    assert!(is_active(&world, &pod));
}

#[test]
fn a_second_loss_is_tolerated_anew_although_the_taint_has_stayed() {
    let (mut world, node, pod) = start_cluster();
    world.change(&pod, |pod| pod["spec"]["tolerations"] = json!([{"operator": "Exists", "tolerationSeconds": 300}]));
    world.pass(40, &["n2"]);
    refuse(&mut world, Operation::Update, "n1");
    report_node(&mut world, &node, "True");
    world.pass(600, &["n1", "n2"]);

    world.pass(40, &["n2"]);
    assert_eq!(condition_of_node(&world, &node), "Unknown");
    world.pass(290, &["n2"]);
    assert!(is_active(&world, &pod));
    world.pass(10, &["n2"]);
    assert!(!is_active(&world, &pod));
}

#[test]
fn a_protected_pod_holds_up_no_other() {
    let (mut world, node, protected) = start_cluster();
    let other = run_pod(&mut world, "q", "n1");
    refuse(&mut world, Operation::Delete, "p");

    add_taint(&mut world, &node, "mine");
    assert!(is_active(&world, &protected));
    assert!(!is_active(&world, &other));

    world.stop_reviewing();
    world.pass(30, &["n1", "n2"]);
    assert!(!is_active(&world, &protected));
}

#[test]
fn a_toleration_runs_even_if_its_taint_cannot_be_dated() {
    let (mut world, node, pod) = start_cluster();
    world.change(&pod, |pod| pod["spec"]["tolerations"] = json!([{"operator": "Exists", "tolerationSeconds": 60}]));
    world.pass(600, &["n1", "n2"]);
    refuse(&mut world, Operation::Update, "n1");

    add_taint(&mut world, &node, "mine");
    world.pass(59, &["n1", "n2"]);
    assert!(is_active(&world, &pod));
    world.pass(1, &["n1", "n2"]);
    assert!(!is_active(&world, &pod));
}

#[test]
fn a_new_value_of_a_taint_is_tolerated_anew() {
    let (mut world, node, pod) = start_cluster();
    let tolerations =
        json!([{"key": "stage", "value": "live"}, {"key": "stage", "value": "old", "tolerationSeconds": 60}]);
    world.change(&pod, |pod| pod["spec"]["tolerations"] = tolerations);
    let set_stage = |world: &mut World, value: &str| {
        let taint = json!({"key": "stage", "value": value, "effect": "NoExecute"});
        world.change(&node, |node| node["spec"]["taints"] = json!([taint]));
        world.settle();
    };
    set_stage(&mut world, "live");
    world.pass(600, &["n1", "n2"]);

    set_stage(&mut world, "old");
    world.pass(59, &["n1", "n2"]);
    assert!(is_active(&world, &pod));
    world.pass(1, &["n1", "n2"]);
    assert!(!is_active(&world, &pod));
}

#[test]
fn a_users_taint_with_a_managed_key_evicts_even_finished_pods() {
    let (mut world, node, pod) = start_cluster();
    world.change(&pod, |pod| pod["status"]["phase"] = json!("Succeeded"));
    add_taint(&mut world, &node, "node.kubernetes.io/disk-pressure");
    assert_eq!(world.get(&pod), None);
}

#[test]
fn a_kubelet_that_registers_again_keeps_its_pods() {
    let (mut world, node, pod) = start_cluster();
    for _ in 0..2 {
        world.node("n1");
        make_kubelet(&mut world, &node);
        world.delete(&node);
        world.settle();
        world.pass(39, &["n2"]);
        assert!(is_active(&world, &pod));
    }

    world.pass(1, &["n2"]);
    assert_eq!(world.get(&pod), None);
}

#[test]
fn only_the_pods_that_a_removed_agent_had_go_at_once() {
    let (mut world, node, pod) = start_cluster();
    world.delete(&node);
    let later = run_pod(&mut world, "later", "n1");
    assert_eq!(world.get(&pod), None);
    assert!(is_active(&world, &later));
}

#[test]
fn a_protected_pod_of_a_removed_node_fails() {
    let (mut world, node, pod) = start_cluster();
    refuse(&mut world, Operation::Delete, "p");
    world.delete(&node);
    world.settle();

    let found: Value = world.get(&pod).expect("protected");
    assert_eq!(found["status"]["phase"], "Failed");
    assert!(condition::is_true(&found, "DisruptionTarget"));
}

#[test]
fn a_protected_pod_takes_no_budget_from_a_drain() {
    let (mut world, node, protected) = start_cluster();
    let other = run_pod(&mut world, "q", "n1");
    let budget = json!({"spec": {"minAvailable": 1, "selector": {}}});
    world.put(&World::key("policy", "poddisruptionbudgets", "default", "all"), budget);
    world.settle();
    refuse(&mut world, Operation::Delete, "p");

    world.change(&node, |node| {
        node["spec"] = json!({"unschedulable": true, "taints": [{"key": "quilt.sh/draining", "effect": "NoSchedule"}]});
    });
    world.settle();
    assert!(is_active(&world, &protected));
    assert!(!is_active(&world, &other));
}
