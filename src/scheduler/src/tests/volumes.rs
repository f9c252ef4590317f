//! Pods go where they can use their volumes.

use quilt_proto::Key;
use serde_json::{Value, json};

use super::{chosen, cluster, node, pod, pod_key, put, record};
use crate::decide::decide;
use crate::pod::Pod;
use crate::preempt::{Preemption, Preemptor};
use crate::snapshot::Snapshot;
use crate::volumes::{Claim, Volume};

fn claim(snapshot: &mut Snapshot, name: &str, value: &Value) {
    let key = Key::new("c", "", "persistentvolumeclaims", "default", name).expect("valid");
    snapshot.put_claim(&key, Some(Claim::read(&record(value, 5)).expect("a claim")));
}

fn using(name: &str, claim: &str) -> Pod {
    pod(
        name,
        &json!({"spec": {"volumes": [{"name": "tmp", "emptyDir": {}}, {"name": "data", "persistentVolumeClaim": {"claimName": claim}}]}}),
    )
}

#[test]
fn pods_follow_their_volumes() {
    let named = |name: &str, revision| node(name, revision, &json!({"metadata": {"labels": {"host": name}}}));
    let mut snapshot = cluster([named("a", 1), named("b", 2)]);
    let missing = "0/2 nodes are available: persistentvolumeclaim \"data\" not found.";
    assert_eq!(chosen(decide(&snapshot, &using("p", "data"))), missing);
    claim(&mut snapshot, "data", &json!({"spec": {}}));
    assert_eq!(chosen(decide(&snapshot, &using("p", "data"))), "a");
    // The claim has no volume yet, so the first Pod decides where that will be.
    put(&mut snapshot, "first", using("first", "data"), "b");
    put(&mut snapshot, "other", pod("other", &json!({})), "b");
    assert_eq!(chosen(decide(&snapshot, &using("p", "data"))), "b");
    assert_eq!(chosen(decide(&snapshot, &pod("p", &json!({})))), "a");
    snapshot.remove_pod(&pod_key("first"));
    assert_eq!(chosen(decide(&snapshot, &using("p", "data"))), "a");
    claim(&mut snapshot, "data", &json!({"spec": {"volumeName": "pv"}}));
    let lost = "0/2 nodes are available: 2 node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s).";
    assert_eq!(chosen(decide(&snapshot, &using("p", "data"))), lost);
    let on = |host: &str| {
        let terms = json!([{"matchExpressions": [{"key": "host", "operator": "In", "values": [host]}]}]);
        let value = json!({"spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}});
        Volume::read(&record(&value, 6)).expect("a volume")
    };
    assert!(snapshot.put_volume("pv", Some(on("b"))));
    assert!(!snapshot.put_volume("pv", Some(on("b"))));
    assert_eq!(chosen(decide(&snapshot, &using("p", "data"))), "b");
    snapshot.put_volume("pv", Some(on("c")));
    let elsewhere = "0/2 nodes are available: 2 node(s) didn't match PersistentVolume's node affinity.";
    assert_eq!(chosen(decide(&snapshot, &using("p", "data"))), elsewhere);
    snapshot.put_volume("pv", Some(Volume::default()));
    assert_eq!(chosen(decide(&snapshot, &using("p", "data"))), "a");
    claim(&mut snapshot, "data", &json!({"metadata": {"deletionTimestamp": "2026-01-08T10:00:00Z"}}));
    let leaving = "0/2 nodes are available: persistentvolumeclaim \"data\" is being deleted.";
    assert_eq!(chosen(decide(&snapshot, &using("p", "data"))), leaving);
}

/// The second Pod waits on every node until the first has ended. A more important one evicts the first, and no other.
#[test]
fn a_claim_for_one_pod_has_one_pod() {
    let mut snapshot = cluster([node("a", 1, &json!({})), node("b", 2, &json!({}))]);
    snapshot.put_volume("pv", Some(Volume::default()));
    let with_mode = |mode: &str| json!({"spec": {"volumeName": "pv", "accessModes": [mode]}});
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
    assert_eq!((eviction.node.as_str(), victims), ("b", vec![Some(pod_key("first"))]));

    put(&mut snapshot, "first", Pod { terminating: true, ..using("first", "data") }, "b");
    assert_eq!(chosen(decide(&snapshot, &second)), taken, "it still runs");
    put(&mut snapshot, "first", Pod { ended: true, ..using("first", "data") }, "b");
    assert_eq!(chosen(decide(&snapshot, &second)), "a");
}
