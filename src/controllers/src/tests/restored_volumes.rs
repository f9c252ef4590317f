//! Tests of PersistentVolumes after the control plane was restored from a backup that was taken during their deletion.
//! Such a volume gets the reclaim policy `Retain`, until a user confirms the deletion by setting `Delete` again.

use quilt_proto::Key;
use serde_json::{Value, json};

use super::claim::bound_volume;
use crate::world::World;

/// Starts the deletion of a volume in some way. The arguments are the keys of the volume and of its claim.
type Accident = fn(&mut World, &Key, &Key);

/// Simulates a restore: raises the control plane's *epoch*, the number that changes with each restore. Every existing
/// object then counts as older than the restore.
fn restore(world: &mut World) {
    world.settings.epoch = world.cluster.revision().get() + 1;
    world.restart();
    world.settle();
}

fn mark_deleted(object: &mut Value) {
    object["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
}

fn read_policy(world: &World, volume: &Key) -> Option<Value> {
    Some(world.get(volume)?["spec"]["persistentVolumeReclaimPolicy"].clone())
}

/// Returns whether there is a Pod that is to delete the data of a volume.
fn has_cleaner(world: &World) -> bool {
    world
        .all("", "pods")
        .iter()
        .any(|(key, pod)| key.parts().name.starts_with("delete-") && pod["metadata"]["deletionTimestamp"].is_null())
}

#[test]
fn no_deletion_of_an_earlier_epoch_reaches_the_data() {
    let accidents: [(&str, Accident); 8] = [
        ("a deleted claim", |world, _, claim| world.delete(claim)),
        ("a terminating claim", |world, _, claim| world.change(claim, mark_deleted)),
        ("a cleaner that has not run", |world, _, claim| {
            world.delete(claim);
            world.settle();
            world.pass(world.settings.history_window_secs, &["n1"]);
            assert!(has_cleaner(world));
        }),
        ("a terminating namespace", |world, _, _| {
            let mut namespace = json!({"spec": {"finalizers": ["kubernetes"]}});
            mark_deleted(&mut namespace);
            world.put(&World::key("", "namespaces", "", "default"), namespace);
        }),
        ("a deleted owner", |world, _, claim| {
            let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "uid": "gone"});
            world.change(claim, |claim| claim["metadata"]["ownerReferences"] = json!([owner]));
        }),
        ("the Job of a restore", |world, _, claim| {
            let job = World::key("batch", "jobs", "default", "restore");
            let pod = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "main"}]}});
            world.put(&job, json!({"spec": {"suspend": true, "template": pod}}));
            let uid = world.get(&job).expect("present")["metadata"]["uid"].clone();
            let owner = json!({"apiVersion": "batch/v1", "kind": "Job", "name": "restore", "uid": uid});
            world.change(claim, |claim| claim["metadata"]["ownerReferences"] = json!([owner]));
        }),
        ("a deleted volume", |world, volume, _| world.change(volume, mark_deleted)),
        ("a volume of another driver", |world, volume, claim| {
            world.change(volume, |volume| volume["spec"]["csi"]["driver"] = json!("disks.example.org"));
            world.change(claim, mark_deleted);
        }),
    ];

    for (what, happen) in accidents {
        let (mut world, volume, claim) = bound_volume();
        happen(&mut world, &volume, &claim);
        restore(&mut world);
        world.pass(2 * world.settings.history_window_secs, &["n1"]);

        assert_eq!(read_policy(&world, &volume), Some(json!("Retain")), "{what}");
        assert!(!has_cleaner(&world), "{what}");
    }
}

#[test]
fn a_claim_that_was_scaled_away_keeps_its_data() {
    for (replicas, policy) in [(1, "Delete"), (0, "Retain")] {
        let (mut world, volume, claim) = bound_volume();
        let mut object = world.get(&claim).expect("present");
        world.delete(&claim);
        object["metadata"]["name"] = json!("data-my-db-0");
        world.put(&World::key("", "persistentvolumeclaims", "default", "data-my-db-0"), object);
        world.change(&volume, |volume| volume["spec"]["claimRef"]["name"] = json!("data-my-db-0"));

        let labels = json!({"app": "db"});
        let spec = json!({
            "replicas": replicas, "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"},
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "main"}]}},
        });
        world.put(&World::key("apps", "statefulsets", "default", "my-db"), json!({"spec": spec}));
        restore(&mut world);

        assert_eq!(read_policy(&world, &volume), Some(json!(policy)), "{replicas} replicas");
    }
}

#[test]
fn a_confirmed_deletion_goes_on() {
    let (mut world, volume, claim) = bound_volume();
    world.delete(&claim);
    restore(&mut world);

    world.change(&volume, |volume| volume["spec"]["persistentVolumeReclaimPolicy"] = json!("Delete"));
    world.settle();
    world.pass(world.settings.history_window_secs, &["n1"]);
    assert!(has_cleaner(&world));
}

#[test]
fn a_deletion_in_the_new_epoch_needs_no_confirmation() {
    let (mut world, _, claim) = bound_volume();
    restore(&mut world);

    world.delete(&claim);
    world.settle();
    world.pass(world.settings.history_window_secs, &["n1"]);
    assert!(has_cleaner(&world));
}

#[test]
fn a_second_restore_asks_again() {
    let (mut world, volume, claim) = bound_volume();
    restore(&mut world);
    world.delete(&claim);
    world.settle();

    restore(&mut world);
    assert_eq!(read_policy(&world, &volume), Some(json!("Retain")));
}
