//! Tests of PersistentVolumeClaims, the volumes that they get, and the deletion of both. A *world* is a cluster in
//! memory with its controllers. A volume of the built-in provisioner is a directory on one node, and its *cleaner* is
//! the Pod that deletes that directory. A node's *agent* is Quilt's counterpart of the kubelet.

use quilt_proto::Key;
use quilt_values::k3s::LOCAL_PATH;
use quilt_values::volumes::{ATTRIBUTES_PROTECTION, SELECTED_NODE};
use quilt_values::well_known::{DEFAULT_CLASS, LOCAL_VOLUMES};
use serde_json::{Value, json};

use crate::view::work::Controller;
use crate::world::World;

pub(super) fn add_default_class(world: &mut World) {
    let class = json!({"metadata": {"annotations": {(DEFAULT_CLASS): "true"}}, "provisioner": LOCAL_VOLUMES});
    world.put(&World::key("storage.k8s.io", "storageclasses", "", "local-path"), class);
}

pub(super) fn claim(world: &mut World, mode: &str, storage: &str) -> Key {
    let key = World::key("", "persistentvolumeclaims", "default", "data");
    let spec = json!({"accessModes": [mode], "resources": {"requests": {"storage": storage}}});
    world.put(&key, json!({"spec": spec, "status": {"phase": "Pending"}}));
    key
}

/// Stores a new Pod that uses the claim `data`.
pub(super) fn pod(world: &mut World) -> Key {
    let key = World::key("", "pods", "default", "db");
    let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
    let spec = json!({"containers": [{"name": "main"}], "volumes": [volume]});
    world.put(&key, json!({"spec": spec, "status": {"phase": "Pending"}}));
    key
}

pub(super) fn phase(world: &World, key: &Key) -> Value {
    world.get(key).expect("present")["status"]["phase"].clone()
}

/// A claim gets its volume on the node of the first Pod that uses it, and is not removed while a Pod uses it. The claim
/// is deleted first, then the data, and then the volume.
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
    assert_eq!(bound["status"]["phase"], "Bound");
    assert_eq!(bound["status"]["capacity"]["storage"], "1Gi");
    let key = World::key("", "persistentvolumes", "", &name);
    let volume = world.get(&key).expect("present");
    assert_eq!(volume["status"]["phase"], "Bound");
    assert_eq!(volume["spec"]["claimRef"]["name"], "data");
    let terms = &volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"];
    assert_eq!(terms[0]["matchExpressions"][0]["values"], json!(["n1"]));

    let now = world.now.rfc3339();
    world.change(&claim, |claim| claim["metadata"]["deletionTimestamp"] = json!(now));
    world.settle();
    assert!(world.get(&claim).is_some(), "a Pod uses it");

    // Even the strictest Pod Security level does not keep the cleaner from being created.
    world.settings.pod_security_floor = quilt_objects::admission::pod_security::Level::Restricted;
    world.delete(&pod);
    world.settle();
    assert!(world.get(&claim).is_none());
    assert_eq!(phase(&world, &key), "Released");

    let cleaner = World::key("", "pods", "kube-system", &format!("delete-{name}"));
    world.pass(world.settings.history_window_secs - 1, &["n1"]);
    assert!(world.get(&cleaner).is_none(), "an undo can still bring the claim back");
    world.pass(1, &["n1"]);
    assert_eq!(world.get(&cleaner).expect("present")["spec"]["nodeName"], "n1");

    world.change(&cleaner, |pod| pod["status"]["phase"] = json!("Succeeded"));
    world.settle();
    assert!(world.get(&key).is_none());
    assert!(world.all("", "pods").is_empty());
}

/// A `ReadWriteMany` claim gets no volume, because a directory is never shared between nodes. A released volume is
/// deleted once its node is gone.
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
    world.pass(world.settings.history_window_secs, &[]);
    assert!(world.all("", "persistentvolumes").is_empty());
}

