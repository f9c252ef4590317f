//! Tests of the PersistentVolumeClaims of StatefulSets, and of how long they are kept.

use quilt_objects::admission::review::Operation;
use quilt_proto::Key;
use serde_json::{Value, json};

use super::hindered_owners::refuse;
use super::statefulset::stateful_set;
use crate::view::work::Controller;
use crate::world::World;

/// Creates a StatefulSet of two Pods with one claim template and the given retention policy.
pub(super) fn with_claims(world: &mut World, when_deleted: &str, when_scaled: &str) -> Key {
    let template = json!({"metadata": {"name": "data", "labels": {"tier": "disk"}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    let policy = json!({"whenDeleted": when_deleted, "whenScaled": when_scaled});
    let changes = json!({"podManagementPolicy": "Parallel", "volumeClaimTemplates": [template],
        "persistentVolumeClaimRetentionPolicy": policy});
    stateful_set(world, 2, &changes)
}

fn claims(world: &World) -> Vec<String> {
    world.all("", "persistentvolumeclaims").iter().map(|(key, _)| key.parts().name.to_owned()).collect()
}

/// Lets the controllers and the node `n1` work for several rounds.
fn run(world: &mut World) {
    for _ in 0..5 {
        world.settle();
        world.run_pods("n1");
    }
    world.settle();
}

/// Each Pod has its claim as a volume. A later Pod of the same ordinal gets the same claim, and a missing claim is
/// created while its Pod waits for a node.
#[test]
fn each_ordinal_has_its_claim() {
    let mut world = World::new();
    world.node("n1");
    with_claims(&mut world, "Retain", "Retain");
    world.settle();
    assert_eq!(claims(&world), ["data-db-0", "data-db-1"]);
    let claim = World::key("", "persistentvolumeclaims", "default", "data-db-1");
    assert_eq!(world.get(&claim).expect("present")["metadata"]["labels"], json!({"app": "db", "tier": "disk"}));

    let pod = World::key("", "pods", "default", "db-1");
    let volumes = |world: &World| world.get(&pod).expect("present")["spec"]["volumes"].clone();
    let expected = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data-db-1"}});
    assert!(volumes(&world).as_array().expect("a list").contains(&expected));

    world.delete(&claim);
    world.settle();
    assert_eq!(claims(&world), ["data-db-0", "data-db-1"]);

    run(&mut world);
    let uid = world.get(&claim).expect("present")["metadata"]["uid"].clone();
    world.delete(&pod);
    run(&mut world);
    assert!(volumes(&world).as_array().expect("a list").contains(&expected));
    assert_eq!(world.get(&claim).expect("present")["metadata"]["uid"], uid);
}

/// Checks which claims remain after a StatefulSet was scaled to one Pod, and after it was deleted.
#[test]
fn claims_are_kept_as_the_policy_says() {
    let both: &[&str] = &["data-db-0", "data-db-1"];
    let first: &[&str] = &["data-db-0"];
    let none: &[&str] = &[];

    for (when_deleted, when_scaled, scaled, deleted) in [
        ("Retain", "Retain", both, both),
        ("Retain", "Delete", first, first),
        ("Delete", "Retain", both, none),
        ("Delete", "Delete", first, none),
    ] {
        let mut world = World::new();
        world.node("n1");
        let key = with_claims(&mut world, when_deleted, when_scaled);
        run(&mut world);

        world.change(&key, |set| set["spec"]["replicas"] = json!(1));
        run(&mut world);
        assert_eq!(claims(&world), scaled, "scaled, {when_deleted} {when_scaled}");

        world.delete(&key);
        run(&mut world);
        assert_eq!(claims(&world), deleted, "deleted, {when_deleted} {when_scaled}");
        assert!(world.all("", "pods").is_empty());
    }
}

/// Scaling up again while a Pod is still terminating keeps its claim, and a changed policy applies to existing claims.
#[test]
fn a_changed_mind_keeps_the_claim() {
    let mut world = World::new();
    world.node("n1");
    let key = with_claims(&mut world, "Retain", "Delete");
    run(&mut world);
    let scale = |world: &mut World, replicas: i64| {
        world.change(&key, |set| set["spec"]["replicas"] = json!(replicas));
        world.settle();
    };
    let claim = World::key("", "persistentvolumeclaims", "default", "data-db-1");
    let before = world.get(&claim).expect("present");

    scale(&mut world, 1);
    let owners = |world: &World| world.get(&claim).expect("present")["metadata"]["ownerReferences"].clone();
    assert_eq!(owners(&world)[0]["kind"], "Pod");

    scale(&mut world, 2);
    run(&mut world);
    assert_eq!(owners(&world), Value::Null);
    assert_eq!(world.all("", "pods").len(), 2);
    assert_eq!(world.get(&claim).expect("present")["metadata"]["uid"], before["metadata"]["uid"]);

    world.change(&key, |set| set["spec"]["persistentVolumeClaimRetentionPolicy"]["whenDeleted"] = json!("Delete"));
    world.settle();
    assert_eq!(owners(&world)[0]["kind"], "StatefulSet");
}

#[test]
fn templates_of_one_name_share_a_claim() {
    let mut world = World::new();
    let key = with_claims(&mut world, "Retain", "Retain");
    world.settle();
    world.change(&key, |set| {
        set["spec"]["volumeClaimTemplates"] = json!(vec![set["spec"]["volumeClaimTemplates"][0].clone(); 50]);
        set["spec"]["persistentVolumeClaimRetentionPolicy"]["whenDeleted"] = json!("Delete");
    });

    let plan = world.plan(Controller::StatefulSet, &key);
    assert_eq!(plan.writes.iter().filter(|write| write.key().parts().resource == "persistentvolumeclaims").count(), 2);
}

#[test]
fn pods_that_are_wanted_again_keep_their_claims_behind_an_unready_pod() {
    let mut world = World::new();
    world.node("n1");
    let key = with_claims(&mut world, "Retain", "Delete");
    world.change(&key, |set| set["spec"]["podManagementPolicy"] = json!("OrderedReady"));
    world.change(&key, |set| set["spec"]["replicas"] = json!(3));
    run(&mut world);
    let [unready, running, terminating] = ["db-0", "db-1", "db-2"].map(|name| World::key("", "pods", "default", name));

    world.change(&key, |set| set["spec"]["replicas"] = json!(1));
    world.settle();
    world.change(&unready, |pod| pod["status"]["conditions"][0]["status"] = json!("False"));
    world.change(&key, |set| set["spec"]["replicas"] = json!(3));
    world.settle();

    world.delete(&running);
    world.delete(&terminating);
    world.settle();
    assert_eq!(claims(&world), ["data-db-0", "data-db-1", "data-db-2"]);
}

#[test]
fn claims_get_the_owners_and_finalizers_of_their_template() {
    for (uid, expected) in [("u1", 2), ("", 0)] {
        let mut world = World::new();
        let key = with_claims(&mut world, "Delete", "Delete");
        let owners =
            json!([{"apiVersion": "a.example/v1", "kind": "Db", "name": "db", "uid": uid, "controller": true}]);
        let metadata = json!({"name": "data", "ownerReferences": owners, "finalizers": ["a.example/keep"]});
        world.change(&key, |set| set["spec"]["volumeClaimTemplates"][0]["metadata"] = metadata);
        world.settle();

        assert_eq!(claims(&world).len(), expected, "an owner without a uid is invalid");
        for (_, claim) in world.all("", "persistentvolumeclaims") {
            assert_eq!(claim["metadata"]["ownerReferences"], owners);
            assert_eq!(claim["metadata"]["finalizers"][0], "a.example/keep");
        }
    }
}

#[test]
fn a_wanted_pod_is_not_deleted_while_it_owns_its_claim() {
    let mut world = World::new();
    world.node("n1");
    let key = with_claims(&mut world, "Retain", "Delete");
    world.change(&key, |set| set["spec"]["podManagementPolicy"] = json!("OrderedReady"));
    run(&mut world);
    let claim = World::key("", "persistentvolumeclaims", "default", "data-db-0");
    let before = world.get(&claim).expect("present");

    world.change(&key, |set| set["spec"]["replicas"] = json!(0));
    world.settle();
    refuse(&mut world, Operation::Update, "persistentvolumeclaims");
    world.change(&key, |set| set["spec"]["replicas"] = json!(1));
    let pod = World::key("", "pods", "default", "db-0");
    world.change(&pod, |pod| pod["status"] = json!({"phase": "Failed"}));
    world.settle();

    world.stop_reviewing();
    world.pass(10, &["n1"]);
    run(&mut world);
    assert_eq!(world.get(&pod).expect("a new one")["status"]["phase"], "Running");
    assert_eq!(world.get(&claim).expect("present")["metadata"]["uid"], before["metadata"]["uid"]);
}

#[test]
fn claims_whose_owner_is_gone_are_not_created_without_end() {
    let mut world = World::new();
    let key = with_claims(&mut world, "Retain", "Retain");
    let owners = json!([{"apiVersion": "v1", "kind": "ConfigMap", "name": "gone", "uid": "gone"}]);
    world.change(&key, |set| set["spec"]["volumeClaimTemplates"][0]["metadata"]["ownerReferences"] = owners);

    world.settle();
    assert!(world.events.iter().any(|event| event.message.contains("new claims are deleted")), "{:?}", world.events);
}

#[test]
fn a_terminating_claim_is_reported_only_if_it_keeps_a_pod_from_being_created() {
    let mut world = World::new();
    with_claims(&mut world, "Retain", "Retain");
    world.settle();
    let has_failed = |world: &World| world.events.iter().any(|event| event.reason == "FailedCreate");

    world.change(&World::key("", "persistentvolumeclaims", "default", "data-db-1"), |claim| {
        claim["metadata"]["finalizers"] = json!(["example.com/hold"]);
        claim["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    });
    world.restart();
    world.settle();
    assert!(!has_failed(&world));

    world.delete(&World::key("", "pods", "default", "db-1"));
    world.settle();
    assert!(has_failed(&world));
}
