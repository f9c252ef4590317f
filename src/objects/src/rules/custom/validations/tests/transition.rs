//! Tests of CEL rules on updates: transition rules, which compare with the old value, and values that have not changed.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::{check, object};

fn item(rule: &Value) -> Value {
    object(&json!({"name": {"type": "string"}, "size": {"type": "integer"}}), &json!([rule]))
}

/// Returns a schema with the field `list`, whose `x-kubernetes-list-type` is `kind` and whose items have `rule`.
fn list(kind: &Value, rule: &Value) -> Value {
    let mut list = json!({"type": "array", "items": item(rule), "x-kubernetes-list-type": kind});
    if kind == "map" {
        list["x-kubernetes-list-map-keys"] = json!(["name"]);
    }
    object(&json!({"list": list}), &json!([]))
}

#[test]
fn transition_rules_run_where_an_old_value_is_known() {
    let grows = json!({"rule": "self.size >= oldSelf.size", "message": "must not shrink"});
    let old = json!({"list": [{"name": "a", "size": 3}, {"name": "b", "size": 2}]});
    let new = json!({"list": [{"name": "b", "size": 1}, {"name": "c", "size": 0}, {"name": "a", "size": 3}]});

    assert_eq!(check(&list(&json!("map"), &grows), &new, Some(&old)), ["list[0]: Invalid value: must not shrink"]);
    assert_eq!(check(&list(&json!("map"), &grows), &new, None), Vec::<String>::new());
    for kind in ["atomic", "set"] {
        assert_eq!(check(&list(&json!(kind), &grows), &new, Some(&old)), Vec::<String>::new(), "{kind}");
    }
}

#[test]
fn rules_with_an_optional_old_value_always_run() {
    let rule = json!({"rule": "oldSelf.hasValue() || self.size == 1", "optionalOldSelf": true, "message": "starts with 1",
        "messageExpression": "'starts with 1, not ' + string(self.size)"});
    let schema = object(&json!({"x": item(&rule)}), &json!([]));
    let value = |size: i32| json!({"x": {"size": size}});

    assert_eq!(check(&schema, &value(2), None), ["x: Invalid value: starts with 1, not 2"]);
    assert_eq!(check(&schema, &value(1), None), Vec::<String>::new());
    assert_eq!(check(&schema, &value(2), Some(&value(1))), Vec::<String>::new());
    assert_eq!(check(&schema, &value(2), Some(&json!({"x": null}))), ["x: Invalid value: starts with 1, not 2"]);

    let rule = json!({"rule": "oldSelf.orValue(self).size <= self.size", "optionalOldSelf": true, "message": "grow"});
    let schema = object(&json!({"x": item(&rule)}), &json!([]));
    assert_eq!(check(&schema, &value(1), Some(&value(2))), ["x: Invalid value: grow"]);
}

#[test]
fn unchanged_values_are_accepted() {
    let small = json!({"rule": "self.size < 10", "message": "too large"});
    let value = |sizes: &[i32]| {
        let items = sizes.iter().enumerate().map(|(number, size)| json!({"name": number.to_string(), "size": size}));
        json!({"list": items.collect::<Vec<_>>()})
    };

    // In a list of the type `map`, each unchanged item is accepted. In any other list, invalid items are accepted only
    // if the whole list is unchanged.
    for (kind, errors) in [("map", vec![1]), ("atomic", vec![0, 1])] {
        let schema = list(&json!(kind), &small);
        let expected: Vec<String> =
            errors.iter().map(|number| format!("list[{number}]: Invalid value: too large")).collect();
        assert_eq!(check(&schema, &value(&[20, 30]), Some(&value(&[20, 3]))), expected, "{kind}");
        assert_eq!(check(&schema, &value(&[20, 30]), Some(&value(&[20, 30]))), Vec::<String>::new(), "{kind}");
    }

    // A transition rule is about the change, so it also applies to an unchanged value.
    let never = json!({"rule": "self.size != oldSelf.size", "message": "must change"});
    let value = json!({"list": [{"name": "a", "size": 1}]});
    assert_eq!(check(&list(&json!("map"), &never), &value, Some(&value)), ["list[0]: Invalid value: must change"]);
}

