//! Tests of PersistentVolumeClaims whose volume starts as a clone of another or is restored from a backup, and of
//! claims that ask for backups although their driver makes none.

use quilt_objects::rules::validate::Rules;
use quilt_proto::Key;
use quilt_values::volumes::{BACKUP_EVERY, RESTORE_SUFFIX, SELECTED_NODE, SOURCE};
use quilt_values::well_known::LOCAL_VOLUMES;
use serde_json::{Value, json};

use crate::view::work::Controller;
use crate::world::World;

/// Returns a simulated cluster with the claim `original` of 2 GiB on the node `n1`.
fn start() -> World {
    let mut world = World::new();
    world.node("n1");
    world.node("n2");
    let class = json!({"provisioner": LOCAL_VOLUMES, "volumeBindingMode": "WaitForFirstConsumer"});
    world.put(&World::key("storage.k8s.io", "storageclasses", "", "local"), class);
    add_claim(&mut world, "original", "2Gi", "n1", &Value::Null);
    world
}

fn add_claim(world: &mut World, name: &str, size: &str, node: &str, source: &Value) -> Key {
    let key = World::key("", "persistentvolumeclaims", "default", name);
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}},
        "storageClassName": "local", "dataSource": source});
    let metadata = json!({"annotations": {SELECTED_NODE: node}});
    world.put(&key, json!({"metadata": metadata, "spec": spec, "status": {"phase": "Pending"}}));
    world.settle();
    key
}

/// Returns the node of a claim's volume, and the annotation that says where the volume's initial data comes from.
fn describe_volume(world: &World, claim: &Key) -> Option<(Value, Value)> {
    let volume =
        world.get(&World::key("", "persistentvolumes", "", world.get(claim)?["spec"]["volumeName"].as_str()?))?;
    let source = serde_json::from_str(volume["metadata"]["annotations"][SOURCE].as_str().unwrap_or("null")).ok()?;
    Some((volume["spec"]["csi"]["volumeAttributes"]["node"].clone(), source))
}

fn list_messages(world: &World, claim: &Key) -> String {
    world.plan(Controller::Claim, claim).events.into_iter().map(|event| event.message).collect()
}

#[test]
fn a_clone_is_beside_its_source() {
    let mut world = start();
    let clone =
        add_claim(&mut world, "clone", "2Gi", "n2", &json!({"kind": "PersistentVolumeClaim", "name": "original"}));

    let uid = "uid-persistentvolumeclaims-original";
    let source = json!({"volume": format!("pvc-{uid}"), "original": [format!("pvc-{uid}"), uid]});
    assert_eq!(describe_volume(&world, &clone), Some((json!("n1"), source)));
}

#[test]
fn a_clone_without_its_data_gets_no_volume() {
    for (size, kind, name, rules, why) in [
        ("1Gi", "PersistentVolumeClaim", "original", Rules::LATEST, "is larger"),
        ("2Gi", "PersistentVolumeClaim", "none", Rules::LATEST, "does not exist"),
        ("2Gi", "PersistentVolumeClaim", "thief", Rules::LATEST, "is not bound"),
        ("2Gi", "VolumeSnapshot", "original", Rules::LATEST, "is not supported"),
        ("2Gi", "PersistentVolumeClaim", "original", Rules::LEVEL_2, "feature level 3"),
    ] {
        let mut world = start();
        world.settings.rules = rules;
        let thief = json!({"spec": {"volumeName": "pvc-uid-persistentvolumeclaims-original"}});
        world.put(&World::key("", "persistentvolumeclaims", "default", "thief"), thief);

        let clone = add_claim(&mut world, "clone", size, "n1", &json!({"kind": kind, "name": name}));
        assert_eq!(describe_volume(&world, &clone), None, "{why}");
        assert!(list_messages(&world, &clone).contains(why), "{why}");
    }
}

#[test]
fn a_backup_is_restored_once() {
    let mut world = start();
    let order = World::key("", "configmaps", "default", &format!("data{RESTORE_SUFFIX}"));
    world.put(&order, json!({"data": {"claim": "original"}}));
    let claim = add_claim(&mut world, "data", "1Gi", "n2", &Value::Null);
    assert!(list_messages(&world, &claim).contains("lacks the key backup"));

    world.put(&order, json!({"data": {"claim": "original", "backup": "0123abcd", "volume": "of-another-namespace"}}));
    add_claim(&mut world, "data", "1Gi", "n2", &Value::Null);
    let source = json!({"claim": "original", "backup": "0123abcd"});
    assert_eq!(describe_volume(&world, &claim), Some((json!("n2"), source)));
    assert_eq!(world.get(&order), None);
}

#[test]
fn a_claim_of_another_driver_is_warned() {
    let mut world = start();
    let claim = World::key("", "persistentvolumeclaims", "default", "original");
    world.change(&claim, |claim| claim["metadata"]["annotations"][BACKUP_EVERY] = json!("1h"));
    assert_eq!(list_messages(&world, &claim), "");

    let volume = world.all("", "persistentvolumes").remove(0).0;
    world.change(&volume, |volume| volume["spec"]["csi"]["driver"] = json!("disks"));
    assert!(list_messages(&world, &claim).contains("has no effect"));
}
