//! Tests when a node is ready, not ready or unreachable, however long the leader has been leading. An *agent* is
//! Quilt's own counterpart of the kubelet.

use quilt_proto::Key;
use serde_json::{Value, json};

use crate::world::World;

/// Writes a Node as the registration of a Quilt agent does.
fn register(world: &mut World, name: &str) -> Key {
    let key = World::key("", "nodes", "", name);
    let ready = json!({"type": "Ready", "status": "False", "reason": "NodeRegistered"});
    world.put(&key, json!({"metadata": {"labels": {"quilt.sh/agent": "true"}}, "status": {"conditions": [ready]}}));
    key
}

/// Writes the condition `Ready` as an agent's first heartbeat after a change of its readiness does. A real heartbeat
/// also updates the times of the last heartbeats, which the leader keeps in memory. This function leaves that out, to
/// check that the write to the Node object alone counts as a heartbeat.
fn report(world: &mut World, node: &Key, status: &str, reason: &str) {
    let now = world.now.rfc3339();
    let ready = json!({"type": "Ready", "status": status, "reason": reason, "lastHeartbeatTime": now});
    world.change(node, |node| node["status"]["conditions"] = json!([ready]));
    world.settle();
}

/// Returns the status and the reason of the condition `Ready`, and the taints.
fn state(world: &World, node: &Key) -> (String, String, Vec<String>) {
    let (status, reason) = super::condition(world, node, "Ready");
    let node = world.get(node).expect("present");
    let taints = node["spec"]["taints"].as_array().into_iter().flatten();
    let text = |taint: &Value, field: &str| taint[field].as_str().expect("text").to_owned();
    (status, reason, taints.map(|taint| format!("{}:{}", text(taint, "key"), text(taint, "effect"))).collect())
}

fn is(status: &str, reason: &str, taints: &[&str]) -> (String, String, Vec<String>) {
    (status.into(), reason.into(), taints.iter().map(|taint| (*taint).to_owned()).collect())
}

/// The taints of an unreachable node in these tests. There is none with the effect `NoExecute`, because these tests
/// have no other ready node, and nothing is evicted while no node is ready.
const UNREACHABLE: [&str; 1] = ["node.kubernetes.io/unreachable:NoSchedule"];

/// A node joins when the leader has been leading for longer than the heartbeat timeout. It is not ready when it
/// registers, and ready with its first heartbeat. When it was unreachable, one heartbeat makes it ready again.
#[test]
fn a_node_is_ready_from_its_first_heartbeat() {
    let mut world = World::new();
    world.pass(164, &[]);
    let node = register(&mut world, "n1");
    world.settle();
    let registered = is("False", "NodeRegistered", &["node.kubernetes.io/not-ready:NoSchedule"]);
    assert_eq!(state(&world, &node), registered);
    world.pass(39, &[]);
    assert_eq!(state(&world, &node), registered, "the timeout starts with the registration");

    report(&mut world, &node, "True", "AgentReady");
    assert_eq!(state(&world, &node), is("True", "AgentReady", &[]));
    world.pass(39, &[]);
    assert_eq!(state(&world, &node), is("True", "AgentReady", &[]), "the timeout starts with the report");

    world.pass(1, &[]);
    assert_eq!(state(&world, &node), is("Unknown", "NodeStatusUnknown", &UNREACHABLE));

    world.pass(500, &[]);
    report(&mut world, &node, "True", "AgentReady");
    assert_eq!(state(&world, &node), is("True", "AgentReady", &[]), "one heartbeat is enough");
}

/// A node that sends no heartbeat after its registration becomes unreachable.
#[test]
fn a_node_that_only_registers_becomes_unreachable() {
    let mut world = World::new();
    world.pass(164, &[]);
    let node = register(&mut world, "n1");
    world.pass(40, &[]);
    assert_eq!(state(&world, &node), is("Unknown", "NodeStatusUnknown", &UNREACHABLE));
}

/// The readiness of a node that never reports is unknown. When a node becomes silent, all conditions that it has
/// reported become unknown.
#[test]
fn conditions_of_a_silent_node_are_unknown() {
    let mut world = World::new();
    let never = World::key("", "nodes", "", "never");
    world.put(&never, json!({"status": {}}));
    world.pass(40, &[]);
    assert_eq!(state(&world, &never), is("Unknown", "NodeStatusNeverUpdated", &UNREACHABLE));

    let node = World::key("", "nodes", "", "kubelet");
    let condition = |kind: &str, status: &str| json!({"type": kind, "status": status, "reason": "Kubelet"});
    let reported = [condition("Ready", "True"), condition("DiskPressure", "True"), condition("PIDPressure", "False")];
    world.put(&node, json!({"status": {"conditions": reported}}));
    world.settle();
    assert_eq!(state(&world, &node), is("True", "Kubelet", &["node.kubernetes.io/disk-pressure:NoSchedule"]));

    world.pass(40, &[]);
    for kind in ["Ready", "DiskPressure", "PIDPressure"] {
        assert_eq!(super::condition(&world, &node, kind), ("Unknown".into(), "NodeStatusUnknown".into()), "{kind}");
    }
    assert_eq!(state(&world, &node).2, UNREACHABLE);
}

#[test]
fn nodes_get_taints_for_their_pressure() {
    let mut world = World::new();
    let node = World::key("", "nodes", "", "kubelet");
    let condition = |kind: &str| json!({"type": kind, "status": "True", "reason": "Kubelet"});
    world.put(&node, json!({"status": {"conditions": [condition("Ready"), condition("MemoryPressure")]}}));
    world.settle();
    assert_eq!(state(&world, &node), is("True", "Kubelet", &["node.kubernetes.io/memory-pressure:NoSchedule"]));
}

/// Changes of a Node by other clients do not count as heartbeats.
#[test]
fn a_cordon_is_not_a_heartbeat() {
    let mut world = World::new();
    let node = register(&mut world, "n1");
    report(&mut world, &node, "True", "AgentReady");

    world.pass(39, &[]);
    world.change(&node, |node| node["spec"]["unschedulable"] = json!(true));
    world.pass(1, &[]);
    assert_eq!(state(&world, &node).0, "Unknown");

    // A new node of the same name has its full timeout.
    world.delete(&node);
    world.pass(100, &[]);
    world.put(&node, json!({"metadata": {"uid": "another"}, "status": {}}));
    world.pass(39, &[]);
    assert_eq!(world.get(&node).expect("present")["status"]["conditions"], Value::Null);
}

/// A leader that has just started knows no heartbeats, so every node has its full timeout from the election on.
#[test]
fn a_leader_without_a_copy_starts_the_timeouts_again() {
    let mut world = World::new();
    let nodes = [register(&mut world, "live"), register(&mut world, "silent")];
    for node in &nodes {
        report(&mut world, node, "True", "AgentReady");
    }
    let ready = |world: &World| nodes.each_ref().map(|node| state(world, node).0);

    world.pass(39, &["live"]);
    world = world.listed();
    world.pass(39, &["live"]);
    assert_eq!(ready(&world), ["True", "True"]);

    world.pass(1, &["live"]);
    assert_eq!(ready(&world), ["True", "Unknown"]);
}
