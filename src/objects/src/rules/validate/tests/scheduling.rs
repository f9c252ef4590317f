//! Tests of the validation of affinity and spread constraints.

use serde_json::{Value, json};

use super::{errors, kind, pod, update, with};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

fn on_nodes(terms: &Value) -> Value {
    json!({"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": terms}}})
}

/// A rule that could never match is refused, instead of leaving its Pod pending.
#[test]
fn rules_are_checked() {
    let expression = |expression: Value| ("affinity", on_nodes(&json!([{"matchExpressions": [expression]}])));
    let apart = |term: Value| ("affinity", json!({"podAntiAffinity": {REQUIRED: [term]}}));
    let zones = json!({"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"});
    let spread = |field: &str, value: Value| ("topologySpreadConstraints", json!([with(&zones, field, value)]));

    let table = [
        (expression(json!({"key": "a", "operator": "Gt", "values": ["1"]})), ""),
        (apart(json!({"topologyKey": "zone", "labelSelector": {"matchLabels": {"a": "b"}}})), ""),
        (spread("/minDomains", json!(2)), ""),
        (("affinity", on_nodes(&json!([]))), "nodeSelectorTerms: Required value: must have at least one node selector"),
        (
            expression(json!({"key": "a", "operator": "in"})),
            "[0].operator: Invalid value: \"in\": not a valid selector",
        ),
        (expression(json!({"key": "a", "operator": "In"})), "[0].values: Required value: must be specified when"),
        (expression(json!({"key": "a", "operator": "Lt"})), "[0].values: Required value: must be specified single"),
        (expression(json!({"key": "a", "operator": "Exists", "values": ["b"]})), "[0].values: Forbidden: may not be"),
        (expression(json!({"key": "a b", "operator": "Exists"})), "[0].key: Invalid value: \"a b\""),
        (
            ("affinity", on_nodes(&json!([{"matchFields": [{"key": "spec.x", "operator": "In", "values": ["n"]}]}]))),
            "matchFields[0].key: Invalid value: \"spec.x\": not a valid field selector key",
        ),
        (
            ("affinity", json!({"nodeAffinity": {PREFERRED: [{"weight": 101, "preference": {}}]}})),
            "[0].weight: Invalid value: 101: must be in the range 1-100",
        ),
        (apart(json!({"topologyKey": ""})), "[0].topologyKey: Required value: can not be empty"),
        (apart(json!({"topologyKey": "zone", "namespaces": ["A"]})), "[0].namespace: Invalid value: \"A\""),
        (
            ("affinity", json!({"podAffinity": {PREFERRED: [{"weight": 1, "podAffinityTerm": {"topologyKey": ""}}]}})),
            "[0].podAffinityTerm.topologyKey: Required value",
        ),
        (spread("/minDomains", json!(0)), "[0].minDomains: Invalid value: 0: must be greater than zero"),
        (spread("/nodeTaintsPolicy", json!("honor")), "[0].nodeTaintsPolicy: Unsupported value: \"honor\""),
        (
            spread("/labelSelector", json!({"matchLabels": {"a": "b c"}})),
            "[0].labelSelector.matchLabels: Invalid value",
        ),
        (("topologySpreadConstraints", json!([zones, zones])), "Duplicate value: \"{zone, DoNotSchedule}\""),
    ];

    for ((field, value), expected) in table {
        let found = errors(kind("", "v1", "Pod"), &with(&pod(), &format!("/spec/{field}"), value)).join("\n");
        assert!(found.contains(expected), "{expected}: {found}");
        assert!(found.is_empty() == expected.is_empty(), "{expected}: {found}");
    }
}

/// Queueing systems choose the nodes of a Pod before they remove its scheduling gate. They may only narrow the choice.
#[test]
fn the_nodes_of_a_gated_pod_can_be_narrowed() {
    let exists = |key: &str| json!({"key": key, "operator": "Exists"});
    let ungated = with(&pod(), "/spec/nodeSelector", json!({"a": "1"}));
    let ungated = with(&ungated, "/spec/affinity", on_nodes(&json!([{"matchExpressions": [exists("a")]}])));
    let gated = with(&ungated, "/spec/schedulingGates", json!([{"name": "example.com/queue"}]));
    let found = |old: &Value, at: &str, value: Value| {
        let found = update(kind("", "v1", "Pod"), &with(&ungated, at, value), old);
        found.iter().map(ToString::to_string).collect::<String>()
    };

    for (at, value, expected) in [
        ("/spec/nodeSelector", json!({"a": "1", "b": "2"}), ""),
        ("/spec/affinity", on_nodes(&json!([{"matchExpressions": [exists("a"), exists("b")]}])), ""),
        ("/spec/nodeSelector", json!({"a": "2"}), "only additions to spec.nodeSelector are allowed"),
        ("/spec/affinity", on_nodes(&json!([{"matchExpressions": [exists("b")]}])), "only additions are allowed"),
        ("/spec/affinity", json!({}), "no additions/deletions to non-empty NodeSelectorTerms list"),
        ("/spec/affinity/podAffinity", json!({REQUIRED: [{"topologyKey": "zone"}]}), "pod updates may not change"),
    ] {
        let refusal = found(&gated, at, value.clone());
        assert!(refusal.contains(expected), "{value}: {refusal}");
        assert!(refusal.is_empty() == expected.is_empty(), "{value}: {refusal}");
        assert!(found(&ungated, at, value).contains("pod updates may not change"), "{at}");
    }
}
