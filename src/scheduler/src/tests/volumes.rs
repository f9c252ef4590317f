//! Tests that Pods go only to nodes where they can use their volumes.

use quilt_proto::Key;
use serde_json::{Value, json};

use super::{chosen, cluster, merge, node, pod, pod_key, put};
use crate::decide::decide;
use crate::pod::Pod;
use crate::preempt::{Preemption, Preemptor};
use crate::snapshot::Snapshot;

/// Adds or updates a storage object, such as a PersistentVolume. Returns whether the snapshot has changed.
fn store(snapshot: &mut Snapshot, resource: &str, name: &str, mut value: Value) -> bool {
    let namespace = if resource == "persistentvolumeclaims" { "default" } else { "" };
    merge(&mut value, &json!({"metadata": {"name": name, "namespace": namespace}}));
    snapshot.put_storage(&Key::new("c", "", resource, namespace, name).expect("valid"), Some(&value))
}

fn claim(snapshot: &mut Snapshot, name: &str, value: &Value) {
    store(snapshot, "persistentvolumeclaims", name, value.clone());
}

/// Builds a volume that only the node `host` can use.
fn volume_on(host: &str) -> Value {
    let terms = json!([{"matchExpressions": [{"key": "host", "operator": "In", "values": [host]}]}]);
    json!({"spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}})
}

fn two_hosts() -> Snapshot {
    let named = |name: &str, revision| node(name, revision, &json!({"metadata": {"labels": {"host": name}}}));
    cluster([named("a", 1), named("b", 2)])
}

fn using(name: &str, claim: &str) -> Pod {
    pod(
        name,
        &json!({"spec": {"volumes": [{"name": "tmp", "emptyDir": {}}, {"name": "data", "persistentVolumeClaim": {"claimName": claim}}]}}),
    )
}

#[test]
fn pods_follow_their_volumes() {
    let mut snapshot = two_hosts();

    let missing = "0/2 nodes are available: persistentvolumeclaim \"data\" not found.";
    assert_eq!(chosen(decide(&snapshot, &using("p", "data"))), missing);

    claim(&mut snapshot, "data", &json!({"spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}}));
    let lost = "0/2 nodes are available: 2 node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s).";
    assert_eq!(chosen(decide(&snapshot, &using("p", "data"))), lost);

    assert!(store(&mut snapshot, "persistentvolumes", "pv", volume_on("b")));
    assert!(!store(&mut snapshot, "persistentvolumes", "pv", volume_on("b")));
    assert_eq!(chosen(decide(&snapshot, &using("p", "data"))), "b");

    store(&mut snapshot, "persistentvolumes", "pv", volume_on("c"));
    let elsewhere = "0/2 nodes are available: 2 node(s) didn't match PersistentVolume's node affinity.";
    assert_eq!(chosen(decide(&snapshot, &using("p", "data"))), elsewhere);

    store(&mut snapshot, "persistentvolumes", "pv", json!({}));
    assert_eq!(chosen(decide(&snapshot, &using("p", "data"))), "a");

    claim(&mut snapshot, "data", &json!({"metadata": {"deletionTimestamp": "2026-01-08T10:00:00Z"}}));
    let leaving = "0/2 nodes are available: persistentvolumeclaim \"data\" is being deleted.";
    assert_eq!(chosen(decide(&snapshot, &using("p", "data"))), leaving);
}

/// With `ReadWriteOncePod`, a second Pod waits until the first has ended. A more important Pod evicts the first, and no
/// other.
#[test]
fn a_claim_for_one_pod_has_one_pod() {
    let mut snapshot = cluster([node("a", 1, &json!({})), node("b", 2, &json!({}))]);
    store(&mut snapshot, "persistentvolumes", "pv", json!({}));
    let with_mode =
        |mode: &str| json!({"spec": {"volumeName": "pv", "accessModes": [mode]}, "status": {"phase": "Bound"}});
    claim(&mut snapshot, "data", &with_mode("ReadWriteOnce"));
    put(&mut snapshot, "first", using("first", "data"), "b");
    put(&mut snapshot, "beside", pod("beside", &json!({})), "b");
    put(&mut snapshot, "elsewhere", pod("elsewhere", &json!({})), "a");
    let second = using("second", "data");
    assert_eq!(chosen(decide(&snapshot, &second)), "a");

    claim(&mut snapshot, "data", &with_mode("ReadWriteOncePod"));
    let taken = "0/2 nodes are available: 2 node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access \
                 mode already in-use by another pod.";
    assert_eq!(chosen(decide(&snapshot, &second)), taken);
    assert!(matches!(Preemptor::default().preempt(&snapshot, &second), Preemption::Nowhere(None)));

    let important = Pod { priority: 10, ..second.clone() };
    let Preemption::Evict(eviction) = Preemptor::default().preempt(&snapshot, &important) else {
        panic!("nobody is evicted")
    };
    let victims: Vec<_> = eviction.victims.iter().map(|victim| victim.key.clone()).collect();
    assert_eq!(eviction.node, "b");
    assert_eq!(victims, [pod_key("first")]);

    put(&mut snapshot, "first", Pod { terminating: true, ..using("first", "data") }, "b");
    assert_eq!(chosen(decide(&snapshot, &second)), taken, "it still runs");
    put(&mut snapshot, "first", Pod { ended: true, ..using("first", "data") }, "b");
    assert_eq!(chosen(decide(&snapshot, &second)), "a");
}

/// Tests where a Pod with an unbound claim goes, depending on the storage classes, volumes and capacities that exist.
#[test]
fn unbound_claims_choose_among_nodes() {
    const NONE: &str = "2 node(s) didn't find available persistent volumes to bind";
    let waiting = |extra: Value| {
        let mut class = json!({"provisioner": "disks", "volumeBindingMode": "WaitForFirstConsumer"});
        merge(&mut class, &extra);
        ("storageclasses", "fast", class)
    };
    let fixed = || waiting(json!({"provisioner": "kubernetes.io/no-provisioner"}));
    let volume = |host: &'static str, size: &str| {
        let mut volume = volume_on(host);
        merge(&mut volume, &json!({"spec": {"storageClassName": "fast", "capacity": {"storage": size}}}));
        ("persistentvolumes", host, volume)
    };
    let data = |metadata: Value| {
        let spec = json!({"storageClassName": "fast", "resources": {"requests": {"storage": "2Gi"}}});
        ("persistentvolumeclaims", "data", json!({"metadata": metadata, "spec": spec}))
    };
    let only_b = json!({"allowedTopologies": [{"matchLabelExpressions": [{"key": "host", "values": ["b"]}]}]});
    let reporting = || ("csidrivers", "disks", json!({"spec": {"storageCapacity": true}}));
    let room = json!({"storageClassName": "fast", "capacity": "5Gi", "nodeTopology": {"matchLabels": {"host": "b"}}});
    let full = json!({"spec": {"drivers": [{"name": "disks", "allocatable": {"count": 0}}]}});

    let table = [
        (vec![], "pod has unbound immediate PersistentVolumeClaims"),
        (vec![waiting(json!({"volumeBindingMode": "Immediate"}))], "pod has unbound immediate PersistentVolumeClaims"),
        (vec![waiting(json!({}))], "a"),
        (vec![waiting(only_b)], "b"),
        (vec![waiting(json!({})), data(json!({"annotations": {"volume.kubernetes.io/selected-node": "b"}}))], "b"),
        (vec![fixed()], NONE),
        (vec![fixed(), volume("a", "1Gi")], NONE),
        (vec![fixed(), volume("a", "1Gi"), volume("b", "2Gi")], "b"),
        (vec![waiting(json!({})), reporting()], "2 node(s) did not have enough free storage"),
        (vec![waiting(json!({})), reporting(), ("csistoragecapacities", "room", room)], "b"),
        (vec![waiting(json!({})), ("csinodes", "a", full)], "b"),
    ];

    for (row, (objects, expected)) in table.into_iter().enumerate() {
        let mut snapshot = two_hosts();
        for (resource, name, value) in [data(json!({}))].into_iter().chain(objects) {
            store(&mut snapshot, resource, name, value);
        }
        let decided = chosen(decide(&snapshot, &using("p", "data")));
        assert_eq!(decided.trim_start_matches("0/2 nodes are available: ").trim_end_matches('.'), expected, "{row}");
    }
}

/// A volume that is reserved for the claim but has another volume mode does not decide the Pod's node. The controller
/// that binds claims would skip such a volume, so the Pod would wait for ever.
#[test]
fn a_reserved_volume_of_another_mode_does_not_choose_the_node() {
    let mut snapshot = two_hosts();
    let class = json!({"provisioner": "disks", "volumeBindingMode": "WaitForFirstConsumer"});
    store(&mut snapshot, "storageclasses", "fast", class);
    claim(&mut snapshot, "data", &json!({"spec": {"storageClassName": "fast"}}));

    let mut volume = volume_on("b");
    merge(&mut volume, &json!({"spec": {"volumeMode": "Block", "claimRef": {"namespace": "default", "name": "data"}}}));
    store(&mut snapshot, "persistentvolumes", "disk", volume);
    assert_eq!(chosen(decide(&snapshot, &using("p", "data"))), "a");
}

#[test]
fn an_ephemeral_volume_needs_a_claim_of_its_pod() {
    let mut snapshot = two_hosts();
    let pod = pod("p", &json!({"spec": {"volumes": [{"name": "tmp", "ephemeral": {}}]}}));
    assert!(chosen(decide(&snapshot, &pod)).contains("waiting for ephemeral volume controller"));

    store(&mut snapshot, "persistentvolumes", "pv", volume_on("b"));
    let claim_of = |owner: &str| {
        let metadata = json!({"ownerReferences": [{"uid": owner, "controller": true}]});
        json!({"metadata": metadata, "spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}})
    };

    claim(&mut snapshot, "p-tmp", &claim_of("another"));
    assert!(chosen(decide(&snapshot, &pod)).contains("pod is not owner"));

    claim(&mut snapshot, "p-tmp", &claim_of("uid-p"));
    assert_eq!(chosen(decide(&snapshot, &pod)), "b");
}

#[test]
fn the_zone_label_of_a_volume_chooses_the_node() {
    let in_zone = |zone: &str| json!({"metadata": {"labels": {"topology.kubernetes.io/zone": zone}}});
    let mut snapshot = cluster([node("a", 1, &in_zone("x")), node("b", 2, &in_zone("y"))]);
    store(&mut snapshot, "persistentvolumes", "disk", in_zone("z__y"));
    claim(&mut snapshot, "data", &json!({"spec": {"volumeName": "disk"}, "status": {"phase": "Bound"}}));
    assert_eq!(chosen(decide(&snapshot, &using("p", "data"))), "b");
}

#[test]
fn preemption_frees_a_place_for_a_volume() {
    let mut snapshot = cluster([node("a", 1, &json!({}))]);
    store(&mut snapshot, "csinodes", "a", json!({"spec": {"drivers": [{"name": "d", "allocatable": {"count": 1}}]}}));
    for name in ["low", "high"] {
        store(&mut snapshot, "persistentvolumes", name, json!({"spec": {"csi": {"driver": "d"}}}));
        claim(&mut snapshot, name, &json!({"spec": {"volumeName": name}, "status": {"phase": "Bound"}}));
    }
    put(&mut snapshot, "low", using("low", "low"), "a");

    let found = Preemptor::default().preempt(&snapshot, &Pod { priority: 1, ..using("high", "high") });
    assert!(matches!(found, Preemption::Evict(eviction) if eviction.victims.len() == 1));
}

#[test]
fn a_volume_keeps_its_place_while_a_pod_that_stays_uses_it() {
    let mut snapshot = cluster([node("a", 1, &json!({}))]);
    store(&mut snapshot, "csinodes", "a", json!({"spec": {"drivers": [{"name": "d", "allocatable": {"count": 1}}]}}));
    for name in ["shared", "new"] {
        store(&mut snapshot, "persistentvolumes", name, json!({"spec": {"csi": {"driver": "d"}}}));
        claim(&mut snapshot, name, &json!({"spec": {"volumeName": name}, "status": {"phase": "Bound"}}));
    }
    put(&mut snapshot, "low", using("low", "shared"), "a");
    put(&mut snapshot, "high", Pod { priority: 2, ..using("high", "shared") }, "a");

    let found = Preemptor::default().preempt(&snapshot, &Pod { priority: 1, ..using("new", "new") });
    assert!(matches!(found, Preemption::Nowhere(None)));
}
