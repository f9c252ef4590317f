//! Tests of the CEL rules of custom resources: their results, costs and error messages. This file has the shared
//! schemas and assertions.

mod definition;
mod estimates;
mod hostile;
mod language;
mod libraries;
mod objects;
mod transition;

use std::sync::Arc;

use quilt_values::field_error::Path;
use serde_json::{Value, json};

use super::Rules;
use crate::kinds::crd::structural::Structural;
use crate::rules::cel::Declared;
use crate::rules::cel::program::{Node, Program};
use crate::rules::cel::types::Type;

/// Returns the errors of an object under the rules of `schema`.
pub(super) fn check(schema: &Value, new: &Value, old: Option<&Value>) -> Vec<String> {
    let mut errors = Vec::new();
    Rules::compile(&Structural::parse(schema)).check(new, old, &Path::new(""), &mut errors);
    errors.iter().map(ToString::to_string).collect()
}

pub(super) fn program(rule: &str, declared: &Arc<Declared>) -> Node {
    Program::compile(rule, &["self", "oldSelf"].map(|name| (name, Type::from_declared(declared)))).expect(rule).root
}

/// A schema of an object with these properties and rules.
pub(super) fn object(properties: &Value, rules: &Value) -> Value {
    json!({"type": "object", "properties": properties, "x-kubernetes-validations": rules})
}

/// A schema with these rules, and with a property of each type.
pub(super) fn every_type(rules: &Value) -> Value {
    let text = json!({"type": "string"});
    object(
        &json!({
            "text": text, "other": text, "empty": text, "absent": text, "long": text,
            "number": {"type": "integer"}, "double": {"type": "number"}, "whole": {"type": "number"},
            "flag": {"type": "boolean"},
            "bytes": {"type": "string", "format": "byte"},
            "time": {"type": "string", "format": "date-time"},
            "day": {"type": "string", "format": "date"},
            "length": {"type": "string", "format": "duration"},
            "port": {"x-kubernetes-int-or-string": true},
            "named": {"x-kubernetes-int-or-string": true},
            "list": {"type": "array", "items": {"type": "integer"}},
            "words": {"type": "array", "items": text},
            "set": {"type": "array", "x-kubernetes-list-type": "set", "items": text},
            "set2": {"type": "array", "x-kubernetes-list-type": "set", "items": text},
            "hosts": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                "items": object(&json!({"name": text, "port": {"type": "integer"}}), &json!([]))},
            "hosts2": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                "items": object(&json!({"name": text, "port": {"type": "integer"}}), &json!([]))},
            "labels": {"type": "object", "additionalProperties": text},
            "a-b.c/d": text, "namespace": text, "x__y": text,
            "nested": object(&json!({"deep": object(&json!({"leaf": {"type": "integer"}}), &json!([]))}), &json!([])),
            "nullable": {"type": "string", "nullable": true},
            "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true,
                "properties": {"known": {"type": "integer"}}},
            "embedded": {"type": "object", "x-kubernetes-embedded-resource": true,
                "x-kubernetes-preserve-unknown-fields": true},
        }),
        rules,
    )
}

pub(super) fn every_value() -> Value {
    json!({
        "apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"name": "thing", "labels": {"a": "b"}},
        "text": "Rook takes 👑", "other": "other", "empty": "",
        "number": 5, "double": 10.5, "whole": 10, "flag": true, "bytes": "QUI=",
        "time": "2011-08-18T19:03:37.01+01:00", "day": "1997-07-16", "length": "1h2m3s4ms",
        "port": 80, "named": "50%",
        "list": [3, 1, 2], "words": ["b", "a", "c"],
        "set": ["a", "b"], "set2": ["b", "a"],
        "hosts": [{"name": "x", "port": 1}, {"name": "y", "port": 2}],
        "hosts2": [{"name": "y", "port": 2}, {"name": "x", "port": 1}],
        "labels": {"app": "web", "a.b/c": "d", "in": "x"},
        "a-b.c/d": "escaped", "namespace": "ns", "x__y": "under",
        "nested": {"deep": {"leaf": 7}}, "nullable": null,
        "free": {"known": 1, "other": 2},
        "embedded": {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "pod", "labels": {}}, "spec": {"x": 1}},
    })
}

/// The errors of one rule on [`every_value`].
pub(super) fn run(rule: &str) -> Vec<String> {
    check(&every_type(&json!([{"rule": rule}])), &every_value(), None)
}

/// Checks that every rule holds.
pub(super) fn all_hold(rules: &[&str]) {
    let all: Vec<Value> = rules.iter().map(|rule| json!({"rule": rule})).collect();
    let errors = check(&every_type(&all.into()), &every_value(), None);
    assert_eq!(errors, Vec::<String>::new());
}

/// Checks that each rule fails with its error. The expected errors omit `Invalid value: `.
pub(super) fn all_fail(rules: &[(&str, &str)]) {
    for (rule, error) in rules {
        assert_eq!(run(rule), [format!(": Invalid value: {error}")], "{rule}");
    }
}
