//! Tests of the validation of custom objects against their schema, which expect the errors that Kubernetes reports.

use serde_json::{Value, json};

use super::*;
use crate::rules::custom::lazy_path::PATHS;

fn errors(schema: &Value, new: &Value, old: Option<&Value>) -> Vec<String> {
    let mut errors = Vec::new();
    check(&Structural::parse(schema), new, old, &Path::new(""), &mut errors);
    errors.iter().map(ToString::to_string).collect()
}

/// Checks `value` as `spec.x`.
fn field(schema: &Value, value: &Value) -> Vec<String> {
    let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": {"x": schema}}}});
    errors(&schema, &json!({"spec": {"x": value}}), None)
}

#[test]
fn types() {
    let wrong = |expected: &str, actual: &str| {
        format!("spec.x: Invalid value: \"{actual}\": spec.x in body must be of type {expected}: \"{actual}\"")
    };
    let int_or_string = json!({"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]});

    for (schema, value, error) in [
        (json!({"type": "integer"}), json!("string"), Some(wrong("integer", "string"))),
        (json!({"type": "integer"}), json!(true), Some(wrong("integer", "boolean"))),
        (json!({"type": "integer"}), json!(5.0), None),
        (json!({"type": "integer", "format": "int32"}), json!("5"), Some(wrong("integer", "string"))),
        (json!({"type": "integer", "format": "int32"}), json!({}), Some(wrong("int32", ""))),
        (json!({"type": "number"}), json!(5), None),
        (json!({"type": "number"}), json!(5.5), None),
        (json!({"type": "string"}), json!(5), Some(wrong("string", "integer"))),
        (json!({"type": "string"}), json!(5.5), Some(wrong("string", "number"))),
        (json!({"type": "string"}), json!(null), Some(wrong("string", "null"))),
        (json!({"type": "string", "nullable": true}), json!(null), None),
        (json!({"type": "string", "format": "date"}), json!(5), Some(wrong("date", "int64"))),
        (json!({"type": "string", "format": "date"}), json!([]), Some(wrong("string", "array"))),
        (json!({"type": "string", "format": "date"}), json!("today"), Some(wrong("date", "today"))),
        (json!({"type": "string", "format": "unknown"}), json!("today"), None),
        (json!({"type": "object"}), json!([]), Some(wrong("object", "array"))),
        (json!({"type": "array", "items": {"type": "string"}}), json!({}), Some(wrong("array", "object"))),
        (json!({"type": "boolean"}), json!("true"), Some(wrong("boolean", "string"))),
        (json!({"x-kubernetes-preserve-unknown-fields": true}), json!([null]), None),
        (json!({"x-kubernetes-int-or-string": true}), json!(true), Some(wrong("integer,string", "boolean"))),
        (int_or_string.clone(), json!("50%"), None),
        (int_or_string, json!(50), None),
    ] {
        assert_eq!(field(&schema, &value), error.into_iter().collect::<Vec<_>>(), "{schema} {value}");
    }

    assert_eq!(
        field(&json!({"type": "integer", "format": "int32"}), &json!(3_000_000_000_u32)),
        ["<nil>: Invalid value: \"\": Checked value must be of type integer with format int32 in spec.x"]
    );
    assert_eq!(
        field(&json!({"type": "integer"}), &json!(1.5)),
        [
            wrong("integer", "number"),
            "<nil>: Invalid value: \"\": Checked value must be of type integer (default format) in spec.x".to_owned()
        ]
    );
}

#[test]
fn limits() {
    for (schema, value, error) in [
        (json!({"minimum": 1}), json!(0), "Invalid value: 0: spec.x in body should be greater than or equal to 1"),
        (
            json!({"minimum": 0, "exclusiveMinimum": true}),
            json!(0),
            "Invalid value: 0: spec.x in body should be greater than 0",
        ),
        (
            json!({"maximum": 9.5}),
            json!(10.25),
            "Invalid value: 10.25: spec.x in body should be less than or equal to 9.5",
        ),
        (
            json!({"maximum": 9, "exclusiveMaximum": true}),
            json!(9),
            "Invalid value: 9: spec.x in body should be less than 9",
        ),
        (
            json!({"maximum": 9_007_199_254_740_992_i64}),
            json!(9_007_199_254_740_993_i64),
            "Invalid value: 9007199254740993: spec.x in body should be less than or equal to 9007199254740992",
        ),
        (json!({"multipleOf": 0.1}), json!(0.25), "Invalid value: 0.25: spec.x in body should be a multiple of 0.1"),
        (
            json!({"multipleOf": 0}),
            json!(1),
            "Invalid value: 0: factor MultipleOf declared for spec.x must be positive: 0",
        ),
        (json!({"minLength": 2}), json!("é"), "Invalid value: \"é\": spec.x in body should be at least 2 chars long"),
        (json!({"maxLength": 2}), json!("abc"), "Too long: may not be more than 2 bytes"),
        (json!({"pattern": "^[a-z]+$"}), json!("A"), "Invalid value: \"A\": spec.x in body should match '^[a-z]+$'"),
        (
            json!({"pattern": "("}),
            json!("A"),
            "Invalid value: \"A\": spec.x in body should match '(, but pattern is invalid: error parsing regexp: missing closing ): `(`'",
        ),
        (json!({"minItems": 1}), json!([]), "Invalid value: 0: spec.x in body should have at least 1 items"),
        (json!({"maxItems": 1}), json!([1, 2]), "Too many: 2: must have at most 1 item"),
        (
            json!({"uniqueItems": true}),
            json!([1, 1]),
            "Invalid value: \"\": spec.x in body shouldn't contain duplicates",
        ),
        (json!({"minProperties": 1}), json!({}), "Invalid value: 0: spec.x in body should have at least 1 properties"),
        (json!({"maxProperties": 1}), json!({"a": 1, "b": 2}), "Too many: 2: must have at most 1 item"),
        (json!({"enum": ["a", "b"]}), json!("c"), "Unsupported value: \"c\": supported values: \"a\", \"b\""),
        (json!({"enum": [1, 2.5]}), json!(3), "Unsupported value: 3: supported values: \"1\", \"2.5\""),
        (json!({"enum": ["a"], "nullable": true}), json!(null), "Unsupported value: null: supported values: \"a\""),
    ] {
        assert_eq!(field(&schema, &value), [format!("spec.x: {error}")], "{schema} {value}");
    }

    for (schema, value) in [
        (json!({"minimum": 1, "maximum": 1, "multipleOf": 1}), json!(1)),
        (json!({"minLength": 1, "maxLength": 1, "pattern": "."}), json!("é")),
        (json!({"multipleOf": 0.1}), json!(0.3)),
        (json!({"enum": [1, "a", {"b": 1}]}), json!({"b": 1})),
        (json!({"enum": [1]}), json!(1.0)),
        // Limits of other types do not apply.
        (json!({"minimum": 1, "minItems": 1, "minProperties": 1}), json!("")),
    ] {
        assert_eq!(field(&schema, &value), [""; 0], "{schema} {value}");
    }
}

/// The path of a field in messages begins at the root of the object.
#[test]
fn fields() {
    let schema = json!({
        "type": "object",
        "required": ["spec"],
        "properties": {"spec": {
            "type": "object",
            "required": ["size"],
            "properties": {
                "size": {"type": "integer"},
                "hosts": {"type": "array", "items": {"type": "object", "required": ["name"]}},
                "labels": {"type": "object", "additionalProperties": {"type": "string"}},
            },
        }},
    });

    assert_eq!(errors(&schema, &json!({}), None), ["spec: Required value"]);
    assert_eq!(
        errors(&schema, &json!({"spec": {"hosts": [{"name": 1}, {}], "labels": {"a.b": 1}}}), None),
        [
            "spec.hosts[1].name: Required value",
            "spec.labels.a.b: Invalid value: \"integer\": spec.labels.a.b in body must be of type string: \"integer\"",
            "spec.size: Required value",
        ]
    );
    assert_eq!(
        errors(&schema, &json!(1), None),
        ["<nil>: Invalid value: \"integer\":  in body must be of type object: \"integer\""]
    );

    let mut found = Vec::new();
    let integer = Structural::parse(&json!({"type": "integer"}));
    check(&integer, &json!("a"), None, &Path::new("spec.default"), &mut found);
    assert_eq!(
        found[0].to_string(),
        "spec.default: Invalid value: \"string\":  in body must be of type integer: \"string\""
    );
    assert!(found[0].reason.prevents_rules());
}

/// If no alternative matches, the errors of the closest one are reported.
#[test]
fn alternatives() {
    let one = |error: &str| format!("<nil>: Invalid value: \"\": {error}");
    let a_or_b = json!([{"required": ["a"]}, {"required": ["b"], "properties": {"c": {"type": "string"}}}]);
    let with = |key: &str, schemas: &Value| json!({"type": "object", (key): schemas});

    for (schema, value, expected) in [
        (with("anyOf", &a_or_b), json!({"a": 1}), vec![]),
        (
            with("anyOf", &a_or_b),
            json!({"c": "x"}),
            vec![one("\"spec.x\" must validate at least one schema (anyOf)"), "spec.x.b: Required value".to_owned()],
        ),
        (with("oneOf", &a_or_b), json!({"b": 1}), vec![]),
        (
            with("oneOf", &a_or_b),
            json!({}),
            vec![
                one("\"spec.x\" must validate one and only one schema (oneOf). Found none valid"),
                "spec.x.a: Required value".to_owned(),
            ],
        ),
        (
            with("oneOf", &a_or_b),
            json!({"a": 1, "b": 1}),
            vec![one("\"spec.x\" must validate one and only one schema (oneOf). Found 2 valid alternatives")],
        ),
        (with("allOf", &a_or_b), json!({"a": 1, "b": 1}), vec![]),
        (
            with("allOf", &a_or_b),
            json!({"a": 1}),
            vec!["spec.x.b: Required value".to_owned(), one("\"spec.x\" must validate all the schemas (allOf)")],
        ),
        (
            with("allOf", &a_or_b),
            json!({}),
            vec![
                "spec.x.a: Required value".to_owned(),
                "spec.x.b: Required value".to_owned(),
                one("\"spec.x\" must validate all the schemas (allOf). None validated"),
            ],
        ),
        (with("not", &a_or_b[0]), json!({"b": 1}), vec![]),
        (with("not", &a_or_b[0]), json!({"a": 1}), vec![one("\"spec.x\" must not validate the schema (not)")]),
    ] {
        assert_eq!(field(&schema, &value), expected, "{schema} {value}");
    }
}

#[test]
fn unique_items() {
    let item = json!({"type": "object", "properties": {"a": {"type": "string"}, "b": {"type": "integer"}}});
    let list = |ty: &str, keys: &[&str]| json!({"type": "array", "items": &item, "x-kubernetes-list-type": ty, "x-kubernetes-list-map-keys": keys});
    let set = json!({"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"});

    for (schema, value, expected) in [
        (set.clone(), json!(["a", "b", "a", "a"]), vec!["spec.x[2]: Duplicate value: \"a\""]),
        (set, json!(["a", "b"]), vec![]),
        (list("map", &["a"]), json!([{"a": "x"}, {"a": "y"}]), vec![]),
        (
            list("map", &["a"]),
            json!([{"a": "x"}, {"a": "x", "b": 1}]),
            vec!["spec.x[1]: Duplicate value: {\"a\":\"x\"}"],
        ),
        (list("map", &["a"]), json!([{}, {"b": 1}]), vec!["spec.x[1]: Duplicate value: {}"]),
        (list("map", &["a", "b"]), json!([{"a": "x"}, {"a": "x", "b": 1}]), vec![]),
        (
            list("map", &["a", "b"]),
            json!([{"a": "x", "b": 1}, {"b": 1, "a": "x"}]),
            vec!["spec.x[1]: Duplicate value: {\"a\":\"x\",\"b\":1}"],
        ),
        (list("atomic", &[]), json!([{}, {}]), vec![]),
    ] {
        assert_eq!(field(&schema, &value), expected, "{schema} {value}");
    }
}

/// Embedded resources need an `apiVersion`, a `kind` and valid metadata, but no name.
#[test]
fn embedded_resources() {
    let schema =
        json!({"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true});
    let valid = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"labels": {"a": "b"}}, "spec": 1});
    assert_eq!(field(&schema, &valid), [""; 0]);
    assert_eq!(field(&schema, &json!({})), ["spec.x.apiVersion: Required value", "spec.x.kind: Required value"]);

    let found = field(
        &schema,
        &json!({"apiVersion": "a/b/c", "kind": "", "metadata": {"name": "a/b", "labels": {"a": "b c"}}}),
    );
    assert_eq!(
        found[..3],
        [
            "spec.x.apiVersion: Invalid value: \"a/b/c\": unexpected GroupVersion string: a/b/c",
            "spec.x.kind: Invalid value: \"\": must not be empty",
            "spec.x.metadata.name: Invalid value: \"a/b\": may not contain '/'",
        ]
    );
    assert!(found[3].starts_with("spec.x.metadata.labels: Invalid value: \"b c\": a valid label"), "{}", found[3]);

    let wrong = json!({"apiVersion": 1, "kind": "my kind", "metadata": {"name": 1}});
    let found = field(&schema, &wrong);
    assert_eq!(found[0], "spec.x.apiVersion: Invalid value: 1: must be a string");
    assert!(found[1].starts_with("spec.x.kind: Invalid value: \"my kind\": may have mixed case, but"), "{}", found[1]);
    assert!(found[2].starts_with("spec.x.metadata: Invalid value: {\"name\":1}: name: "), "{}", found[2]);
}

/// Paths are built only for errors: building one takes time in proportion to the length of all keys above the value.
#[test]
fn valid_values_need_no_path() {
    let item =
        json!({"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true});
    let list = json!({"type": "array", "x-kubernetes-list-type": "set", "items": item});
    let schema = json!({"type": "object", "additionalProperties": list});
    let pod = |name: &str| json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}});

    for (name, expected) in [("b", (0, 0)), ("a", (1, 3))] {
        PATHS.set(0);
        let found = errors(&schema, &json!({"key": [pod("a"), pod(name)]}), None);
        assert_eq!((found.len(), PATHS.get()), expected, "{found:?}");
    }
}

