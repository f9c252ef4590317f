//! Tests spreading the Pods of a *Workload*, quiltd's own kind for replicated Pods, evenly again. The Workload's
//! controller requests each move by creating a Pod that replaces an existing one.

use serde_json::json;

use super::{chosen, cluster, merge, node, owned, pod, put};
use crate::decide::decide;
use crate::pod::Pod;
use crate::snapshot::Snapshot;
use crate::spread::moves;

/// The Pod that replaces `replaced` to spread the Workload `w`.
fn replacement(name: &str, replaced: &str) -> Pod {
    let owner = json!({"kind": "Workload", "name": "w", "uid": "w", "controller": true});
    let annotations = json!({"quilt.sh/spread": "true", "quilt.sh/replaces": format!("uid-{replaced}")});
    pod(name, &json!({"metadata": {"ownerReferences": [owner], "annotations": annotations}}))
}

fn held(snapshot: &Snapshot) -> Vec<u32> {
    snapshot.nodes().map(|node| snapshot.ledger(&node.name).held("w")).collect()
}

/// Six Pods on two nodes; a third node joins. Two moves make the spread even, and no other move is made.
#[test]
fn nodes_that_join_later_get_their_share() {
    let mut snapshot = cluster([node("a", 1, &json!({})), node("b", 2, &json!({}))]);
    for slot in 0..6 {
        put(&mut snapshot, &format!("w-{slot}"), owned(&format!("w-{slot}"), "w"), ["a", "b"][slot % 2]);
    }
    assert_eq!(moves(&snapshot, "w"), 0);

    snapshot.put_node(node("c", 3, &json!({})));
    assert_eq!(moves(&snapshot, "w"), 2);
    assert_eq!(moves(&snapshot, "nothing"), 0);

    for (slot, left) in [(5, 1), (4, 0)] {
        let old = format!("w-{slot}");
        let new = format!("moved-{slot}");
        let moved = replacement(&new, &old);
        put(&mut snapshot, &new, moved.clone(), "");
        assert_eq!(moves(&snapshot, "w"), left, "without the one that is under way");
        assert_eq!(chosen(decide(&snapshot, &moved)), "c");

        snapshot.remove_pod(&super::pod_key(&old));
        put(&mut snapshot, &new, moved, "c");
        assert_eq!(moves(&snapshot, "w"), left);
    }

    assert_eq!(held(&snapshot), [2, 2, 2]);
    let refused = chosen(decide(&snapshot, &replacement("more", "w-0")));
    assert_eq!(refused, "0/3 nodes are available: 3 node(s) would not spread the pods more evenly.");

    // If the Pod to replace is gone, its replacement goes wherever there is room.
    snapshot.remove_pod(&super::pod_key("w-0"));
    assert_eq!(chosen(decide(&snapshot, &replacement("more", "w-0"))), "a");
}

/// Nodes that would not take a Pod, or prefer not to, do not count.
#[test]
fn only_nodes_that_take_the_pods_count() {
    let taint = |effect: &str| json!({"spec": {"taints": [{"key": "k", "effect": effect}]}});
    for (extra, expected) in [
        (json!({}), 1),
        (json!({"spec": {"unschedulable": true}}), 0),
        (json!({"status": {"conditions": []}}), 0),
        (taint("NoSchedule"), 0),
        (taint("PreferNoSchedule"), 0),
        (json!({"status": {"allocatable": {"pods": "0"}}}), 0),
    ] {
        let mut snapshot = cluster([node("a", 1, &json!({})), node("b", 2, &extra)]);
        for slot in 0..3 {
            put(&mut snapshot, &format!("w-{slot}"), owned(&format!("w-{slot}"), "w"), "a");
        }
        assert_eq!(moves(&snapshot, "w"), expected, "{extra}");
    }

    // No moves are counted away from a draining node, since its Pods leave anyway.
    let mut draining = json!({"spec": {"unschedulable": true}});
    merge(&mut draining, &json!({"spec": {"taints": [{"key": "quilt.sh/draining", "effect": "NoSchedule"}]}}));
    let mut snapshot = cluster([node("a", 1, &draining), node("b", 2, &json!({}))]);
    for slot in 0..3 {
        put(&mut snapshot, &format!("w-{slot}"), owned(&format!("w-{slot}"), "w"), "a");
    }
    assert_eq!(moves(&snapshot, "w"), 0);
}
