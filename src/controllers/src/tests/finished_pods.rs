//! Tests which finished Pods are deleted when there are too many.

use serde_json::json;

use super::workload;
use crate::reconcile::finished_pods;
use crate::view::work::Controller;
use crate::world::World;

/// Returns a cluster that keeps this many finished Pods, and in which five Pods were created one after another.
fn run_pods(kept_max: Option<usize>) -> World {
    let mut world = World::new();
    world.settings.finished_pods_max = kept_max;
    for (name, status) in [
        ("running", json!({"phase": "Running"})),
        ("old", json!({"phase": "Succeeded"})),
        ("middle", json!({"phase": "Failed"})),
        ("new", json!({"phase": "Succeeded"})),
        ("evicted", json!({"phase": "Failed", "reason": "Evicted"})),
    ] {
        world.put(&World::key("", "pods", "default", name), json!({"spec": {}, "status": status}));
        world.pass(1, &[]);
    }
    world
}

fn list_pods(world: &World) -> String {
    world.cluster.resource("", "pods", "").map(|pod| pod.name()).collect::<Vec<_>>().join(" ")
}

#[test]
fn evicted_pods_go_first_and_then_the_oldest() {
    for (kept_max, left) in [
        (None, "evicted middle new old running"),
        (Some(4), "evicted middle new old running"),
        (Some(3), "middle new old running"),
        (Some(1), "new running"),
    ] {
        assert_eq!(list_pods(&run_pods(kept_max)), left, "{kept_max:?}");
    }
}

#[test]
fn a_lower_limit_applies_without_a_change_in_the_cluster() {
    let mut world = run_pods(Some(4));

    world.settings.finished_pods_max = Some(1);
    world.pass(20, &[]);
    assert_eq!(list_pods(&world), "new running");
}

#[test]
fn a_finalizer_keeps_its_pod_and_costs_no_other() {
    let mut world = run_pods(Some(3));
    let old = World::key("", "pods", "default", "old");
    world.change(&old, |pod| pod["metadata"]["finalizers"] = json!(["example.com/keep"]));

    world.settings.finished_pods_max = Some(2);
    world.pass(20, &[]);
    assert_eq!(list_pods(&world), "middle new old running");
    assert!(world.get(&old).expect("it stays")["metadata"]["deletionTimestamp"].is_string());
}

#[test]
fn pods_of_workloads_are_left_to_them() {
    let mut world = World::new();
    world.settings.finished_pods_max = Some(0);
    workload(&mut world, 1);
    world.settle();
    let (pod, _) = world.all("", "pods").remove(0);
    world.change(&pod, |pod| pod["status"]["phase"] = json!("Succeeded"));

    let key = finished_pods::key(&world.cluster).expect("valid");
    assert!(world.plan(Controller::Termination, &key).writes.is_empty());
}

#[test]
fn an_old_pod_that_has_just_ended_goes_last_unless_its_clock_is_wrong() {
    for (ahead_secs, left) in [(0, "running"), (60, "running"), (86_400, "new")] {
        let mut world = run_pods(Some(1));
        let state = json!({"terminated": {"exitCode": 0, "finishedAt": world.now.plus_secs(ahead_secs).rfc3339()}});
        let status = json!({"phase": "Succeeded", "containerStatuses": [{"name": "a", "state": state}]});
        world.change(&World::key("", "pods", "default", "running"), |pod| pod["status"] = status);

        world.pass(20, &[]);
        assert_eq!(list_pods(&world), left);
    }
}

#[test]
fn the_failure_that_a_job_backs_off_from_outlasts_later_pods() {
    let mut world = World::new();
    world.settings.finished_pods_max = Some(1);
    super::job::job(&mut world, &json!({}));
    world.settle();
    let (failed, _) = world.all("", "pods").remove(0);
    world.change(&failed, |pod| pod["status"]["phase"] = json!("Failed"));
    world.pass(1, &[]);

    world.put(&World::key("", "pods", "default", "later"), json!({"spec": {}, "status": {"phase": "Succeeded"}}));
    world.pass(1, &[]);
    assert_eq!(list_pods(&world), failed.parts().name);
}