/// A claim that asks for existing data, by a data source or a selector, stays pending instead of getting an empty
/// directory.
#[test]
fn a_data_source_or_a_selector_is_refused() {
    let source = json!({"kind": "PersistentVolumeClaim", "name": "original"});
    let selector = json!({"matchLabels": {"app": "db"}});
    for (field, value) in [("dataSource", &source), ("dataSourceRef", &source), ("selector", &selector)] {
        let mut world = World::new();
        world.node("n1");
        add_default_class(&mut world);
        let key = claim(&mut world, "ReadWriteOnce", "1Gi");
        world.change(&key, |claim| claim["spec"][field] = value.clone());
        select_node(&mut world, &key, "n1");

        assert_eq!(reasons(&world, &key), ["ProvisioningFailed"], "{field}");
        assert!(phase(&world, &key) == "Pending", "{field}");
        assert!(world.all("", "persistentvolumes").is_empty(), "{field}");
    }
}

/// Returns a world with a bound claim, the key of its volume, and the key of the claim.
pub(super) fn bound_volume() -> (World, Key, Key) {
    let mut world = World::new();
    world.node("n1");
    add_default_class(&mut world);
    let claim = claim(&mut world, "ReadWriteOnce", "1Gi");
    select_node(&mut world, &claim, "n1");
    let volume = world.all("", "persistentvolumes").remove(0).0;
    (world, volume, claim)
}

/// Returns a world in which a claim was deleted, the key of its volume, and the key of the Pod that is to delete the
/// data.
fn released_volume() -> (World, Key, Key) {
    let (mut world, volume, claim) = bound_volume();
    world.delete(&claim);
    world.settle();
    world.pass(world.settings.history_window_secs, &["n1"]);
    let cleaner = world.all("", "pods").remove(0).0;
    (world, volume, cleaner)
}

#[test]
fn data_that_is_not_wanted_is_deleted_at_once() {
    for is_class in [true, false] {
        let (mut world, volume, claim) = bound_volume();
        let key = if is_class { World::key("storage.k8s.io", "storageclasses", "", "local-path") } else { volume };
        world.change(&key, |it| it["metadata"]["annotations"]["volumes.quilt.sh/keep-deleted"] = json!("false"));

        world.delete(&claim);
        world.settle();
        assert_eq!(world.all("", "pods").len(), 1, "{is_class}");
    }
}

/// The data of a deleted claim is kept for a while, so that the deletion can be undone. If a user or the node's agent
/// deletes the volume during that time, an Event reports it.
#[test]
fn an_early_deletion_has_an_event() {
    let (mut world, volume, claim) = bound_volume();
    world.delete(&claim);
    world.settle();

    let now = world.now.rfc3339();
    world.change(&volume, |volume| volume["metadata"]["deletionTimestamp"] = json!(now));
    for expected in [&["DataDeletedEarly"][..], &[]] {
        let plan = world.plan(Controller::Volume, &volume);
        assert_eq!(Vec::from_iter(plan.events.iter().map(|event| event.reason)), expected);
        assert!(plan.creates_objects());
        world.suspend(world.settings.history_window_secs);
    }
}

#[test]
fn the_cleaner_of_a_rescued_volume_is_taken_back() {
    for (field, value) in [("persistentVolumeReclaimPolicy", json!("Retain")), ("claimRef", json!({}))] {
        let (mut world, volume, cleaner) = released_volume();

        world.change(&volume, |volume| volume["spec"][field] = value);
        world.settle();
        assert!(world.get(&cleaner).is_none_or(|pod| pod["metadata"]["deletionTimestamp"].is_string()), "{field}");
        assert!(world.get(&volume).is_some(), "{field}");
    }
}

