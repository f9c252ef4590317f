//! Tests of the places in an object at which CEL rules apply, and of the form of their errors.

use serde_json::{Value, json};

use super::{check, object};

#[test]
fn rules_apply_at_every_node() {
    let positive = json!([{"rule": "self > 0", "message": "must be positive"}]);
    let number = json!({"type": "integer", "x-kubernetes-validations": positive});
    let schema = object(
        &json!({
            "one": number,
            "list": {"type": "array", "items": number},
            "map": {"type": "object", "additionalProperties": number},
            "1x": number,
            "all": {"type": "integer", "allOf": [{"x-kubernetes-validations": positive}]},
            "embedded": {"type": "object", "x-kubernetes-embedded-resource": true,
                "x-kubernetes-validations": [{"rule": "self.kind == 'Pod'"}]},
        }),
        &json!([{"rule": "self.metadata.name != 'bad'"}]),
    );
    let new = json!({"metadata": {"name": "bad"}, "one": 0, "list": [1, 0], "map": {"a": 0, "b": 1}, "1x": 0, "all": 0,
        "embedded": {"kind": "Node"}});

    let mut errors = check(&schema, &new, None);
    errors.sort();
    assert_eq!(
        errors,
        [
            "1x: Invalid value: 0: must be positive",
            ": Invalid value: failed rule: self.metadata.name != 'bad'",
            "all: Invalid value: 0: must be positive",
            "embedded: Invalid value: failed rule: self.kind == 'Pod'",
            "list[1]: Invalid value: 0: must be positive",
            "map[a]: Invalid value: 0: must be positive",
            "one: Invalid value: 0: must be positive",
        ]
    );

    assert_eq!(check(&schema, &json!({"metadata": {"name": "good"}, "one": null}), None), Vec::<String>::new());
}

#[test]
fn messages_reasons_and_paths() {
    let error = |rule: Value| {
        let spec = object(&json!({"x": {"type": "integer"}, "a-b": {"type": "string"}}), &json!([rule]));
        let errors = check(&object(&json!({"spec": spec}), &json!([])), &json!({"spec": {"x": 1, "a-b": "t"}}), None);
        assert_eq!(errors.len(), 1, "{rule}");
        errors[0].clone()
    };

    let long = "a".repeat(6000);
    let table = [
        (json!({"rule": " self.x > 1 "}), "spec: Invalid value: failed rule: self.x > 1"),
        (json!({"rule": "self.x > 1", "message": " too small "}), "spec: Invalid value: too small"),
        (json!({"rule": "self.x > 1", "messageExpression": "'is ' + string(self.x)"}), "spec: Invalid value: is 1"),
        (
            json!({"rule": "self.x > 1", "message": "m", "messageExpression": "string(self.x / 0)"}),
            "spec: Invalid value: m",
        ),
        (json!({"rule": "self.x > 1", "message": "m", "messageExpression": "' '"}), "spec: Invalid value: m"),
        (json!({"rule": "self.x > 1", "message": "m", "messageExpression": "'a\\nb'"}), "spec: Invalid value: m"),
        (
            json!({"rule": "self.x > 1", "message": "m", "messageExpression": format!("'{long}'")}),
            "spec: Invalid value: m",
        ),
        (
            json!({"rule": "self.x > 1", "messageExpression": "self.none"}),
            "spec: Invalid value: failed rule: self.x > 1",
        ),
        (json!({"rule": "self.x > 1", "message": "m", "fieldPath": ".x"}), "spec.x: Invalid value: m"),
        (json!({"rule": "self.x > 1", "message": "m", "fieldPath": "['a-b']"}), "spec.a-b: Invalid value: m"),
        (json!({"rule": "self.x > 1", "message": "m", "reason": "FieldValueForbidden"}), "spec: Forbidden: m"),
        (json!({"rule": "self.x > 1", "message": "m", "reason": "FieldValueRequired"}), "spec: Required value: m"),
        (json!({"rule": "self.x > 1", "message": "m", "reason": "FieldValueDuplicate"}), "spec: Duplicate value"),
        (json!({"rule": "self.x > 1", "message": "m", "reason": "FieldValueInvalid"}), "spec: Invalid value: m"),
        (
            json!({"rule": "self.y > 1", "message": "m"}),
            "spec: Invalid value: \"object\": rule compile error: compilation failed: ERROR: <input>:1:5: undefined field 'y'\n | self.y > 1\n | ....^",
        ),
        (
            json!({"rule": "self.x / 0 > 1", "message": "m"}),
            "spec: Invalid value: \"object\": division by zero evaluating rule: m",
        ),
    ];

    for (rule, expected) in table {
        assert_eq!(error(rule), expected);
    }
}

/// Compiled rules can be shared between threads, and are empty for a schema without rules.
#[test]
fn rules_are_shared() {
    fn shared<T: Send + Sync>(_: &T) {}
    let rules =
        crate::rules::custom::validations::Rules::compile(&crate::kinds::crd::structural::Structural::default());
    shared(&rules);
    assert!(rules.is_empty());
}

/// The validation that all kinds share checks the rules of definitions and of their objects.
#[test]
fn validation_includes_rules() {
    let definition = |rule: &str| {
        let number = json!({"type": "integer"});
        let mut spec =
            object(&json!({"min": number, "max": number}), &json!([{"rule": rule, "message": "min exceeds max"}]));
        spec["required"] = json!(["min", "max"]);
        json!({
            "metadata": {"name": "things.example.com"},
            "spec": {"group": "example.com", "scope": "Cluster", "names": {"plural": "things", "kind": "Thing"},
                "versions": [{"name": "v1", "served": true, "storage": true,
                    "schema": {"openAPIV3Schema": object(&json!({"spec": spec}), &json!([]))}}]},
        })
    };
    let errors = |definition: &Value| {
        let mut errors = Vec::new();
        crate::rules::custom::definition::validate(definition, &mut errors);
        let errors = errors.iter().map(ToString::to_string).filter(|error| error.contains("x-kubernetes-validations"));
        errors.collect::<Vec<_>>()
    };

    assert_eq!(errors(&definition("self.min <= self.max")), Vec::<String>::new());
    let wrong = errors(&definition("self.low <= self.max"));
    assert!(wrong.len() == 1, "{wrong:?}");
    assert!(wrong[0].contains("undefined field 'low'"), "{wrong:?}");

    let kinds = crate::rules::custom::kind::kinds(&definition("self.min <= self.max"));
    let thing = |spec: Value| {
        let thing = json!({"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"name": "x"}, "spec": spec});
        crate::rules::validate::create(&kinds[0], &thing).iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    assert_eq!(thing(json!({"min": 1, "max": 2})), Vec::<String>::new());
    assert_eq!(thing(json!({"min": 3, "max": 2})), ["spec: Invalid value: min exceeds max"]);
    assert_eq!(
        thing(json!({"min": 3})),
        [
            "spec.max: Required value",
            "<nil>: Invalid value: null: some validation rules were not checked because the object was invalid; correct the existing errors to complete validation",
        ]
    );
}
