//! Claims, the volumes that they get, and what is left of both.

use quilt_objects::well_known::{DEFAULT_CLASS, LOCAL_VOLUMES};
use quilt_proto::Key;
use serde_json::{Value, json};

use crate::world::World;

fn add_default_class(world: &mut World) {
    let class = json!({"metadata": {"annotations": {(DEFAULT_CLASS): "true"}}, "provisioner": LOCAL_VOLUMES});
    world.put(&World::key("storage.k8s.io", "storageclasses", "", "local-path"), class);
}

fn claim(world: &mut World, mode: &str, storage: &str) -> Key {
    let key = World::key("", "persistentvolumeclaims", "default", "data");
    let spec = json!({"accessModes": [mode], "resources": {"requests": {"storage": storage}}});
    world.put(&key, json!({"spec": spec, "status": {"phase": "Pending"}}));
    key
}

/// A new Pod that uses the claim.
fn pod(world: &mut World) -> Key {
    let key = World::key("", "pods", "default", "db");
    let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
    let spec = json!({"containers": [{"name": "main"}], "volumes": [volume]});
    world.put(&key, json!({"spec": spec, "status": {"phase": "Pending"}}));
    key
}

fn phase(world: &World, key: &Key) -> Value {
    world.get(key).expect("present")["status"]["phase"].clone()
}

/// A claim gets its volume on the node of the first Pod that uses it, and keeps it as long as one does. The data is
/// deleted after the claim, and the volume after the data.
#[test]
fn a_claim_gets_a_directory_of_a_node() {
    let mut world = World::new();
    world.node("n1");
    let claim = claim(&mut world, "ReadWriteOnce", "1Gi");
    world.settle();
    assert_eq!(world.get(&claim).expect("present")["spec"]["storageClassName"], Value::Null);
    add_default_class(&mut world);
    let pod = pod(&mut world);
    world.settle();
    assert_eq!(world.get(&claim).expect("present")["spec"]["storageClassName"], "local-path");
    assert_eq!(phase(&world, &claim), "Pending", "the Pod has no node");
    world.run_pod(&pod, "n1");
    world.settle();

    let bound = world.get(&claim).expect("present");
    let name = bound["spec"]["volumeName"].as_str().expect("a volume").to_owned();
    assert_eq!((&bound["status"]["phase"], &bound["status"]["capacity"]["storage"]), (&json!("Bound"), &json!("1Gi")));
    let key = World::key("", "persistentvolumes", "", &name);
    let volume = world.get(&key).expect("present");
    assert_eq!((&volume["status"]["phase"], &volume["spec"]["claimRef"]["name"]), (&json!("Bound"), &json!("data")));
    let terms = &volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"];
    assert_eq!(terms[0]["matchExpressions"][0]["values"], json!(["n1"]));

    let now = world.now.rfc3339();
    world.change(&claim, |claim| claim["metadata"]["deletionTimestamp"] = json!(now));
    world.settle();
    assert!(world.get(&claim).is_some(), "a Pod uses it");
    // Pod Security does not keep the data from being deleted.
    world.settings.pod_security_floor = Some(quilt_objects::admission::pod_security::Level::Restricted);
    world.delete(&pod);
    world.settle();
    assert!(world.get(&claim).is_none());
    assert_eq!(phase(&world, &key), "Released");
    let cleaner = World::key("", "pods", "kube-system", &format!("delete-{name}"));
    assert_eq!(world.get(&cleaner).expect("present")["spec"]["nodeName"], "n1");
    world.change(&cleaner, |pod| pod["status"]["phase"] = json!("Succeeded"));
    world.settle();
    assert!(world.get(&key).is_none() && world.all("", "pods").is_empty());
}

/// The volume goes with its node, and a directory is never shared between nodes.
#[test]
fn a_volume_belongs_to_one_node() {
    let mut world = World::new();
    let node = world.node("n1");
    add_default_class(&mut world);
    let key = claim(&mut world, "ReadWriteMany", "1Gi");
    let pod = pod(&mut world);
    world.run_pod(&pod, "n1");
    world.settle();
    assert_eq!(phase(&world, &key), "Pending");
    claim(&mut world, "ReadWriteOncePod", "1Gi");
    world.settle();
    assert_eq!(phase(&world, &key), "Bound");
    world.delete(&pod);
    world.delete(&key);
    world.settle();
    assert_eq!(world.all("", "persistentvolumes").len(), 1);
    world.delete(&node);
    world.settle();
    assert!(world.all("", "persistentvolumes").is_empty());
}

/// Of the volumes that users have created, a claim gets the smallest one that suits it. It is kept after the claim.
#[test]
fn a_claim_gets_an_existing_volume() {
    let mut world = World::new();
    let mut volumes = Vec::new();
    for (name, storage, mode) in [
        ("large", "20Gi", "ReadWriteOnce"),
        ("small", "1Gi", "ReadWriteOnce"),
        ("fits", "5Gi", "ReadWriteOnce"),
        ("shared", "5Gi", "ReadOnlyMany"),
    ] {
        let key = World::key("", "persistentvolumes", "", name);
        let spec = json!({"capacity": {"storage": storage}, "accessModes": [mode], "hostPath": {"path": "/srv"}});
        world.put(&key, json!({"spec": spec}));
        volumes.push(key);
    }
    world.settle();
    assert_eq!(phase(&world, &volumes[0]), "Available");
    let key = claim(&mut world, "ReadWriteOnce", "2Gi");
    world.settle();
    assert_eq!(world.get(&key).expect("present")["spec"]["volumeName"], "fits");
    let phases = |world: &World| volumes.iter().map(|key| phase(world, key)).collect::<Vec<_>>();
    assert_eq!(phases(&world), ["Available", "Available", "Bound", "Available"]);
    world.delete(&key);
    world.settle();
    assert_eq!(phases(&world), ["Available", "Available", "Released", "Available"]);
    claim(&mut world, "ReadWriteOnce", "2Gi");
    world.change(&key, |claim| claim["metadata"]["uid"] = json!("another"));
    world.settle();
    assert_eq!(world.get(&key).expect("present")["spec"]["volumeName"], "large", "a released volume is not free");
}