/// A part that an update does not change may be invalid: the schema may have become stricter.
#[test]
fn unchanged_parts() {
    let small = json!({"type": "integer", "maximum": 5});
    let item = json!({"type": "object", "properties": {"name": {"type": "string"}, "size": &small}});
    let list = |ty: Option<&str>| json!({"type": "array", "items": &item, "x-kubernetes-list-type": ty, "x-kubernetes-list-map-keys": ["name"]});
    let schema = json!({"type": "object", "properties": {"spec": {
        "type": "object",
        "required": ["must"],
        "properties": {
            "size": &small, "other": &small, "map": list(Some("map")), "atomic": list(Some("atomic")), "plain": list(None),
            "all": {"type": "object", "allOf": [{"properties": {"size": &small}}], "properties": {"size": {"type": "integer"}}},
        },
    }}});
    let big = |name: &str| json!({"name": name, "size": 9});
    let fields = |old: Value, new: Value| -> Vec<String> {
        let found = errors(&schema, &json!({"spec": new}), Some(&json!({"spec": old})));
        found.iter().map(|error| error.split(": ").next().unwrap_or_default().to_owned()).collect()
    };

    for (old, new, expected) in [
        (json!({"size": 9}), json!({"size": 9}), vec![]),
        (json!({"size": 9}), json!({"size": 9, "other": 1}), vec!["spec.must"]),
        (json!({"size": 9, "must": 1}), json!({"size": 9, "must": 2}), vec![]),
        (json!({"size": 9, "must": 1}), json!({"size": 8, "must": 1}), vec!["spec.size"]),
        (json!({"must": 1}), json!({"size": 9, "must": 1}), vec!["spec.size"]),
        // In a list of the type `map`, an item is compared with the old item that has the same keys, at any position.
        (
            json!({"must": 1, "map": [big("a"), big("b")]}),
            json!({"must": 1, "map": [big("c"), big("b"), big("a")]}),
            vec!["spec.map[0].size"],
        ),
        (json!({"must": 1, "map": [big("a"), big("b")]}), json!({"must": 2, "map": [big("b"), big("a")]}), vec![]),
        // Other lists are compared as a whole.
        (json!({"must": 1, "atomic": [big("a")]}), json!({"must": 2, "atomic": [big("a")]}), vec![]),
        (
            json!({"must": 1, "atomic": [big("a")]}),
            json!({"must": 1, "atomic": [big("a"), {"name": "b"}]}),
            vec!["spec.atomic[0].size"],
        ),
        (
            json!({"must": 1, "plain": [big("a")]}),
            json!({"must": 1, "plain": [big("a"), {"name": "b"}]}),
            vec!["spec.plain[0].size"],
        ),
        // Values with `allOf`, `anyOf`, `oneOf` or `not` are also compared as a whole.
        (json!({"must": 1, "all": {"size": 9}}), json!({"must": 2, "all": {"size": 9}}), vec![]),
        (
            json!({"must": 1, "all": {"size": 9}}),
            json!({"must": 1, "all": {"size": 9, "x": 1}}),
            vec!["spec.all.size", "<nil>"],
        ),
        // Duplicate keys are accepted if the old list has some too.
        (json!({"must": 1, "map": [big("a"), big("a")]}), json!({"must": 2, "map": [big("a"), big("a")]}), vec![]),
    ] {
        assert_eq!(fields(old.clone(), new.clone()), expected, "{old} {new}");
    }
}

