//! Pods go where they can use their volumes.

use quilt_proto::Key;
use serde_json::{Value, json};

use super::{chosen, cluster, node, pod, pod_key, put, record};
use crate::decide::decide;
use crate::pod::Pod;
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
