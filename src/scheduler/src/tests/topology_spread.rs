//! Tests of topology spread constraints, with the examples of Kubernetes' manual.

use serde_json::{Value, json};

use super::{chosen, cluster, merge, node, pod, put};
use crate::decide::{Decision, decide};
use crate::pod::Pod;
use crate::snapshot::Snapshot;

fn constraint(key: &str, extra: &Value) -> Value {
    let mut constraint = json!({"maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"foo": "bar"}}});
    merge(&mut constraint, extra);
    constraint
}

fn spread(constraints: &[Value], spec: &Value) -> Pod {
    let mut value = json!({"metadata": {"labels": {"foo": "bar"}}, "spec": {"topologySpreadConstraints": constraints}});
    merge(&mut value["spec"], spec);
    pod("mypod", &value)
}

/// Builds a cluster with two nodes in each zone. `pods` lists the node of each Pod with the label `foo: bar`.
fn zones(zones: &[&str], pods: &[&str]) -> Snapshot {
    let names = (1..).map(|number| format!("node{number}"));
    let nodes = zones.iter().flat_map(|zone| [zone, zone]).zip(names).zip(1..);
    let mut snapshot = cluster(nodes.map(|((zone, name), revision)| {
        node(&name, revision, &json!({"metadata": {"labels": {"zone": zone, "node": name}}}))
    }));

    for (index, node) in pods.iter().enumerate() {
        let name = format!("p{index}");
        put(&mut snapshot, &name, pod(&name, &json!({"metadata": {"labels": {"foo": "bar"}}})), node);
    }
    snapshot
}

const UNMATCHED: &str = "node(s) didn't match pod topology spread constraints";

#[test]
fn pods_are_spread_over_zones() {
    let snapshot = zones(&["zoneA", "zoneB"], &["node1", "node2", "node3"]);
    assert_eq!(chosen(decide(&snapshot, &spread(&[constraint("zone", &json!({}))], &json!({})))), "node4");
    let both = [constraint("zone", &json!({})), constraint("node", &json!({}))];
    assert_eq!(chosen(decide(&snapshot, &spread(&both, &json!({})))), "node4");

    // Pods that are being deleted do not count. A skew of 2 is allowed if the constraint says so.
    let mut leaving = zones(&["zoneA", "zoneB"], &["node1", "node1", "node3"]);
    let bar = json!({"metadata": {"labels": {"foo": "bar"}}});
    put(&mut leaving, "p0", Pod { terminating: true, ..pod("p0", &bar) }, "node1");
    let at_node1 = json!({"nodeSelector": {"node": "node1"}});
    let ignoring = constraint("zone", &json!({"nodeAffinityPolicy": "Ignore"}));
    assert_eq!(chosen(decide(&leaving, &spread(std::slice::from_ref(&ignoring), &at_node1))), "node1");

    put(&mut leaving, "p0", pod("p0", &bar), "node1");
    assert!(chosen(decide(&leaving, &spread(&[ignoring], &at_node1))).contains(UNMATCHED));

    let wider = constraint("zone", &json!({"nodeAffinityPolicy": "Ignore", "maxSkew": 2}));
    assert_eq!(chosen(decide(&leaving, &spread(&[wider], &at_node1))), "node1");
}

/// The constraint on zones allows only node 3, and the constraint on nodes only node 2.
#[test]
fn constraints_may_contradict_each_other() {
    let mut snapshot = zones(&["zoneA", "zoneB"], &["node1", "node1", "node2", "node3", "node3"]);
    snapshot.remove_node("node4");

    let both = [constraint("zone", &json!({})), constraint("node", &json!({}))];
    let refused = chosen(decide(&snapshot, &spread(&both, &json!({}))));
    assert_eq!(refused, format!("0/3 nodes are available: 3 {UNMATCHED}."));

    let preferred = json!({"whenUnsatisfiable": "ScheduleAnyway"});
    let softer = [constraint("zone", &json!({})), constraint("node", &preferred)];
    assert_eq!(chosen(decide(&snapshot, &spread(&softer, &json!({})))), "node3");
}

/// Zone C has no Pods. It does not count for a Pod whose node affinity excludes it, unless the constraint has
/// `nodeAffinityPolicy: Ignore`.
#[test]
fn only_nodes_that_the_pod_may_go_to_count() {
    let snapshot = zones(&["zoneA", "zoneB", "zoneC"], &["node1", "node2", "node3"]);
    let terms = json!([{"matchExpressions": [{"key": "zone", "operator": "NotIn", "values": ["zoneC"]}]}]);
    let elsewhere = json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}});
    let by_zone = |extra: &Value| spread(&[constraint("zone", extra)], &elsewhere);

    assert_eq!(chosen(decide(&snapshot, &by_zone(&json!({})))), "node4");
    let refused = chosen(decide(&snapshot, &by_zone(&json!({"nodeAffinityPolicy": "Ignore"}))));
    assert!(refused.contains(&format!("4 {UNMATCHED}")), "{refused}");

    // Likewise for taints, which are ignored by default.
    let mut tainted = zones(&["zoneA", "zoneB"], &["node1", "node2", "node3", "node4"]);
    let extra =
        json!({"metadata": {"labels": {"zone": "zoneC"}}, "spec": {"taints": [{"key": "k", "effect": "NoSchedule"}]}});
    tainted.put_node(node("node9", 9, &extra));
    let by_taints = |policy: &str| spread(&[constraint("zone", &json!({"nodeTaintsPolicy": policy}))], &json!({}));
    assert!(matches!(decide(&tainted, &by_taints("Ignore")), Decision::Unschedulable(_)));
    assert!(matches!(decide(&tainted, &by_taints("Honor")), Decision::Bind { .. }));
}

