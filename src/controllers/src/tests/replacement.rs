//! Tests of the plans that replace a Pod: when that of a `ReplicaSet` (*set*) also writes the status of its Deployment,
//! and when a plan *lingers*, which means that it waits briefly for a later one.

use quilt_proto::Key;
use serde_json::json;

use super::{deployment, set_image, status};
use crate::plan::Plan;
use crate::view::entropy::Entropy;
use crate::view::work::Controller;
use crate::world::World;

/// Returns a world with a Deployment of three running Pods, and the keys of the Deployment and of its set.
fn start() -> (World, Key, Key) {
    let mut world = World::new();
    world.node("n1");
    let key = deployment(&mut world, 3, "web:1", &json!({"maxSurge": 1, "maxUnavailable": 0}));
    world.settle();
    world.run_pods("n1");
    world.settle();

    let (set, _) = world.all("apps", "replicasets").remove(0);
    (world, key, set)
}

/// Deletes a Pod of a set, and returns the plan that replaces it.
fn plan_replacement(world: &mut World, set: &Key) -> Plan {
    let mut pods = world.all("", "pods").into_iter();
    let (pod, _) = pods.find(|(pod, _)| pod.parts().name.starts_with(set.parts().name)).expect("a Pod");
    world.delete(&pod);

    let mut plan = world.plan(Controller::ReplicaSet, set);
    world.follow_up(&mut plan, &(Controller::ReplicaSet, set.clone()), &Entropy::new(1));
    plan
}

fn list_written(plan: &Plan) -> Vec<&str> {
    plan.writes.iter().map(|write| write.key().parts().resource).collect()
}

#[test]
fn one_plan_replaces_a_pod_and_leaves_no_status_to_write() {
    let (mut world, key, set) = start();
    let plan = plan_replacement(&mut world, &set);
    assert_eq!(list_written(&plan), ["pods", "replicasets", "deployments"]);

    world.apply(&plan);
    assert_eq!(status(&world, &key)["replicas"], 3);
    assert_eq!(status(&world, &key)["readyReplicas"], 2);
    assert!(world.plan(Controller::ReplicaSet, &set).writes.is_empty());
    assert!(world.plan(Controller::Deployment, &key).writes.is_empty());
}

#[test]
fn the_plan_is_rejected_if_the_deployment_has_changed() {
    let (mut world, key, set) = start();
    let plan = plan_replacement(&mut world, &set);

    set_image(&mut world, &key, "web:2");
    assert!(!world.commit(&plan));
}

#[test]
fn a_reviewed_deployment_writes_its_own_status() {
    let (mut world, _, set) = start();
    world.review(|_, _| Ok(None));

    assert_eq!(list_written(&plan_replacement(&mut world, &set)), ["pods", "replicasets"]);
}

#[test]
fn a_deployment_with_a_plan_writes_its_own_status() {
    let (mut world, key, set) = start();
    world.change(&key, |object| object["metadata"]["generation"] = json!(2));

    assert_eq!(list_written(&plan_replacement(&mut world, &set)), ["pods", "replicasets"]);
}

#[test]
fn a_deployment_with_large_sets_writes_its_own_status() {
    let (mut world, _, set) = start();
    world.change(&set, |object| object["metadata"]["annotations"]["note"] = json!("x".repeat(600 << 10)));

    assert_eq!(list_written(&plan_replacement(&mut world, &set)), ["pods", "replicasets"]);
}

#[test]
fn a_deployment_with_many_sets_writes_its_own_status() {
    for (count, expected) in [(16, &["pods", "replicasets", "deployments"][..]), (17, &["pods", "replicasets"])] {
        let (mut world, key, set) = start();
        world.change(&key, |deployment| deployment["spec"]["revisionHistoryLimit"] = json!(100));

        for number in 1..count {
            let mut old = world.get(&set).expect("the set");
            let name = format!("old-{number}");
            old["metadata"]["name"] = json!(name);
            old["metadata"]["uid"] = json!(name);
            old["metadata"]["annotations"] = json!({});
            old["spec"]["replicas"] = json!(0);
            old["spec"]["template"]["spec"]["containers"][0]["image"] = json!(name);
            old["status"] = json!({"replicas": 0});
            world.put(&World::key("apps", "replicasets", set.parts().namespace, &name), old);
        }
        world.settle();

        assert_eq!(world.all("apps", "replicasets").len(), count);
        assert_eq!(list_written(&plan_replacement(&mut world, &set)), expected);
    }
}

#[test]
fn a_deployment_in_a_rollout_writes_its_own_status() {
    let (mut world, key, set) = start();
    set_image(&mut world, &key, "web:2");
    world.settle();

    assert_eq!(list_written(&plan_replacement(&mut world, &set)), ["pods", "replicasets"]);
}

/// A plan lingers only if it does no more than forget a Pod that was already terminating.
#[test]
fn only_the_end_of_a_terminating_pod_lingers() {
    let (mut world, _, set) = start();
    let service = World::key("", "services", "default", "web");
    world.put(&service, json!({"spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}}));
    world.settle();
    let list_lingering = |world: &World| {
        let plans = [world.plan(Controller::ReplicaSet, &set), world.plan(Controller::Endpoints, &service)];
        assert!(plans.iter().all(|plan| !plan.writes.is_empty()));
        plans.map(|plan| plan.can_linger())
    };
    let pods = world.all("", "pods");

    world.change(&pods[0].0, |pod| pod["metadata"]["deletionTimestamp"] = json!("2100-01-01T00:00:00Z"));
    assert_eq!(list_lingering(&world), [false, false], "a Pod begins to terminate");

    world.settle();
    world.delete(&pods[0].0);
    assert_eq!(list_lingering(&world), [true, true], "that Pod is removed");

    world.change(&pods[1].0, |pod| pod["status"]["conditions"] = json!([]));
    assert_eq!(list_lingering(&world), [false, false], "another Pod is not ready");
}