/// A released volume is removed without deleting its directory if another volume on the same node has the same CSI
/// volume handle, and thus the same directory. Otherwise the cleaner of the released volume would wait, and delete the
/// data as soon as the other volume is deleted, even if that one has the policy `Retain`.
#[test]
fn a_volume_leaves_its_directory_to_another_with_the_same_handle() {
    for (node, is_left) in [("n1", true), ("n2", false)] {
        let (mut world, volume, cleaner) = released_volume();
        let mut csi = world.get(&volume).expect("present")["spec"]["csi"].take();
        csi["volumeAttributes"]["node"] = json!(node);
        world.put(&World::key("", "persistentvolumes", "", "heir"), json!({"spec": {"csi": csi}}));

        // Act as the node's agent, which reports in the cleaner's status that it may not delete the data.
        world.change(&cleaner, |pod| pod["status"]["message"] = json!("refused"));
        world.settle();
        assert_eq!(world.get(&volume).is_none(), is_left, "{node}");
    }
}

/// A claim gets the smallest suitable volume among those that users have created. The volume outlives the claim.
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

    let bound = world.get(&key).expect("present");
    world.delete(&key);
    world.settle();
    world.put(&key, bound);
    world.settle();
    assert_eq!(phase(&world, &volumes[2]), "Bound", "a restored claim has its volume again");

    world.delete(&key);
    world.settle();
    assert_eq!(phases(&world), ["Available", "Available", "Released", "Available"]);

    claim(&mut world, "ReadWriteOnce", "2Gi");
    world.change(&key, |claim| claim["metadata"]["uid"] = json!("another"));
    world.settle();
    assert_eq!(world.get(&key).expect("present")["spec"]["volumeName"], "large", "a released volume is not free");
}

fn add_waiting_class(world: &mut World, provisioner: &str) {
    let class = json!({
        "metadata": {"annotations": {(DEFAULT_CLASS): "true"}}, "provisioner": provisioner,
        "volumeBindingMode": "WaitForFirstConsumer",
    });
    world.put(&World::key("storage.k8s.io", "storageclasses", "", "fast"), class);
}

pub(super) fn select_node(world: &mut World, claim: &Key, node: &str) {
    world.change(claim, |claim| claim["metadata"]["annotations"][SELECTED_NODE] = json!(node));
    world.settle();
}

/// Stores a volume of the driver `disks` that names the claim `data`, as if a provisioner had made it for that claim or
/// a scheduler had reserved it.
pub(super) fn reserved_volume(world: &mut World, name: &str) -> Key {
    let key = World::key("", "persistentvolumes", "", name);
    let claim = json!({"namespace": "default", "name": "data", "uid": "uid-persistentvolumeclaims-data"});
    let csi = json!({"driver": "disks", "volumeHandle": "h"});
    let spec = json!({"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "claimRef": claim, "csi": csi});
    world.put(&key, json!({"spec": spec}));
    key
}

fn reasons(world: &World, claim: &Key) -> Vec<&'static str> {
    world.plan(Controller::Claim, claim).events.iter().map(|event| event.reason).collect()
}

/// Any scheduler can choose the node, by an annotation on the claim. The capacity of the volume grows with the claim's
/// request, and the claim becomes `Lost` when its volume is gone.
#[test]
fn a_directory_is_made_on_the_selected_node() {
    let mut world = World::new();
    world.node("n1");
    add_waiting_class(&mut world, LOCAL_VOLUMES);
    let key = claim(&mut world, "ReadWriteOnce", "1Gi");
    select_node(&mut world, &key, "gone");
    assert!(world.get(&key).expect("present")["metadata"]["annotations"][SELECTED_NODE].is_null());

    select_node(&mut world, &key, "n1");
    assert_eq!(phase(&world, &key), "Bound");

    world.change(&key, |claim| claim["spec"]["resources"]["requests"]["storage"] = json!("2Gi"));
    world.settle();
    let (volume_key, volume) = world.all("", "persistentvolumes").remove(0);
    assert_eq!(volume["spec"]["capacity"]["storage"], "2Gi");
    assert_eq!(world.get(&key).expect("present")["status"]["capacity"]["storage"], "2Gi");

    world.delete(&volume_key);
    world.settle();
    assert_eq!(phase(&world, &key), "Lost");
}

/// A claim that waits for its first consumer takes no volume by itself. Its provisioner is asked once it has a node.
#[test]
fn another_provisioner_makes_the_volume() {
    let mut world = World::new();
    add_waiting_class(&mut world, "disks");
    let free = json!({"storageClassName": "fast", "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"]});
    world.put(&World::key("", "persistentvolumes", "", "free"), json!({"spec": free}));
    let key = claim(&mut world, "ReadWriteOnce", "1Gi");
    world.settle();
    assert_eq!(reasons(&world, &key), ["WaitForFirstConsumer"]);

    select_node(&mut world, &key, "n1");
    assert_eq!(reasons(&world, &key), ["ExternalProvisioning"]);
    let annotations = &world.get(&key).expect("present")["metadata"]["annotations"];
    assert_eq!(annotations["volume.kubernetes.io/storage-provisioner"], "disks");

    let made = reserved_volume(&mut world, "made");
    let spare = reserved_volume(&mut world, "spare");
    world.settle();
    assert_eq!([&key, &made, &spare].map(|key| phase(&world, key)), ["Bound", "Bound", "Available"]);
}

