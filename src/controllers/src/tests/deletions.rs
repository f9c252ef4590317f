//! Tests which object versions are preconditions of a controller's deletion, and how much one plan (the transaction of
//! one reconcile) deletes.

use quilt_proto::Key;
use quilt_values::well_known::LOCAL_VOLUMES;
use serde_json::json;

use super::daemonset::daemon_set;
use super::{deployment, workload};
use crate::plan::{Plan, Write};
use crate::view::work::Controller;
use crate::world::World;

fn count_deletions(plan: &Plan) -> usize {
    plan.writes.iter().filter(|write| matches!(write, Write::Delete { .. })).count()
}

/// Creates a volume on the node `n1`, whose claim `data` is gone.
fn create_left_volume(world: &mut World, policy: &str) -> Key {
    let key = World::key("", "persistentvolumes", "", "disk");
    let metadata = json!({"annotations": {"volumes.quilt.sh/keep-deleted": "false"}});
    let spec = json!({
        "claimRef": {"namespace": "default", "name": "data", "uid": "uid-persistentvolumeclaims-data"},
        "csi": {"driver": LOCAL_VOLUMES, "volumeHandle": "disk", "volumeAttributes": {"node": "n1"}},
        "persistentVolumeReclaimPolicy": policy,
    });
    world.put(&key, json!({"metadata": metadata, "spec": spec, "status": {"phase": "Bound"}}));
    key
}

#[test]
fn a_volume_is_not_released_after_its_claim_has_returned() {
    for policy in ["Retain", "Delete"] {
        let mut world = World::new();
        world.node("n1");
        let volume = create_left_volume(&mut world, policy);
        let plan = world.plan(Controller::Volume, &volume);

        world.put(&World::key("", "persistentvolumeclaims", "default", "data"), json!({}));
        assert!(!world.commit(&plan), "{policy}: {plan}");
    }
}

#[test]
fn nothing_is_deleted_for_a_node_that_has_returned() {
    let mut world = World::new();
    let node = world.node("n1");
    let pod = World::key("", "pods", "default", "single");
    world.put(&pod, json!({"spec": {"nodeName": "n1"}}));
    let mut works = vec![(Controller::Termination, pod), (Controller::Workload, workload(&mut world, 1))];
    world.settle();
    world.run_pods("n1");

    // Leave the DaemonSet's Pod unbound, because a DaemonSet deletes its Pod for a missing node only if that Pod is not
    // bound yet.
    works.push((Controller::DaemonSet, daemon_set(&mut world, &json!({"type": "OnDelete"}), &json!({}))));
    world.settle();
    works.push((Controller::Volume, create_left_volume(&mut world, "Delete")));
    world.delete(&node);

    for (controller, key) in works {
        let plan = world.plan(controller, &key);
        world.node("n1");
        assert!(!world.commit(&plan), "{plan}");

        world.delete(&node);
        assert!(world.commit(&plan), "{plan}");
    }
}

#[test]
fn one_plan_deletes_few_large_pods() {
    for (padding, deleted) in [(0, 6), (800_000, 3)] {
        let mut world = World::new();
        deployment(&mut world, 6, "web:1", &json!({}));
        world.settle();
        for (pod, _) in world.all("", "pods") {
            world.change(&pod, |pod| pod["spec"]["containers"][0]["args"] = json!(["x".repeat(padding)]));
        }
        let (set, _) = world.all("apps", "replicasets").remove(0);
        world.change(&set, |set| set["spec"]["replicas"] = json!(0));

        let plan = world.plan(Controller::ReplicaSet, &set);
        assert_eq!(count_deletions(&plan), deleted);
        assert!(plan.size.bytes < 8 << 10, "deletions do not count for the pace");
    }
}

#[test]
fn a_namespace_with_large_objects_is_emptied_by_several_plans() {
    let mut world = World::new();
    for name in ["a", "b", "c", "d", "e"] {
        world.put(&World::key("", "configmaps", "old", name), json!({"data": {"text": "x".repeat(800_000)}}));
    }
    let namespace = World::key("", "namespaces", "", "old");
    let metadata = json!({"deletionTimestamp": world.now.rfc3339()});
    let spec = json!({"finalizers": ["kubernetes"]});
    world.put(&namespace, json!({"metadata": metadata, "spec": spec, "status": {"phase": "Terminating"}}));
    assert_eq!(count_deletions(&world.plan(Controller::Namespace, &namespace)), 3);

    world.settle();
    assert_eq!(world.all("", "configmaps").len(), 0);
}
