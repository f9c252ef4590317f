//! Tests of Deployment rollouts that are paused, scaled or hindered by admission.

use quilt_objects::admission::review::{Operation, Phase};
use quilt_proto::Key;
use quilt_values::field;
use quilt_values::status::Status;
use serde_json::{Value, json};

use super::{active, condition, deployment, set_image, status};
use crate::world::World;

/// Returns a cluster with one node and a Deployment that is completely rolled out.
fn start(replicas: i64) -> (World, Key) {
    let mut world = World::new();
    world.node("n1");
    let key = deployment(&mut world, replicas, "v1", &json!({"maxSurge": 1, "maxUnavailable": 0}));
    run_to_the_end(&mut world);
    (world, key)
}

/// Lets the controllers and the node work for enough rounds to complete a rollout.
fn run_to_the_end(world: &mut World) {
    world.settle();
    for _ in 0..8 {
        world.run_pods("n1");
        world.settle();
    }
}

/// Sets one field of the object at `key`, raises its generation, and lets the controllers settle.
fn edit(world: &mut World, key: &Key, path: &[&str], value: impl Into<Value>) {
    world.change(key, |object| {
        field::set(object, path, value);
        object["metadata"]["generation"] = json!(object["metadata"]["generation"].as_i64().expect("a number") + 1);
    });
    world.settle();
}

/// Installs a webhook that refuses `operation` on `resource`, but not on its subresources.
fn refuse(world: &mut World, operation: Operation, resource: &'static str) {
    world.review(move |_, asked| {
        let is_refused = asked.operation == operation && asked.kind.plural == resource && asked.subresource.is_empty();
        if is_refused { Err(Status::bad_request("no")) } else { Ok(None) }
    });
}

fn has_event(world: &World, reason: &str) -> bool {
    world.events.iter().any(|event| event.reason == reason)
}

#[test]
fn scaling_has_no_deadline() {
    let (mut world, key) = start(1);
    edit(&mut world, &key, &["spec", "replicas"], 3);

    world.pass(700, &["n1"]);
    assert_eq!(condition(&world, &key, "Progressing").1, "NewReplicaSetAvailable");
}

#[test]
fn the_deadline_counts_from_the_end_of_a_pause() {
    let (mut world, key) = start(1);
    set_image(&mut world, &key, "v2");
    world.settle();
    edit(&mut world, &key, &["spec", "paused"], true);
    world.pass(700, &["n1"]);

    edit(&mut world, &key, &["spec", "paused"], false);
    world.pass(599, &["n1"]);
    assert_eq!(condition(&world, &key, "Progressing").1, "DeploymentResumed");
    world.pass(2, &["n1"]);
    assert_eq!(condition(&world, &key, "Progressing").1, "ProgressDeadlineExceeded");

    edit(&mut world, &key, &["spec", "paused"], true);
    assert_eq!(condition(&world, &key, "Progressing").1, "ProgressDeadlineExceeded");
}

#[test]
fn a_paused_deployment_scales_its_youngest_set() {
    let (mut world, key) = start(0);
    edit(&mut world, &key, &["spec", "paused"], true);
    set_image(&mut world, &key, "v2");

    edit(&mut world, &key, &["spec", "replicas"], 2);
    assert_eq!(active(&world), 2);
}

#[test]
fn a_paused_rollout_keeps_its_old_pod_only_if_an_earlier_release_began_it() {
    for (generation, pods) in [(None, 2), (Some(1), 1)] {
        let (mut world, key) = start(1);
        set_image(&mut world, &key, "v2");
        world.settle();
        edit(&mut world, &key, &["spec", "paused"], true);

        for (pod, _) in world.all("", "pods") {
            world.change(&pod, |pod| pod["metadata"]["generation"] = json!(generation));
        }
        world.run_pods("n1");
        world.settle();
        assert_eq!(active(&world), pods);
    }
}

#[test]
fn a_refused_set_is_a_condition_and_an_event() {
    let (mut world, key) = start(1);
    refuse(&mut world, Operation::Create, "replicasets");
    set_image(&mut world, &key, "v2");

    world.settle();
    assert_eq!(condition(&world, &key, "Progressing"), ("False".into(), "ReplicaSetCreateError".into()));
    assert!(has_event(&world, "ReplicaSetCreateError"));
}

#[test]
fn an_old_set_that_cannot_shrink_leads_to_the_deadline() {
    let (mut world, key) = start(2);
    refuse(&mut world, Operation::Update, "replicasets");
    set_image(&mut world, &key, "v2");
    run_to_the_end(&mut world);

    world.pass(601, &["n1"]);
    assert_eq!(condition(&world, &key, "Progressing").1, "ProgressDeadlineExceeded");
}