#[test]
fn an_ephemeral_volume_has_a_claim_while_its_pod_exists() {
    let mut world = World::new();
    add_default_class(&mut world);
    let pod = World::key("", "pods", "default", "p");
    let claim = World::key("", "persistentvolumeclaims", "default", "p-tmp");
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let volume = json!({"name": "tmp", "ephemeral": {"volumeClaimTemplate": {"spec": spec}}});

    world.put(&pod, json!({"spec": {"volumes": [volume]}}));
    world.restart();
    world.settle();
    let made = world.get(&claim).expect("present");
    assert_eq!(made["spec"]["storageClassName"], "local-path");
    assert_eq!(made["metadata"]["ownerReferences"][0]["name"], "p");

    world.delete(&pod);
    world.settle();
    assert!(world.get(&claim).is_none());
}

/// A `ReadWriteOnce` volume is attached to another node only after the kubelet of the first node has unmounted it.
#[test]
fn a_volume_is_attached_where_its_pod_is() {
    const NAME: &str = "kubernetes.io/csi/disks^h";
    let mut world = World::new();
    let [first, _] = ["n1", "n2"].map(|name| {
        let node = world.node(name);
        let managed = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
        world.change(&node, |node| node["metadata"]["annotations"] = managed);
        node
    });

    let nodes = |world: &mut World| {
        world.settle();
        let attachments = world.all("storage.k8s.io", "volumeattachments");
        attachments.iter().map(|(_, attachment)| attachment["spec"]["nodeName"].clone()).collect::<Vec<_>>()
    };
    let attached = |world: &World| world.get(&first).expect("present")["status"]["volumesAttached"].clone();

    let driver = World::key("storage.k8s.io", "csidrivers", "", "disks");
    world.put(&driver, json!({"spec": {"attachRequired": false}}));
    claim(&mut world, "ReadWriteOnce", "1Gi");
    reserved_volume(&mut world, "made");
    let key = pod(&mut world);
    world.run_pod(&key, "n1");
    assert!(nodes(&mut world).is_empty());

    world.delete(&driver);
    assert_eq!(nodes(&mut world), ["n1"]);
    assert!(attached(&world).is_null());

    let (attachment, _) = world.all("storage.k8s.io", "volumeattachments").remove(0);
    assert_eq!(attachment.parts().name, "csi-c12b69d954f729cdaffea3d6bd2be687de169f9a4cfc2c2c2d1a9a2fb60378ee");
    world.change(&attachment, |attachment| attachment["status"]["attached"] = json!(true));
    world.change(&first, |node| node["status"]["volumesInUse"] = json!([NAME]));
    world.delete(&key);
    pod(&mut world);
    world.run_pod(&key, "n2");
    assert_eq!(nodes(&mut world), ["n1"]);
    assert_eq!(attached(&world), json!([{"name": NAME, "devicePath": ""}]));

    // A ready node may still have the taint `unreachable` from an earlier outage. That must not detach the volume.
    let taint =
        json!({"key": "node.kubernetes.io/unreachable", "effect": "NoExecute", "timeAdded": "2020-01-01T00:00:00Z"});
    world.change(&first, |node| node["spec"]["taints"] = json!([taint]));
    assert!(world.plan(Controller::Attachment, &first).writes.is_empty());

    world.change(&first, |node| node["status"]["volumesInUse"] = json!([]));
    assert_eq!(nodes(&mut world), ["n2"]);
    assert!(attached(&world).is_null());
}

