//! Tests that a decision, which examines only a few nodes, chooses the same node as an exhaustive search.

use quilt_test_support::Rng;
use serde_json::{Value, json};

use super::{chosen, cluster, node, owned, pod_key};
use crate::decide::decide;
use crate::filter::{Candidate, FILTERS};
use crate::others::OtherObjects;
use crate::pod::Pod;
use crate::score::COSTS;
use crate::snapshot::Snapshot;

/// Finds the best node by examining every node.
fn best(snapshot: &Snapshot, pod: &Pod) -> Option<String> {
    let replaced = pod.replaces.as_deref().and_then(|uid| snapshot.pod_by_uid(uid));
    let home = replaced.map(|replaced| replaced.node.as_str());

    let mut ranked = Vec::new();
    for node in snapshot.nodes_by_load() {
        let mut ledger = snapshot.ledger(&node.name).clone();
        if let Some(replaced) = replaced.filter(|replaced| replaced.node == node.name) {
            ledger.remove(replaced);
        }
        let candidate = Candidate { pod, node, ledger: &ledger, others: &OtherObjects::default() };
        if FILTERS.iter().all(|filter| (filter.refuse)(&candidate).is_none()) {
            ranked.push((COSTS.map(|cost| (cost.compute)(&candidate, home)), node.created, node.name.clone()));
        }
    }

    ranked.into_iter().min().map(|(_, _, name)| name)
}

/// Pods of several owners are added, replaced and removed, on nodes of which some are cordoned, tainted with
/// `PreferNoSchedule` or almost full.
#[test]
fn the_best_of_all_nodes_is_chosen() {
    let nodes = (0..40_u64).map(|number| {
        let extra: Value = match number % 8 {
            1 => json!({"spec": {"unschedulable": true}}),
            3 => json!({"spec": {"taints": [{"key": "k", "effect": "PreferNoSchedule"}]}}),
            5 => json!({"status": {"allocatable": {"pods": "3"}}}),
            _ => json!({}),
        };
        node(&format!("n{}", number * 7 % 40), number + 1, &extra)
    });
    let mut snapshot = cluster(nodes);
    let mut rng = Rng::new(1);
    let mut live = Vec::<String>::new();

    for step in 0..600 {
        let name = format!("p{step}");
        let mut pod = owned(&name, &format!("w{}", rng.index(5)));
        if !live.is_empty() && rng.index(4) == 0 {
            pod.replaces = Some(format!("uid-{}", live[rng.index(live.len())]));
        }

        let expected = best(&snapshot, &pod);
        let found = chosen(decide(&snapshot, &pod));
        let Some(expected) = expected else {
            assert!(found.starts_with("0/40 nodes"), "{found}");
            snapshot.remove_pod(&pod_key(&live.swap_remove(rng.index(live.len()))));
            continue;
        };
        assert_eq!(found, expected, "step {step}");

        super::put(&mut snapshot, &name, pod, &found);
        live.push(name);
        if rng.index(3) == 0 {
            snapshot.remove_pod(&pod_key(&live.swap_remove(rng.index(live.len()))));
        }
    }

    assert!(live.len() > 200, "{}", live.len());
}
