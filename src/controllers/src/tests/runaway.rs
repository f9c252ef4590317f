//! Tests of owners, such as ReplicaSets, that keep repeating their work without converging. Such an owner is slowed
//! down by growing pauses or is stopped, and reports why.

use std::sync::atomic::{AtomicU64, Ordering};

use quilt_proto::Key;
use serde_json::{Value, json};

use super::admission::{create_service, mutate};
use super::daemonset::daemon_set;
use super::refused::{message, replica_set};
use super::statefulset::stateful_set;
use super::{active, deployment};
use crate::world::World;

const WEBHOOK: &str = "admission webhook \"test\"";

/// Asserts that both the owner's `condition` and an event name `cause`.
fn assert_reported(world: &World, owner: &Key, condition: &str, cause: &str) {
    let message = message(world, owner, condition).unwrap_or_default();
    assert!(message.contains(cause), "{owner:?}: {message:?} lacks {cause:?}");
    assert!(world.events.iter().any(|event| event.message.contains(cause)), "{:?}", world.events);
}

fn create_deployment(world: &mut World) -> Key {
    deployment(world, 3, "v1", &json!({"maxSurge": 1, "maxUnavailable": 0}))
}

fn pin_to_node(world: &mut World, owner: &Key, node: &str) {
    world.change(owner, |owner| {
        owner["spec"]["template"]["spec"]["nodeName"] = json!(node);
        owner["metadata"]["generation"] = json!(owner["metadata"]["generation"].as_u64().unwrap_or_default() + 1);
    });
}

/// Lets time pass one second at a time, while the nodes `a` and `b` send heartbeats.
fn pass_slowly(world: &mut World, seconds: u64) {
    for _ in 0..seconds {
        world.pass(1, &["a", "b"]);
    }
}

#[test]
fn an_object_that_its_owner_would_not_recognize_is_not_stored() {
    type Case = (fn(&mut World) -> Key, &'static str, fn(&mut Value), &'static str);
    let cases: [Case; 5] = [
        (create_deployment, "pods", |pod| pod["metadata"]["labels"] = json!({"a": "b"}), "the labels"),
        (create_deployment, "pods", |pod| pod["metadata"]["ownerReferences"] = json!([]), "the owner"),
        (
            create_deployment,
            "replicasets",
            |set| set["spec"]["template"]["spec"]["containers"][0]["image"] = json!("mirror/v1"),
            "the Pod template",
        ),
        (
            |world| daemon_set(world, &json!({"type": "OnDelete"}), &json!({})),
            "pods",
            |pod| pod["spec"]["affinity"] = json!({}),
            "the node affinity",
        ),
        (
            |world| stateful_set(world, 1, &json!({})),
            "pods",
            |pod| pod["metadata"]["labels"] = json!({"app": "db"}),
            "\"controller-revision-hash\"",
        ),
    ];

    for (create_owner, resource, change, changed) in cases {
        let mut world = World::new();
        world.node("a");
        mutate(&mut world, resource, change);
        let owner = create_owner(&mut world);
        world.settle();

        assert!(world.history.iter().all(|(key, _)| key.parts().resource != resource), "{changed}");
        let condition = if resource == "pods" { "ReplicaFailure" } else { "Progressing" };
        assert_reported(&world, &owner, condition, &format!("{WEBHOOK} changed {changed}"));

        world.stop_reviewing();
        world.pass(5, &["a"]);
        assert!(active(&world) > 0, "{changed}");
    }
}

#[test]
fn a_harmless_mutation_of_a_new_set_is_stored() {
    let mut world = World::new();
    mutate(&mut world, "replicasets", |set| set["metadata"]["labels"]["team"] = json!("a"));

    create_deployment(&mut world);
    world.settle();
    assert_eq!(active(&world), 3);
}

#[test]
fn pods_that_are_evicted_at_once_are_replaced_ever_more_slowly() {
    let mut world = World::new();
    let node = world.node("a");
    world.node("b");
    world.change(&node, |node| node["spec"]["taints"] = json!([{"key": "dedicated", "effect": "NoExecute"}]));
    let set = replica_set(&mut world, 3);
    pin_to_node(&mut world, &set, "a");
    world.settle();
    assert_eq!(world.all("", "pods").len(), 3 * 5);

    // The ReplicaSet now pauses before each replacement of its three Pods. Three pauses end within 10 s: after 1, 3 and
    // 7 s.
    pass_slowly(&mut world, 10);
    assert_eq!(world.all("", "pods").len(), 3 * 8);
    assert_reported(&world, &set, "ReplicaFailure", "do not tolerate the taint \"dedicated\" of their node \"a\"");

    pin_to_node(&mut world, &set, "b");
    world.settle();
    assert_eq!(active(&world), 3);
    assert_eq!(message(&world, &set, "ReplicaFailure"), None);
}

#[test]
fn a_missing_node_is_named() {
    let mut world = World::new();
    let set = replica_set(&mut world, 1);
    pin_to_node(&mut world, &set, "gone");

    for _ in 0..400 {
        if message(&world, &set, "ReplicaFailure").is_none() {
            world.pass(1, &[]);
        }
    }
    assert_reported(&world, &set, "ReplicaFailure", "their node \"gone\" does not exist");
}

#[test]
fn pods_that_have_run_are_replaced_at_once() {
    let mut world = World::new();
    world.node("a");
    replica_set(&mut world, 1);

    for _ in 0..20 {
        world.settle();
        world.run_pods("a");
        let (pod, _) = world.all("", "pods").pop().expect("a Pod");
        world.delete(&pod);
    }
    assert!(world.events.iter().all(|event| event.reason != "FailedCreate"));
}

#[test]
fn pending_pods_that_are_seldom_deleted_are_replaced_at_once() {
    let mut world = World::new();
    replica_set(&mut world, 1);
    world.settle();

    for _ in 0..10 {
        world.pass(120, &[]);
        let (pod, _) = world.all("", "pods").pop().expect("a Pod");
        world.delete(&pod);
        world.settle();
        assert_eq!(active(&world), 1);
    }
}

#[test]
fn a_fight_with_a_webhook_is_slowed_down() {
    let mut world = World::new();
    let calls = AtomicU64::new(0);
    mutate(&mut world, "endpoints", move |endpoints| {
        endpoints["metadata"]["labels"]["tier"] = json!(calls.fetch_add(1, Ordering::Relaxed).to_string());
    });
    create_service(&mut world);
    world.settle();
    pass_slowly(&mut world, 10);

    assert_eq!(world.history.iter().filter(|(key, _)| key.parts().resource == "endpoints").count(), 1 + 8);
    let cause = format!("updates of endpoints \"web\" are undone; its objects are changed by {WEBHOOK}");
    assert!(world.events.iter().any(|event| event.message.contains(&cause)), "{:?}", world.events);
}