#[test]
fn an_attributes_class_outlives_its_claims() {
    let mut world = World::new();
    let class = World::key("storage.k8s.io", "volumeattributesclasses", "", "gold");
    let key = claim(&mut world, "ReadWriteOnce", "1Gi");
    world.change(&key, |claim| claim["spec"]["volumeAttributesClassName"] = json!("gold"));
    let metadata = json!({"finalizers": [ATTRIBUTES_PROTECTION], "deletionTimestamp": world.now.rfc3339()});
    world.put(&class, json!({"metadata": metadata}));
    world.settle();
    assert!(world.get(&class).is_some());

    world.delete(&key);
    world.settle();
    assert!(world.get(&class).is_none());
}

#[test]
fn a_volume_is_not_released_because_the_cache_lacks_its_claim() {
    let mut world = World::new();
    let claim = claim(&mut world, "ReadWriteOnce", "1Gi");
    let volume = World::key("", "persistentvolumes", "", "disk");
    let reference = json!({"namespace": "default", "name": "data", "uid": "uid-persistentvolumeclaims-data"});
    world.put(&volume, json!({"spec": {"claimRef": reference}, "status": {"phase": "Bound"}}));

    world.cluster.remove(&claim);
    assert!(world.plan(Controller::Volume, &volume).writes.is_empty());

    world.delete(&claim);
    world.apply(&world.plan(Controller::Volume, &volume));
    assert_eq!(phase(&world, &volume), "Released");
}

#[test]
fn a_claim_among_kubelets_says_what_to_install() {
    let mut world = World::new();
    world.put(&World::key("", "nodes", "", "kubelet"), json!({}));
    add_default_class(&mut world);
    let key = claim(&mut world, "ReadWriteOnce", "1Gi");

    let plan = world.plan(Controller::Claim, &key).to_string();
    assert!(plan.contains("ProvisioningFailed"), "{plan}");
    assert!(plan.contains("install a CSI driver"), "{plan}");
}

#[test]
fn a_claim_that_names_its_volume_gets_no_default_class_later() {
    let mut world = World::new();
    let key = claim(&mut world, "ReadWriteOnce", "1Gi");
    world.change(&key, |claim| claim["spec"]["volumeName"] = json!("disk"));
    add_default_class(&mut world);

    world.settle();
    assert_eq!(world.get(&key).expect("present")["spec"]["storageClassName"], Value::Null);
}

#[test]
fn a_reserved_volume_must_be_large_enough() {
    let mut world = World::new();
    let key = claim(&mut world, "ReadWriteOnce", "2Gi");
    reserved_volume(&mut world, "small");

    world.settle();
    assert_eq!(phase(&world, &key), "Pending");
}

/// A bound claim binds its volume again if a client has freed the volume. Otherwise another claim could get the data
/// that this claim still uses.
#[test]
fn a_bound_claim_takes_its_freed_volume_again() {
    let (mut world, volume, _) = bound_volume();

    world.change(&volume, |volume| volume["spec"]["claimRef"] = Value::Null);
    world.settle();
    assert_eq!(world.get(&volume).expect("present")["spec"]["claimRef"]["name"], "data");
}

#[test]
fn a_claim_whose_volume_names_another_is_lost() {
    let (mut world, volume, claim) = bound_volume();

    world.change(&volume, |volume| volume["spec"]["claimRef"]["uid"] = json!("another"));
    world.settle();
    assert_eq!(phase(&world, &claim), "Lost");
}

