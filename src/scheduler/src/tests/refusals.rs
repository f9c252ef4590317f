//! Tests the cache of the reasons why nodes refuse a Pod.

use quilt_test_support::Rng;
use serde_json::json;

use super::{chosen, cluster, node, pod, pod_key, put};
use crate::decide::decide;
use crate::refusals::Refusals;

/// After any changes, the decisions with the cache equal the decisions without it.
#[test]
fn a_remembered_refusal_is_as_a_new_one() {
    let mut snapshot = cluster([]);
    let mut refusals = Refusals::default();
    let mut rng = Rng::new(7);
    let mut placed = 0;
    let mut refused = 0;

    for step in 0..4_000 {
        let name = format!("n{}", rng.below(5));
        match rng.below(12) {
            0 => snapshot.remove_node(&name),
            1..=4 => {
                let capacity = json!({"cpu": rng.below(4).to_string(), "pods": "3"});
                let tainted = rng.below(3) == 0;
                let taints = tainted.then(|| json!([{"key": "k", "effect": "NoSchedule"}]));
                let extra = json!({"spec": {"taints": taints}, "status": {"allocatable": capacity}});
                snapshot.put_node(node(&name, step + 1, &extra));
            }
            5..=8 => {
                let held = format!("p{}", rng.below(9));
                let requests = json!({"spec": {"containers": [{"resources": {"requests": {"cpu": "1"}}}]}});
                put(&mut snapshot, &held, pod(&held, &requests), &name);
            }
            _ => drop(snapshot.remove_pod(&pod_key(&format!("p{}", rng.below(9))))),
        }

        for cpu in ["1", "3"] {
            let wanted = pod("new", &json!({"spec": {"containers": [{"resources": {"requests": {"cpu": cpu}}}]}}));
            let expected = chosen(decide(&snapshot, &wanted));
            match refusals.decide(&snapshot, &wanted) {
                Ok((node, _)) => {
                    placed += 1;
                    assert_eq!(node, expected, "step {step}");
                }
                Err(message) => {
                    refused += 1;
                    assert_eq!(message, expected, "step {step}");
                }
            }
        }
    }

    assert!(placed > 500, "{placed} {refused}");
    assert!(refused > 500, "{placed} {refused}");
}

/// After a change only the changed node is checked.
#[test]
fn only_changed_nodes_are_checked() {
    let mut snapshot = cluster((1..=50).map(|number| node(&format!("n{number}"), number, &json!({}))));
    let seen = snapshot.last_change();
    assert_eq!(snapshot.changed_nodes(seen).count(), 0);

    put(&mut snapshot, "p", pod("p", &json!({})), "n7");
    put(&mut snapshot, "q", pod("q", &json!({})), "n7");
    assert_eq!(snapshot.changed_nodes(seen).map(|name| &**name).collect::<Vec<_>>(), ["n7"]);
}
