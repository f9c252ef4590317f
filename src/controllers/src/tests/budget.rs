//! Tests how many Pods a disruption budget expects, by the kind of their owners.

use quilt_proto::Key;
use serde_json::{Value, json};

use super::{condition, status};
use crate::plan::pods::controller_reference;
use crate::view::work::Controller;
use crate::world::World;

/// Returns a cluster with a custom object, and the owner reference to that object.
fn start_with_database(subresources: &Value) -> (World, Value) {
    let mut world = World::new();
    world.node("n1");
    let names = json!({"plural": "databases", "singular": "database", "kind": "Database", "listKind": "DatabaseList"});
    let version = json!({"name": "v1", "served": true, "storage": true, "subresources": subresources});
    world.put(
        &World::key("apiextensions.k8s.io", "customresourcedefinitions", "", "databases.example.com"),
        json!({"spec": {"group": "example.com", "scope": "Namespaced", "names": names, "versions": [version]}}),
    );
    world.settle();

    let key = World::key("example.com", "databases", "default", "db");
    world.put(&key, json!({"spec": {"replicas": 2, "instances": 3}}));
    let reference = controller_reference("example.com/v1", "Database", &world.get(&key).expect("present"));
    (world, reference)
}

fn add_pod(world: &mut World, name: &str, owners: &[Value]) -> Key {
    let key = World::key("", "pods", "default", name);
    world.put(&key, json!({"metadata": {"ownerReferences": owners}}));
    world.run_pod(&key, "n1");
    key
}

fn budget_key() -> Key {
    World::key("policy", "poddisruptionbudgets", "default", "all")
}

/// Evicts one Pod after the other under a budget with `maxUnavailable: 1`, while the earlier Pods are still
/// terminating. Returns how many could be evicted.
fn count_evictions(world: &mut World) -> usize {
    world.put(&budget_key(), json!({"metadata": {"generation": 1}, "spec": {"maxUnavailable": 1, "selector": {}}}));

    let mut evicted = 0;
    for (pod, _) in world.all("", "pods") {
        let plan = world.plan(Controller::Budget, &budget_key());
        world.apply(&plan);
        if status(world, &budget_key())["disruptionsAllowed"] != 0 {
            let end = world.now.plus_secs(30);
            world.change(&pod, |pod| pod["metadata"]["deletionTimestamp"] = json!(end));
            evicted += 1;
        }
    }
    evicted
}

#[test]
fn the_scales_of_the_direct_owners_are_summed() {
    for replicas in [1, 2] {
        let (mut world, database) = start_with_database(&json!({"scale": {"specReplicasPath": ".spec.replicas"}}));
        for name in ["a", "b", "c"] {
            let key = World::key("apps", "statefulsets", "default", name);
            world.put(&key, json!({"metadata": {"ownerReferences": [database]}, "spec": {"replicas": replicas}}));
            let owners = [controller_reference("apps/v1beta1", "StatefulSet", &world.get(&key).expect("present"))];
            for ordinal in 0..replicas {
                add_pod(&mut world, &format!("{name}-{ordinal}"), &owners);
            }
        }

        assert_eq!(count_evictions(&mut world), 1, "{replicas}");
    }
}

#[test]
fn a_custom_owner_counts_only_by_its_scale() {
    for (subresources, evictions, reason) in [
        (json!({"scale": {"specReplicasPath": ".spec.instances"}}), 1, "InsufficientPods"),
        (json!({"scale": {"specReplicasPath": ".spec.absent"}}), 0, "SyncFailed"),
        (json!({}), 0, "SyncFailed"),
    ] {
        let (mut world, database) = start_with_database(&subresources);
        for name in ["a", "b", "c"] {
            add_pod(&mut world, name, std::slice::from_ref(&database));
        }

        assert_eq!(count_evictions(&mut world), evictions, "{subresources}");
        assert_eq!(condition(&world, &budget_key(), "DisruptionAllowed").1, reason);
    }
}

#[test]
fn pods_without_an_owner_allow_no_eviction() {
    let mut world = World::new();
    world.node("n1");
    for name in ["a", "b", "c"] {
        add_pod(&mut world, name, &[]);
    }

    assert_eq!(count_evictions(&mut world), 0);
}

#[test]
fn a_disruption_that_does_not_happen_is_taken_back() {
    for (reason, expected) in [("PreemptionByScheduler", "False"), ("TerminationByKubelet", "True")] {
        let mut world = World::new();
        world.node("n1");
        let pod = add_pod(&mut world, "a", &[]);
        let target =
            json!({"type": "DisruptionTarget", "status": "True", "reason": reason, "lastTransitionTime": world.now});
        world.change(&pod, |pod| pod["status"]["conditions"] = json!([target]));

        world.pass(119, &["n1"]);
        assert_eq!(status(&world, &pod)["conditions"][0]["status"], "True");
        world.pass(1, &["n1"]);
        assert_eq!(status(&world, &pod)["conditions"][0]["status"], expected);
    }
}
