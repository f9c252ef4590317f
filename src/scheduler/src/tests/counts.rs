//! Tests that the counts of Pods by topology domain, which the snapshot updates change by change, equal a full recount.

use quilt_proto::Key;
use quilt_test_support::Rng;
use serde_json::{Value, json};

use super::{node, pod_value, record};
use crate::peers::Tally;
use crate::pod::Pod;
use crate::rules::{PodTerm, Topology};
use crate::snapshot::Snapshot;

fn by_domain<'a>(snapshot: &Snapshot, topology: &Topology, pods: impl Iterator<Item = &'a Pod>) -> Tally {
    let mut tally = Tally::default();
    for pod in pods.filter(|pod| !pod.ended) {
        if let Some(domain) = snapshot.node(&pod.node).and_then(|node| topology.domain(node)) {
            tally.add(domain, 1);
        }
    }
    tally
}

/// Compares every count that the rules of known Pods need with a recount. Returns how many counts were not zero.
fn check(snapshot: &Snapshot, step: usize) -> usize {
    let mut counted = 0;
    let index = snapshot.peers();
    let nodes = snapshot.nodes_by_name();

    for pod in snapshot.pods() {
        for (term, terminating) in pod.rules.counted() {
            let peers = snapshot.pods().filter(|other| terminating || !other.terminating);
            let peers = peers.filter(|other| snapshot.is_peer(other, &term.peers));
            let expected = by_domain(snapshot, &term.topology, peers);
            assert_eq!(*index.count(nodes, term, terminating), expected, "step {step}: {term:?}");
            counted += expected.domains();
        }

        for constraint in &pod.rules.spread {
            let topology = &constraint.on.topology;
            let mut domains: Vec<&str> = snapshot.nodes().filter_map(|node| topology.domain(node)).collect();
            domains.sort_unstable();
            domains.dedup();
            assert_eq!(index.domains(nodes, topology), domains.len(), "step {step}: {topology:?}");
        }

        for (weight, term) in pod.rules.held() {
            let is_same = |(other, held): &(Option<i64>, &PodTerm)| *other == weight && *held == term;
            let holders = snapshot.pods().flat_map(|other| other.rules.held().filter(is_same).map(move |_| other));
            let expected = by_domain(snapshot, &term.topology, holders);
            for other in snapshot.pods().filter(|other| snapshot.is_peer(other, &term.peers)) {
                let mut concerning = index.concerning(other);
                let known = concerning.find(|(peers, holders)| {
                    **peers == term.peers && holders.weight == weight && holders.topology == term.topology
                });
                assert_eq!(known.map(|(_, holders)| &holders.pods), Some(&expected).filter(|pods| !pods.is_empty()));
            }
        }
    }
    counted
}

/// Returns random affinity rules or spread constraints. There are few variants, so that some Pods have the same.
fn rules(rng: &mut Rng) -> Value {
    let selector =
        [json!({"matchLabels": {"app": "a"}}), json!({"matchExpressions": [{"key": "app", "operator": "Exists"}]})];
    let selector = &selector[rng.index(2)];
    let key = ["zone", "host"][rng.index(2)];
    let mut term = json!({"labelSelector": selector, "topologyKey": key});
    match rng.index(4) {
        0 => term["namespaceSelector"] = json!({"matchLabels": {"team": "x"}}),
        1 => term["namespaces"] = json!(["shop", "default", "shop"]),
        _ => {}
    }

    let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": [term]});
    let preferred =
        json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 5, "podAffinityTerm": term}]});
    match rng.index(6) {
        0 => json!({"affinity": {"podAntiAffinity": required}}),
        1 => json!({"affinity": {"podAffinity": required, "podAntiAffinity": preferred}}),
        2 => json!({"affinity": {"podAffinity": preferred}}),
        3 => {
            json!({"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": selector, "nodeTaintsPolicy": "Honor"}]})
        }
        4 => json!({"nodeSelector": {"zone": "z1"}, "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "host",
            "whenUnsatisfiable": "ScheduleAnyway", "labelSelector": selector, "matchLabelKeys": ["app"]}]}),
        _ => json!({}),
    }
}

#[test]
fn indexed_numbers_are_those_of_a_count() {
    let mut rng = Rng::new(11);
    let mut snapshot = Snapshot::default();
    let mut counted = 0;

    for step in 0..1_500 {
        let name = format!("n{}", rng.index(5));
        let namespace = ["default", "shop"][rng.index(2)];
        let key = Key::new("c", "", "pods", namespace, &format!("p{}", rng.index(8))).expect("valid");
        match rng.index(12) {
            0 => snapshot.remove_node(&name),
            1..=3 => {
                let mut labels = json!({"host": name});
                if rng.index(4) > 0 {
                    labels["zone"] = json!(format!("z{}", rng.index(2)));
                }
                let taints = if rng.index(4) == 0 { json!([{"key": "k", "effect": "NoSchedule"}]) } else { json!([]) };
                let extra = json!({"metadata": {"labels": labels}, "spec": {"taints": taints}});
                snapshot.put_node(node(&name, 1, &extra));
            }
            4 => drop(snapshot.remove_pod(&key)),
            5 => {
                let labels = (rng.index(3) > 0)
                    .then(|| [("team".to_owned(), ["x", "y"][rng.index(2)].to_owned())].into_iter().collect());
                snapshot.put_namespace(namespace, labels);
            }
            _ => {
                let app = ["a", "b"][rng.index(2)];
                let mut value = pod_value(key.parts().name, &json!({"metadata": {"labels": {"app": app}}}));
                value["metadata"]["uid"] = json!(format!("{key:?}"));
                super::merge(&mut value["spec"], &rules(&mut rng));
                let read = Pod::read(&key, &record(&value, 1)).expect("a pod");
                let node = if rng.index(4) == 0 { String::new() } else { name };
                snapshot.put_pod(
                    &key,
                    Pod { node: node.into(), ended: rng.index(9) == 0, terminating: rng.index(7) == 0, ..read },
                );
            }
        }

        counted += check(&snapshot, step);
    }

    assert!(counted > 5_000, "{counted}");

    for key in snapshot.pods().map(|pod| pod.key.clone()).collect::<Vec<_>>() {
        snapshot.remove_pod(&key);
    }
    assert!(snapshot.peers().keeps_nothing(), "{:?}", snapshot.peers());
}