#[test]
fn a_refused_deletion_of_an_old_pod_is_reported() {
    let (mut world, key) = start(1);
    refuse(&mut world, Operation::Delete, "pods");
    set_image(&mut world, &key, "v2");

    run_to_the_end(&mut world);
    assert_eq!(condition(&world, &key, "ReplicaFailure"), ("True".into(), "FailedDelete".into()));
    assert!(!has_event(&world, "SuccessfulDelete"));
}

#[test]
fn an_overwritten_annotation_neither_loops_nor_blocks() {
    let (mut world, key) = start(1);
    world.review(|_, asked| {
        let mut object = asked.object.clone();
        field::set(&mut object, &["metadata", "annotations", "team"], "theirs");
        Ok((asked.phase == Phase::Mutate && asked.kind.plural == "replicasets").then_some(object))
    });

    edit(&mut world, &key, &["metadata", "annotations", "team"], "ours");
    edit(&mut world, &key, &["spec", "replicas"], 2);
    assert_eq!(status(&world, &key)["replicas"], 2);
}

#[test]
fn a_set_that_no_longer_matches_is_released() {
    let (mut world, key) = start(1);
    let (set, _) = world.all("apps", "replicasets").remove(0);

    edit(&mut world, &set, &["metadata", "labels", "app"], "other");
    assert_eq!(world.get(&set).expect("present")["metadata"]["ownerReferences"], Value::Null);
    assert_eq!(status(&world, &key)["collisionCount"], 1);
}

#[test]
fn an_annotation_rolls_back() {
    let (mut world, key) = start(1);
    set_image(&mut world, &key, "v2");
    run_to_the_end(&mut world);

    edit(&mut world, &key, &["metadata", "annotations", "deprecated.deployment.rollback.to"], "0");
    assert_eq!(world.get(&key).expect("present")["spec"]["template"]["spec"]["containers"][0]["image"], "v1");
}

#[test]
fn scaling_does_not_revive_a_rollback_that_an_earlier_release_has_ignored() {
    let (mut world, key) = start(1);
    set_image(&mut world, &key, "v2");
    run_to_the_end(&mut world);
    world.change(&key, |object| object["metadata"]["annotations"]["deprecated.deployment.rollback.to"] = json!("0"));
    world.settle();

    edit(&mut world, &key, &["spec", "replicas"], 2);
    assert_eq!(world.get(&key).expect("present")["spec"]["template"]["spec"]["containers"][0]["image"], "v2");
}

#[test]
fn a_rollout_completes_although_its_old_set_must_stay() {
    let (mut world, key) = start(1);
    refuse(&mut world, Operation::Delete, "replicasets");
    edit(&mut world, &key, &["spec", "revisionHistoryLimit"], 0);
    set_image(&mut world, &key, "v2");

    run_to_the_end(&mut world);
    assert_eq!(condition(&world, &key, "Progressing").1, "NewReplicaSetAvailable");
    assert_eq!(world.all("apps", "replicasets").len(), 2);
}

#[test]
fn a_huge_list_of_revisions_is_cut() {
    const HISTORY: [&str; 3] = ["metadata", "annotations", "deployment.kubernetes.io/revision-history"];

    let (mut world, key) = start(0);
    let (set, _) = world.all("apps", "replicasets").remove(0);
    edit(&mut world, &set, &HISTORY, "7,".repeat(120_000) + "7");

    for image in ["v2", "v1"] {
        set_image(&mut world, &key, image);
        world.settle();
    }
    assert_eq!(field::text_or_empty(&world.get(&set).expect("present"), &HISTORY), "7,".repeat(999) + "1");
}

#[test]
fn the_pod_with_the_most_restarted_container_goes_first() {
    let (mut world, key) = start(4);
    let pods = world.all("", "pods");
    let restarts = [[2, 2, 0, 9], [2, 0, 1, 0], [2, 2, 8, 0], [3, 0, 0, 0]];
    for ((pod, _), [first, second, sidecar, setup]) in pods.iter().zip(restarts) {
        world.change(pod, |pod| {
            pod["spec"]["initContainers"] = json!([{"name": "sidecar", "restartPolicy": "Always"}, {"name": "setup"}]);
            pod["status"]["containerStatuses"] = json!([{"restartCount": first}, {"restartCount": second}]);
            pod["status"]["initContainerStatuses"] =
                json!([{"name": "sidecar", "restartCount": sidecar}, {"name": "setup", "restartCount": setup}]);
        });
    }

    for replicas in [3, 2, 1] {
        edit(&mut world, &key, &["spec", "replicas"], replicas);
        let pod = world.get(&pods[replicas].0);
        assert!(pod.is_none_or(|pod| pod["metadata"]["deletionTimestamp"].is_string()), "{replicas}");
    }
}