/// With fewer zones than `minDomains`, the lowest count of Pods is taken as 0.
#[test]
fn too_few_domains_count_as_empty_ones() {
    let snapshot = zones(&["zoneA", "zoneB"], &["node1", "node2", "node3", "node4"]);
    for (domains, fits) in [(1, true), (2, true), (3, false)] {
        let decision = decide(&snapshot, &spread(&[constraint("zone", &json!({"minDomains": domains}))], &json!({})));
        assert_eq!(matches!(decision, Decision::Bind { .. }), fits, "{domains}");
    }

    let refused = chosen(decide(&snapshot, &spread(&[constraint("rack", &json!({}))], &json!({}))));
    assert_eq!(refused, format!("0/4 nodes are available: 4 {UNMATCHED} (missing required label)."));
}

/// With `matchLabelKeys`, only Pods of the same revision (the label `pod-template-hash`) count.
#[test]
fn revisions_are_spread_on_their_own() {
    let mut snapshot = zones(&["zoneA", "zoneB"], &[]);
    let labels = |hash: &str| json!({"metadata": {"labels": {"foo": "bar", "pod-template-hash": hash}}});
    for (name, place) in [("a", "node1"), ("b", "node2")] {
        put(&mut snapshot, name, pod(name, &labels("old")), place);
    }

    let next = |keys: &Value| {
        let mut value = labels("new");
        merge(
            &mut value,
            &json!({"spec": {"topologySpreadConstraints": [constraint("zone", keys)], "nodeSelector": {"node": "node1"}}}),
        );
        pod("next", &value)
    };

    let everywhere = json!({"nodeAffinityPolicy": "Ignore"});
    assert!(matches!(decide(&snapshot, &next(&everywhere)), Decision::Unschedulable(_)));
    let keys = json!({"nodeAffinityPolicy": "Ignore", "matchLabelKeys": ["pod-template-hash"]});
    assert_eq!(chosen(decide(&snapshot, &next(&keys))), "node1");
}

#[test]
fn constraints_do_not_multiply_their_keys() {
    let constraints: Vec<Value> = (0..100).map(|at| constraint(&format!("{at:x<2000}"), &json!({}))).collect();
    let pod = spread(&constraints, &json!({}));

    let filter = |at: usize| &pod.rules.spread[at].on.topology.nodes;
    assert!(std::sync::Arc::ptr_eq(filter(0), filter(1)));
    let copied = pod.rules.spread.iter().map(|constraint| constraint.on.topology.also.concat().len());
    assert!(copied.max().is_some_and(|bytes| bytes < 6_000));
}
