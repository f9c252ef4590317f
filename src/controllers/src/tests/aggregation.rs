//! Tests which field manager owns the rules of an aggregated `ClusterRole`.

use quilt_objects::apply::{Force, Writer, apply};
use quilt_objects::kinds::registry::registry;
use serde_json::{Value, json};

use crate::world::World;

/// Once the controller has gathered the rules of a role, a server-side apply with `rules: []` is a conflict, and an
/// apply without `rules` keeps them. That holds also for a role whose rules an earlier release of quiltd has gathered.
#[test]
fn the_controller_owns_the_rules() {
    let group = "rbac.authorization.k8s.io";
    let kind = registry().stored(group, "clusterroles").expect("a kind");
    let all = World::key(group, "clusterroles", "", "all");
    let part = World::key(group, "clusterroles", "", "part");
    let rules = json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}]);
    let without_rules = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": {"name": "all"},
        "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"to": "all"}}]},
    });
    let mut empty = without_rules.clone();
    empty["rules"] = json!([]);

    let writer = Writer { manager: "helm", subresource: "", now: "2026-01-08T10:00:00Z" };
    let send = |current: Option<&Value>, applied: &Value| apply(kind, current, applied, writer, Force::Refuse);

    for gathered_before in [json!([]), rules.clone()] {
        let mut world = World::new();
        let mut created = send(None, &empty).expect("created");
        created["rules"] = gathered_before;
        world.put(&all, created);
        world.put(&part, json!({"metadata": {"labels": {"to": "all"}}, "rules": rules}));
        world.settle();

        let role = world.get(&all).expect("present");
        let conflict = send(Some(&role), &empty).expect_err("a conflict").to_string();
        assert!(conflict.ends_with(r#"conflict with "clusterrole-aggregation-controller": .rules"#), "{conflict}");
        assert_eq!(send(Some(&role), &without_rules).expect("applied")["rules"], rules);
    }
}
