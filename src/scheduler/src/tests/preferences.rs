//! Tests the scores, which choose the node when several nodes take a Pod.

use serde_json::{Value, json};

use super::{chosen, cluster, node, pod, put};
use crate::decide::decide;
use crate::node::Node;
use crate::pod::Pod;
use crate::score::Scale;

const ZONE: &str = "topology.kubernetes.io/zone";

fn sized(name: &str, revision: u64, cpu: &str, memory: &str) -> Node {
    node(name, revision, &json!({"status": {"allocatable": {"cpu": cpu, "memory": memory, "pods": "110"}}}))
}

fn requesting(name: &str, cpu: &str, memory: &str) -> Pod {
    let requests = json!({"cpu": cpu, "memory": memory});
    pod(name, &json!({"spec": {"containers": [{"resources": {"requests": requests}}]}}))
}

#[test]
fn values_become_points() {
    for (scale, value, points) in [
        (Scale::Points, 40, 40),
        (Scale::More, 40, 50),
        (Scale::Fewer, 40, 50),
        (Scale::Between, 40, 33),
        (Scale::Evenness, 20, 100),
        (Scale::Evenness, 80, 25),
        (Scale::Evenness, -1, 0),
    ] {
        assert_eq!(scale.points(value, 20, 80), points, "{scale:?} {value}");
    }

    for (scale, points) in [(Scale::More, 0), (Scale::Fewer, 100), (Scale::Between, 0), (Scale::Evenness, 100)] {
        assert_eq!(scale.points(0, 0, 0), points, "{scale:?} without differences");
    }

    assert_eq!(Scale::Evenness.range([3, -1, 7].into_iter()), (3, 7));
    assert_eq!(Scale::Between.range([3, -1, 7].into_iter()), (-1, 7));
}

/// The node with the larger free share is preferred, and then the node whose CPU and memory are used evenly.
#[test]
fn free_and_balanced_nodes_are_preferred() {
    let mut snapshot = cluster([sized("small", 1, "2", "4Gi"), sized("large", 2, "16", "32Gi")]);
    put(&mut snapshot, "a", requesting("a", "1", "2Gi"), "large");
    put(&mut snapshot, "b", requesting("b", "1", "2Gi"), "large");
    assert_eq!(chosen(decide(&snapshot, &requesting("p", "1", "2Gi"))), "large");

    let mut snapshot = cluster([sized("cpu", 1, "10", "10Gi"), sized("memory", 2, "10", "10Gi")]);
    put(&mut snapshot, "a", requesting("a", "6", "1Gi"), "cpu");
    put(&mut snapshot, "b", requesting("b", "1", "6Gi"), "memory");
    assert_eq!(chosen(decide(&snapshot, &requesting("p", "3", "1Gi"))), "memory");
    assert_eq!(chosen(decide(&snapshot, &requesting("p", "1", "3Gi"))), "cpu");
}

/// Taints with `PreferNoSchedule`, preferred Pod affinity and preferred node affinity all change which node is chosen.
#[test]
fn preferences_are_weighed() {
    let in_zone = |name: &str, revision, zone: &str, taints: Value| {
        node(name, revision, &json!({"metadata": {"labels": {ZONE: zone}}, "spec": {"taints": taints}}))
    };
    let avoided = json!([{"key": "k", "effect": "PreferNoSchedule"}]);
    let mut snapshot =
        cluster([in_zone("a", 1, "z1", avoided), in_zone("b", 2, "z2", json!([])), in_zone("c", 3, "z3", json!([]))]);
    assert_eq!(chosen(decide(&snapshot, &pod("p", &json!({})))), "b");

    let cache = json!({"metadata": {"labels": {"app": "cache"}}});
    put(&mut snapshot, "cache", pod("cache", &cache), "b");
    let prefers = |kind: &str, weight: i64| {
        let term = json!({"labelSelector": {"matchLabels": {"app": "cache"}}, "topologyKey": ZONE});
        let preferred = json!([{"weight": weight, "podAffinityTerm": term}]);
        pod(
            "p",
            &json!({"metadata": {"labels": {"app": "web"}}, "spec": {"affinity": {kind: {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}}}),
        )
    };
    assert_eq!(chosen(decide(&snapshot, &pod("p", &json!({})))), "c", "it has fewer Pods");
    assert_eq!(chosen(decide(&snapshot, &prefers("podAffinity", 10))), "b");
    assert_eq!(chosen(decide(&snapshot, &prefers("podAntiAffinity", 10))), "c");

    // The preferences of a running Pod count as much as those of the new Pod.
    put(&mut snapshot, "web", prefers("podAffinity", 10), "b");
    put(&mut snapshot, "cache", pod("cache", &cache), "c");
    assert_eq!(chosen(decide(&snapshot, &pod("new", &cache))), "b");

    let labelled = |zone: &str, weight: i64| {
        json!({"weight": weight,
        "preference": {"matchExpressions": [{"key": ZONE, "operator": "In", "values": [zone]}]}})
    };
    let terms = json!([labelled("z2", 1), labelled("z3", 50)]);
    let wants =
        json!({"spec": {"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": terms}}}});
    assert_eq!(chosen(decide(&snapshot, &pod("p", &wants))), "c");
}

/// Pods of one `ReplicaSet` without constraints are spread over zones, though another node is emptier.
#[test]
fn pods_are_spread_by_default() {
    let zoned = |name: &str, revision, zone: &str| node(name, revision, &json!({"metadata": {"labels": {ZONE: zone}}}));
    let mut snapshot = cluster([
        zoned("a", 1, "z1"),
        zoned("b", 2, "z1"),
        zoned("c", 3, "z2"),
        zoned("d", 4, "z2"),
        zoned("e", 5, "z3"),
    ]);
    for name in ["x", "y"] {
        put(&mut snapshot, name, pod(name, &json!({})), "e");
    }

    let owner = json!({"kind": "ReplicaSet", "name": "r", "uid": "r", "controller": true});
    let mut places = Vec::new();
    for name in ["p0", "p1", "p2"] {
        let replica = pod(name, &json!({"metadata": {"ownerReferences": [owner]}}));
        let place = chosen(decide(&snapshot, &replica));
        put(&mut snapshot, name, replica, &place);
        places.push(place);
    }

    assert_eq!(places, ["a", "c", "e"]);
}

/// Nodes that most Pods avoid stay empty, and so would come first in an order by usage. The search examines only a few
/// nodes, but however many avoided nodes there are, it must still find the others.
#[test]
fn avoided_nodes_are_looked_at_last() {
    let taint = |effect: &str| json!({"spec": {"taints": [{"key": "k", "effect": effect}]}});
    let extra = [taint("PreferNoSchedule"), taint("NoSchedule"), json!({"spec": {"unschedulable": true}})];
    let avoided = (0..450).map(|number| {
        node(&format!("avoided-{number}"), number + 1, &extra[usize::try_from(number % 3).expect("small")])
    });
    let mut snapshot = cluster(avoided);

    assert!(chosen(decide(&snapshot, &pod("p", &json!({})))).starts_with("avoided-"), "rather than nowhere");

    snapshot.put_node(node("good", 1_000, &json!({})));
    for number in 0..20 {
        let name = format!("p{number}");
        let place = chosen(decide(&snapshot, &pod(&name, &json!({}))));
        assert_eq!(place, "good", "{number}");
        put(&mut snapshot, &name, pod(&name, &json!({})), &place);
    }
}
