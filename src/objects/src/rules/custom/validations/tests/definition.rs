//! Tests of the checks that CEL rules get when their CustomResourceDefinition is written.

use quilt_values::field_error::Path;
use serde_json::{Value, json};

use super::{every_type, object};
use crate::kinds::crd::structural::Structural;
use crate::rules::custom::validations::check_schema;

fn errors(schema: &Value) -> Vec<String> {
    let mut errors = Vec::new();
    check_schema(&Structural::parse(schema), &Path::new("schema"), &mut errors);
    errors.iter().map(ToString::to_string).collect()
}

const ADVICE: &str = "(try simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared)";

#[test]
fn expressions_are_checked() {
    let table = [
        (
            json!({"rule": "self.none"}),
            "rule: Invalid value: {\"Rule\":\"self.none\",\"Message\":\"\",\"MessageExpression\":\"\",\"Reason\":null,\"FieldPath\":\"\",\"OptionalOldSelf\":null}: compilation failed: ERROR: <input>:1:5: undefined field 'none'\n | self.none\n | ....^",
        ),
        (
            json!({"rule": "1"}),
            "rule: Invalid value: {\"Rule\":\"1\",\"Message\":\"\",\"MessageExpression\":\"\",\"Reason\":null,\"FieldPath\":\"\",\"OptionalOldSelf\":null}: cel expression must evaluate to a bool",
        ),
        (
            json!({"rule": "true", "messageExpression": "1 < 2"}),
            "messageExpression: Invalid value: {\"Rule\":\"true\",\"Message\":\"\",\"MessageExpression\":\"1 \\u003c 2\",\"Reason\":null,\"FieldPath\":\"\",\"OptionalOldSelf\":null}: messageExpression must evaluate to a string",
        ),
        (
            json!({"rule": "true", "optionalOldSelf": true}),
            "optionalOldSelf: Invalid value: true: may not be set if oldSelf is not used in rule",
        ),
    ];

    for (rule, error) in table {
        let found = errors(&every_type(&json!([rule])));
        assert_eq!(found, [format!("schema.x-kubernetes-validations[0].{error}")], "{rule}");
    }

    assert_eq!(
        errors(&every_type(&json!([{"rule": "self.text == oldSelf.text", "fieldPath": ".text"}]))),
        Vec::<String>::new()
    );
}

#[test]
fn old_values_must_be_known() {
    let schema = |kind: &str| {
        let name =
            json!({"type": "string", "maxLength": 10, "x-kubernetes-validations": [{"rule": "self == oldSelf"}]});
        let list = json!({"type": "array", "maxItems": 10, "x-kubernetes-list-type": kind, "x-kubernetes-list-map-keys": ["name"],
            "items": object(&json!({"name": name}), &json!([]))});
        object(&json!({"list": list}), &json!([]))
    };

    assert_eq!(errors(&schema("map")), Vec::<String>::new());
    assert_eq!(
        errors(&schema("atomic")),
        [
            "schema.properties[list].items.properties[name].x-kubernetes-validations[0].rule: Invalid value: \"self == oldSelf\": oldSelf cannot be used on the uncorrelatable portion of the schema within schema.properties[list]"
        ]
    );
}

/// The estimates are those of Kubernetes, so that a definition that is accepted there is accepted here.
#[test]
fn rules_that_may_be_too_expensive_are_refused() {
    let list = |limits: Value, rule: &str| {
        let mut list =
            json!({"type": "array", "items": {"type": "string"}, "x-kubernetes-validations": [{"rule": rule}]});
        for (name, limit) in limits.as_object().unwrap() {
            match name.as_str() {
                "maxLength" => list["items"][name] = limit.clone(),
                _ => list[name] = limit.clone(),
            }
        }
        object(&json!({"list": list}), &json!([]))
    };
    let at = "schema.properties[list].x-kubernetes-validations[0].rule";
    let nested = "self.all(a, self.all(b, a == b))";

    assert_eq!(
        errors(&list(json!({}), nested)),
        [
            format!("{at}: Forbidden: estimated rule cost exceeds budget by factor of more than 100x {ADVICE}"),
            format!(
                "{at}: Forbidden: contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema"
            ),
            format!(
                "schema: Forbidden: x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema exceeds budget by factor of more than 100x {ADVICE}"
            ),
        ]
    );

    assert_eq!(errors(&list(json!({"maxItems": 100, "maxLength": 10}), nested)), Vec::<String>::new());

    let expensive = list(json!({"maxItems": 1000, "maxLength": 100}), nested);
    assert_eq!(
        errors(&expensive),
        [format!("{at}: Forbidden: estimated rule cost exceeds budget by factor of 4.5x {ADVICE}")]
    );

    let one = list(json!({"maxItems": 480, "maxLength": 100}), nested);
    assert_eq!(
        errors(&one),
        [format!("{at}: Forbidden: estimated rule cost exceeds budget by factor of 1.037040x {ADVICE}")]
    );
}

/// Rules of real operators that Kubernetes accepts.
#[test]
fn usual_rules_are_accepted() {
    let size = json!({"x-kubernetes-int-or-string": true});
    let named = json!({"type": "object", "properties": {"namespace": {"type": "string"}}});

    for (mut schema, rule) in [
        (size.clone(), "type(self) == int ? self < 5 : self.endsWith('%')"),
        (size, "isQuantity(string(self)) && string(self).matches('a')"),
        (named, "has(self.namespace) && self.namespace == self.__namespace__"),
        (json!({"type": "string", "maxLength": 100}), r"self.matches('^\\p{L}{1,255}$')"),
    ] {
        schema["x-kubernetes-validations"] = json!([{"rule": rule}]);
        assert_eq!(errors(&object(&json!({"a": schema}), &json!([]))), Vec::<String>::new(), "{rule}");
    }
}