/// An update through the status subresource checks only the status, and ignores errors in its unchanged parts.
#[test]
fn status() {
    let small = json!({"type": "integer", "maximum": 5});
    let part = json!({"type": "object", "properties": {"size": &small, "other": &small}});
    let schema = Structural::parse(&json!({"type": "object", "properties": {"spec": &part, "status": &part}}));
    let object = |status: Value| json!({"spec": {"size": 9}, "status": status});
    let found = |old: Value, new: Value| -> Vec<String> {
        let mut errors = Vec::new();
        check_status(&schema, &object(new), &object(old), &mut errors);
        errors.iter().map(ToString::to_string).collect()
    };

    assert_eq!(found(json!({"size": 9}), json!({"size": 9, "other": 1})), [""; 0]);
    assert_eq!(
        found(json!({}), json!({"size": 9})),
        ["status.size: Invalid value: 9: size in body should be less than or equal to 5"]
    );
}

/// No schema and no object can make a check run long or its result large.
#[test]
fn costs_are_limited() {
    let mut nested =
        json!({"type": "object", "additionalProperties": {"type": "string", "pattern": "^(a|b)*a(a|b){60}$"}});
    for _ in 0..10 {
        nested = json!({"anyOf": [&nested, &nested, {"not": {}}]});
    }
    let object: Value = (0..2000)
        .map(|number| (format!("key{number}"), json!("ab".repeat(100))))
        .collect::<serde_json::Map<_, _>>()
        .into();

    let found = errors(&nested, &object, None);
    assert_eq!(
        found,
        ["<nil>: Invalid value: \"\": the object is too large for its schema: checking it would take too much time"]
    );
    assert_eq!(errors(&nested, &object, Some(&object)), [""; 0]);

    let list = json!({"type": "array", "items": {"type": "string", "pattern": "^$"}});
    let found = errors(&list, &vec!["x".repeat(10_000); 200].into(), None);
    assert_eq!(found.len(), ERRORS_MAX + 1);
    assert!(found.iter().all(|error| error.len() < SHOWN_BYTES_MAX + 100));
    assert!(found[0].starts_with("[0]: Invalid value: \"xxx"), "{}", &found[0][..40]);
}