/// Rules on `apiVersion` and `kind` apply even if the values seem unchanged, because the old object is converted to the
/// requested version first, which hides such a change.
#[test]
fn api_version_and_kind_are_always_checked() {
    let text = |rule: &str| json!({"type": "string", "x-kubernetes-validations": [{"rule": rule}]});
    let schema = object(&json!({"kind": text("self == 'Pod'"), "name": text("self == 'x'")}), &json!([]));
    let value = json!({"kind": "Node", "name": "y"});
    assert_eq!(check(&schema, &value, Some(&value)), ["kind: Invalid value: \"Node\": failed rule: self == 'Pod'"]);
}

/// Generates any object that matches [`schema`].
fn objects() -> impl Strategy<Value = Value> {
    let sizes = proptest::collection::btree_map("[a-d]", 0..20_i32, 0..4);
    let items = sizes.prop_map(|sizes| {
        let items = sizes.into_iter().map(|(name, size)| json!({"name": name, "size": size}));
        items.collect::<Vec<_>>()
    });
    let items = items.prop_shuffle();
    let map = proptest::collection::btree_map("[a-d]", 0..20_i32, 0..4);
    (items.clone(), items, map, 0..20_i32)
        .prop_map(|(by_key, atomic, map, size)| json!({"byKey": by_key, "atomic": atomic, "map": map, "size": size}))
}

fn schema(rule: &Value) -> Value {
    let items = object(
        &json!({"name": {"type": "string"}, "size": {"type": "integer", "x-kubernetes-validations": [rule]}}),
        &json!([]),
    );
    let size = json!({"type": "integer", "x-kubernetes-validations": [rule]});
    object(
        &json!({
            "byKey": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"], "items": items},
            "atomic": {"type": "array", "items": items},
            "map": {"type": "object", "additionalProperties": size},
            "size": size,
        }),
        &json!([]),
    )
}

/// All values that the rule in [`schema`] applies to: their path, the value, and a key that identifies them in the old
/// object.
fn sizes(object: &Value) -> Vec<(String, i64, String)> {
    let mut sizes = vec![("size".to_owned(), object["size"].as_i64().unwrap(), "size".to_owned())];
    for name in ["byKey", "atomic"] {
        for (index, item) in object[name].as_array().unwrap().iter().enumerate() {
            let key = format!("{name}/{}", item["name"]);
            sizes.push((format!("{name}[{index}].size"), item["size"].as_i64().unwrap(), key));
        }
    }
    for (key, size) in object["map"].as_object().unwrap() {
        sizes.push((format!("map[{key}]"), size.as_i64().unwrap(), format!("map/{key}")));
    }
    sizes
}

fn old_size(old: &Value, key: &str) -> Option<i64> {
    sizes(old).into_iter().find(|(.., other)| other == key).map(|(_, size, _)| size)
}

fn failed(schema: &Value, new: &Value, old: Option<&Value>) -> Vec<String> {
    let errors = check(schema, new, old);
    let mut paths: Vec<String> = errors.iter().filter_map(|error| Some(error.split_once(": ")?.0.to_owned())).collect();
    paths.sort();
    paths
}

proptest! {
    /// An update accepts exactly those invalid values that have not changed.
    #[test]
    fn only_unchanged_invalid_values_are_accepted(old in objects(), new in objects()) {
        let schema = schema(&json!({"rule": "self < 10"}));
        prop_assert_eq!(failed(&schema, &old, Some(&old)), Vec::<String>::new());
        let is_forgiven = |size: i64, key: &str| {
            if key.starts_with("atomic/") { new["atomic"] == old["atomic"] } else { old_size(&old, key) == Some(size) }
        };
        let mut expected: Vec<String> = sizes(&new)
            .into_iter()
            .filter(|(_, size, key)| *size >= 10 && !is_forgiven(*size, key))
            .map(|(path, ..)| path)
            .collect();
        expected.sort();
        prop_assert_eq!(failed(&schema, &new, Some(&old)), expected);
    }

    /// A transition rule applies exactly to values with an old value, found by the same key.
    #[test]
    fn transitions_compare_the_same_item(old in objects(), new in objects()) {
        let schema = schema(&json!({"rule": "self >= oldSelf"}));
        prop_assert_eq!(failed(&schema, &new, None), Vec::<String>::new());
        let mut expected: Vec<String> = sizes(&new)
            .into_iter()
            .filter(|(_, size, key)| !key.starts_with("atomic/") && old_size(&old, key).is_some_and(|old| *size < old))
            .map(|(path, ..)| path)
            .collect();
        expected.sort();
        prop_assert_eq!(failed(&schema, &new, Some(&old)), expected);
    }
}