#[test]
fn a_directory_that_is_handed_to_a_larger_claim_keeps_its_data() {
    let (mut world, volume, key) = bound_volume();
    world.delete(&key);
    world.settle();

    claim(&mut world, "ReadWriteOnce", "2Gi");
    world.change(&key, |claim| claim["metadata"]["uid"] = json!("larger"));
    world.change(&volume, |volume| volume["spec"]["claimRef"]["uid"] = json!("larger"));
    select_node(&mut world, &key, "n1");

    assert!(world.all("", "pods").is_empty(), "no Pod deletes the directory");
    assert_eq!(phase(&world, &volume), "Bound");
    assert_eq!(super::status(&world, &key)["capacity"]["storage"], "2Gi");
}

/// Returns a world with the node `n1` and a class of Rancher's provisioner, and a claim of that class.
fn world_with_class_of_k3s() -> (World, Key) {
    let mut world = World::new();
    world.node("n1");
    add_waiting_class(&mut world, LOCAL_PATH);
    let key = claim(&mut world, "ReadWriteOnce", "1Gi");
    (world, key)
}

fn change_class(world: &mut World, field: &str, value: &Value) {
    world.change(&World::key("storage.k8s.io", "storageclasses", "", "fast"), |class| class[field] = value.clone());
}

#[test]
fn a_class_of_k3s_gets_a_directory() {
    let (mut world, key) = world_with_class_of_k3s();
    change_class(&mut world, "reclaimPolicy", &json!("Retain"));
    change_class(&mut world, "parameters", &json!({"nodePath": "/data"}));
    select_node(&mut world, &key, "n1");

    assert_eq!(phase(&world, &key), "Bound");
    let (_, volume) = world.all("", "persistentvolumes").remove(0);
    assert_eq!(volume["spec"]["csi"]["driver"], LOCAL_VOLUMES);
    assert_eq!(volume["spec"]["persistentVolumeReclaimPolicy"], "Retain");
    assert!(world.events.iter().any(|event| event.reason == "ParametersIgnored"));
}

#[test]
fn a_class_of_k3s_is_left_to_its_own_provisioner_while_that_is_installed() {
    let (mut world, key) = world_with_class_of_k3s();
    let deployment = World::key("apps", "deployments", "default", "local-path-provisioner");
    let labels = json!({"app": "provisioner"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "main"}]}});
    world.put(&deployment, json!({"spec": {"replicas": 0, "selector": {"matchLabels": labels}, "template": template}}));
    select_node(&mut world, &key, "n1");
    assert_eq!(reasons(&world, &key), ["ExternalProvisioning"]);

    world.delete(&deployment);
    world.settle();
    assert_eq!(phase(&world, &key), "Bound");
}

#[test]
fn a_class_of_k3s_gets_no_directory_on_a_kubelet_or_before_the_upgrade() {
    let obstacles: [fn(&mut World); 2] = [
        |world| world.change(&World::key("", "nodes", "", "n1"), |node| node["metadata"]["labels"] = json!({})),
        |world| world.settings.k3s_conventions = false,
    ];
    for add_obstacle in obstacles {
        let (mut world, key) = world_with_class_of_k3s();
        add_obstacle(&mut world);
        select_node(&mut world, &key, "n1");
        assert_eq!(reasons(&world, &key), ["ExternalProvisioning"]);
    }
}

#[test]
fn a_class_of_k3s_has_to_wait_for_a_pod() {
    let (mut world, key) = world_with_class_of_k3s();
    change_class(&mut world, "volumeBindingMode", &json!("Immediate"));
    world.settle();
    assert_eq!(reasons(&world, &key), ["ProvisioningFailed"]);
}

#[test]
fn a_claim_whose_provisioner_seems_missing_learns_of_the_built_in_one() {
    let mut world = World::new();
    add_waiting_class(&mut world, "driver.longhorn.io");
    let key = claim(&mut world, "ReadWriteOnce", "1Gi");
    select_node(&mut world, &key, "n1");
    let is_advised = |world: &World| world.plan(Controller::Claim, &key).events[0].message.contains(LOCAL_VOLUMES);
    assert!(is_advised(&world));

    world.put(&World::key("storage.k8s.io", "csidrivers", "", "driver.longhorn.io"), json!({"spec": {}}));
    assert!(!is_advised(&world));
}
