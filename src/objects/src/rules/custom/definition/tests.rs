//! Tests of the validation of CustomResourceDefinitions, which expect the messages of Kubernetes.

use std::time::Duration;

use quilt_test_support::measure_cpu_time;
use serde_json::{Value, json};

use super::*;

/// Returns a CustomResourceDefinition with one version, whose objects have a field `spec` with the given schema.
fn definition(spec: &Value) -> Value {
    json!({
        "metadata": {"name": "databases.example.com"},
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": {"plural": "databases", "singular": "database", "kind": "Database", "listKind": "DatabaseList"},
            "conversion": {"strategy": "None"},
            "versions": [{"name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}}],
        },
        "status": {"storedVersions": ["v1"]},
    })
}

fn errors(definition: &Value) -> Vec<String> {
    let mut errors = Vec::new();
    validate(definition, &mut errors);
    errors.iter().map(ToString::to_string).collect()
}

fn plain() -> Value {
    definition(&json!({"type": "object", "properties": {"size": {"type": "integer"}, "name": {"type": "string"}}}))
}

/// Returns `definition` with other values at JSON pointers. A null value removes the field, and a pointer into a list
/// appends the value.
fn changed(mut definition: Value, changes: &[(&str, Value)]) -> Value {
    for (pointer, value) in changes {
        let (parent, key) = pointer.rsplit_once('/').expect("a pointer");
        match definition.pointer_mut(parent).expect("the parent is there") {
            Value::Object(map) if value.is_null() => {
                map.remove(key);
            }
            Value::Object(map) => {
                map.insert(key.to_owned(), value.clone());
            }
            Value::Array(items) => items.push(value.clone()),
            other => panic!("{pointer} leads to {other}"),
        }
    }
    definition
}

#[test]
fn definitions_are_checked() {
    assert_eq!(errors(&plain()), Vec::<String>::new());

    let second =
        json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    type Case<'a> = (&'a [(&'a str, Value)], &'a [&'a str]);
    let table: &[Case<'_>] = &[
        (
            &[("/metadata/name", json!("x"))],
            &["metadata.name: Invalid value: \"x\": must be spec.names.plural+\".\"+spec.group"],
        ),
        (
            &[("/spec/group", json!("example")), ("/metadata/name", json!("databases.example"))],
            &["spec.group: Invalid value: \"example\": should be a domain with at least one dot"],
        ),
        (
            &[("/spec/scope", json!("World"))],
            &["spec.scope: Unsupported value: \"World\": supported values: \"Cluster\", \"Namespaced\""],
        ),
        (&[("/spec/names/singular", json!(null))], &["spec.names.singular: Required value"]),
        (
            &[("/spec/names/listKind", json!("Database"))],
            &["spec.names.listKind: Invalid value: \"Database\": kind and listKind may not be the same"],
        ),
        (
            &[("/spec/versions/-", second)],
            &[
                "spec.versions: Invalid value: [\"v1\",\"v1\"]: must contain unique version names",
                "spec.versions: Invalid value: [\"v1\",\"v1\"]: must have exactly one version marked as storage version",
            ],
        ),
        (&[("/spec/versions/0/schema", json!(null))], &["spec.versions[0].schema.openAPIV3Schema: Required value"]),
        (
            &[("/spec/versions/0/deprecationWarning", json!("old"))],
            &["spec.versions[0].deprecationWarning: Invalid value: \"old\": can only be set for deprecated versions"],
        ),
        (
            &[("/spec/preserveUnknownFields", json!(true))],
            &[
                "spec.preserveUnknownFields: Invalid value: true: cannot set to true, set x-kubernetes-preserve-unknown-fields \
               to true in spec.versions[*].schema instead",
            ],
        ),
        (
            &[("/status/storedVersions", json!(["v1", "v0"]))],
            &[
                "status.storedVersions[1]: Invalid value: \"v0\": missing from spec.versions; v0 was previously a storage \
               version, and must remain in spec.versions until a storage migration ensures no data remains persisted in v0 \
               and removes v0 from status.storedVersions",
            ],
        ),
        (
            &[("/spec/group", json!("x.k8s.io")), ("/metadata/name", json!("databases.x.k8s.io"))],
            &["metadata.annotations[api-approved.kubernetes.io]: Required value: protected groups must have approval \
               annotation \"api-approved.kubernetes.io\", see https://github.com/kubernetes/enhancements/pull/1111"],
        ),
        (
            &[("/spec/group", json!("internal.quilt.sh")), ("/metadata/name", json!("databases.internal.quilt.sh"))],
            &["spec.group: Forbidden: the control plane has its own records in this group"],
        ),
        (
            &[
                ("/spec/group", json!("k8s.io")),
                ("/metadata/name", json!("databases.k8s.io")),
                (
                    "/metadata/annotations",
                    json!({"api-approved.kubernetes.io": "https://github.com/kubernetes/x/pull/1"}),
                ),
            ],
            &[],
        ),
        (
            &[(
                "/spec/versions/0/subresources",
                json!({"scale": {"specReplicasPath": ".status.n", "labelSelectorPath": "x"}}),
            )],
            &[
                "spec.subresources.scale.specReplicasPath: Invalid value: \".status.n\": should be a json path under .spec",
                "spec.subresources.scale.statusReplicasPath: Required value",
                "spec.subresources.scale.labelSelectorPath: Invalid value: \"x\": must be a simple json path starting with .",
            ],
        ),
        (
            &[("/spec/versions/0/additionalPrinterColumns", json!([{"name": "A", "type": "text", "format": "x"}]))],
            &[
                "spec.additionalPrinterColumns[0].type: Invalid value: \"text\": must be one of boolean,date,integer,number,string",
                "spec.additionalPrinterColumns[0].format: Invalid value: \"x\": must be one of \
                 byte,date,date-time,double,float,int32,int64,password",
                "spec.additionalPrinterColumns[0].JSONPath: Required value",
            ],
        ),
        (
            &[(
                "/spec/versions/0/selectableFields",
                json!([{"jsonPath": ".spec.size"}, {"jsonPath": ".spec.size"},
                {"jsonPath": ".spec"}, {"jsonPath": ".spec.x"}, {"jsonPath": ".spec['size']"}]),
            )],
            &[
                "spec.selectableFields[1].jsonPath: Duplicate value: \".spec.size\"",
                "spec.selectableFields[2].jsonPath: Invalid value: \".spec\": must point to a field of type string, boolean or \
                 integer. Enum string fields and strings with formats are allowed.",
                "spec.selectableFields[3].jsonPath: Invalid value: \".spec.x\": is an invalid path: does not refer to a valid field",
                "spec.selectableFields[4].jsonPath: Invalid value: \".spec['size']\": is an invalid path: array notation is not allowed",
            ],
        ),
        (
            &[(
                "/spec/conversion",
                json!({"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v2", "v2"],
                "clientConfig": {"url": "http://me@host/x?y"}}}),
            )],
            &[
                "spec.conversion.webhookClientConfig.url: Invalid value: \"http\": 'https' is the only allowed URL scheme; \
                 desired format: https://host[/path]",
                "spec.conversion.webhookClientConfig.url: Invalid value: \"me\": user information is not permitted in the URL",
                "spec.conversion.webhookClientConfig.url: Invalid value: \"y\": query parameters are not permitted in the URL",
                "spec.conversion.conversionReviewVersions[1]: Invalid value: \"v2\": duplicate version",
                "spec.conversion.conversionReviewVersions: Invalid value: [\"v2\",\"v2\"]: must include at least one of v1, v1beta1",
            ],
        ),
        (
            &[(
                "/spec/conversion",
                json!({"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1"],
                "clientConfig": {"service": {"name": "a", "port": 443, "path": "convert"}}}}),
            )],
            &[
                "spec.conversion.webhookClientConfig.service.namespace: Required value",
                "spec.conversion.webhookClientConfig.service.path: Invalid value: \"convert\": must start with a '/'",
            ],
        ),
    ];

    for (changes, expected) in table {
        assert_eq!(errors(&changed(plain(), changes)), *expected, "{changes:?}");
    }
}

#[test]
fn at_most_eight_fields_are_selectable() {
    let names: Vec<String> = (0..9).map(|number| format!("f{number}")).collect();
    let properties: Value = names.iter().map(|name| (name.clone(), json!({"type": "string"}))).collect();
    let fields: Value = names.iter().map(|name| json!({"jsonPath": format!(".spec.{name}")})).collect();
    let definition = definition(&json!({"type": "object", "properties": properties}));
    let definition = changed(definition, &[("/spec/versions/0/selectableFields", fields)]);

    assert_eq!(errors(&definition), ["spec.selectableFields: Too many: 9: must have at most 8 items"]);
}

/// Each row of the table has a schema of `spec`, and its errors without their common prefix.
#[test]
fn schemas_are_checked() {
    let list = |items: Value, more: Value| {
        let mut schema = json!({"type": "array", "items": items});
        schema.as_object_mut().expect("a map").extend(more.as_object().expect("a map").clone());
        json!({"type": "object", "properties": {"l": schema}})
    };
    let table = [
        (json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}), vec![]),
        (json!({}), vec![".type: Required value: must not be empty for specified object fields"]),
        (
            json!({"type": "map"}),
            vec![
                ".type: Unsupported value: \"map\": supported values: \"array\", \"boolean\", \"integer\", \"number\", \
                  \"object\", \"string\"",
            ],
        ),
        (json!({"type": "array"}), vec![".items: Required value: must be specified"]),
        (
            json!({"type": "object", "anyOf": [{"type": "object", "properties": {"a": {"minimum": 1}}}]}),
            vec![".anyOf[0].type: Forbidden: must be empty to be structural"],
        ),
        (json!({"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]}), vec![]),
        (
            json!({"x-kubernetes-int-or-string": true,
                "allOf": [{"anyOf": [{"type": "integer"}, {"type": "string"}]}, {"pattern": "^1"}]}),
            vec![],
        ),
        (
            json!({"type": "object", "x-kubernetes-embedded-resource": true}),
            vec![
                ".properties: Required value: must not be empty if x-kubernetes-embedded-resource is true without \
                  x-kubernetes-preserve-unknown-fields",
            ],
        ),
        (
            json!({"type": "object", "properties": {"a": {"type": "string"}}, "additionalProperties": {"type": "string"}}),
            vec![".additionalProperties: Forbidden: additionalProperties and properties are mutual exclusive"],
        ),
        (
            json!({"type": "object", "properties": {"a": {"type": "object", "default": {"b": 1}}}}),
            vec![".properties[a].default: Invalid value: {\"b\":1}: must not have unknown fields"],
        ),
        (
            json!({"type": "object", "properties": {"a": {"type": "integer", "default": "x"}}}),
            vec![".properties[a].default: Invalid value: \"string\":  in body must be of type integer: \"string\""],
        ),
        (
            json!({"type": "object", "properties": {"a": {"type": "string", "allOf": [{"pattern": "a("}]}}}),
            vec![
                ".properties[a].allOf[0].pattern: Invalid value: \"a(\": must be a valid regular expression, but isn't: \
                 error parsing regexp: missing closing ): `a(`",
            ],
        ),
        (json!({"type": "object", "$ref": "#/x"}), vec![".$ref: Forbidden: $ref is not supported"]),
        (
            list(
                json!({"type": "object", "properties": {"a": {"type": "string"}}}),
                json!({"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["a", "b"]}),
            ),
            vec![
                ".properties[l].items.properties[a].default: Required value: this property is in x-kubernetes-list-map-keys, \
                 so it must have a default or be a required property",
                ".properties[l].x-kubernetes-list-map-keys: Invalid value: [\"a\",\"b\"]: entries must all be names of item \
                 properties",
            ],
        ),
        (
            list(json!({"type": "object"}), json!({"x-kubernetes-list-type": "set"})),
            vec![
                ".properties[l].items.x-kubernetes-map-type: Invalid value: null: must be atomic as item of a list with \
                  x-kubernetes-list-type=set",
            ],
        ),
        (list(json!({"type": "string"}), json!({"x-kubernetes-list-type": "set"})), vec![]),
        (
            list(json!({"type": "string"}), json!({"uniqueItems": true})),
            vec![
                ".properties[l].uniqueItems: Forbidden: uniqueItems cannot be set to true since the runtime complexity \
                  becomes quadratic",
            ],
        ),
        (
            json!({"type": "object", "x-kubernetes-validations": [{"rule": " "}, {"rule": "a\nb"},
                {"rule": "true", "fieldPath": ".x", "reason": "No"}]}),
            vec![
                ".x-kubernetes-validations[0].rule: Required value: rule is not specified",
                ".x-kubernetes-validations[1].message: Required value: message must be specified if rule contains line breaks",
                ".x-kubernetes-validations[2].reason: Unsupported value: \"No\": supported values: \"FieldValueDuplicate\", \
                 \"FieldValueForbidden\", \"FieldValueInvalid\", \"FieldValueRequired\"",
                ".x-kubernetes-validations[2].fieldPath: Invalid value: \".x\": must be a valid path",
            ],
        ),
    ];

    for (schema, expected) in table {
        let expected: Vec<String> =
            expected.iter().map(|error| format!("spec.validation.openAPIV3Schema.properties[spec]{error}")).collect();
        assert_eq!(errors(&definition(&schema)), expected, "{schema}");
    }
}

/// Only some keywords are allowed at the root.
#[test]
fn roots_are_checked() {
    let metadata = "properties[metadata]: Forbidden: must not specify anything other than name and generateName, but metadata \
                    is implicitly specified";
    let status = "only [Description Type Format Title Maximum ExclusiveMaximum Minimum ExclusiveMinimum MaxLength MinLength \
                  Pattern MaxItems MinItems UniqueItems MultipleOf Required Items Properties ExternalDocs Example \
                  XPreserveUnknownFields XValidations] fields are allowed at the root of the schema if the status subresource \
                  is enabled";
    let table = [
        (
            json!({"type": "object", "properties": {"metadata": {"type": "object", "properties": {"name": {"type": "string"}}}}}),
            None,
        ),
        (
            json!({"type": "object", "properties": {"metadata": {"type": "object", "properties": {"labels": {"type": "object"}}}}}),
            Some(format!(".{metadata}")),
        ),
        (
            json!({"type": "object", "additionalProperties": true}),
            Some(".additionalProperties: Forbidden: must not be used at the root".into()),
        ),
        (json!({"type": "string"}), Some(".type: Invalid value: \"string\": must be object at the root".into())),
        (
            json!({"type": "object", "nullable": true}),
            Some(".nullable: Forbidden: nullable cannot be true at the root".into()),
        ),
        (
            json!({"type": "object", "$schema": "x"}),
            Some(": Invalid value: \"\": OpenAPIV3Schema 'schema' is not supported".into()),
        ),
    ];

    for (schema, expected) in table {
        let definition = changed(plain(), &[("/spec/versions/0/schema/openAPIV3Schema", schema.clone())]);
        let expected: Vec<String> =
            expected.iter().map(|error| format!("spec.validation.openAPIV3Schema{error}")).collect();
        assert_eq!(errors(&definition), expected, "{schema}");
    }

    let restricted = json!({"type": "object", "anyOf": [{"properties": {"x": {"minimum": 1}}}]});
    let restricted = changed(plain(), &[("/spec/versions/0/schema/openAPIV3Schema", restricted)]);
    let missing = "spec.validation.openAPIV3Schema.properties[x]: Required value: because it is defined in \
                   spec.validation.openAPIV3Schema.anyOf[0].properties[x]";
    assert_eq!(errors(&restricted), [missing]);

    let schema = json!({"type": "object", "anyOf": [{"required": ["spec"]}]});
    let definition = changed(
        plain(),
        &[
            ("/spec/versions/0/schema/openAPIV3Schema", schema),
            ("/spec/versions/0/subresources", json!({"status": {}})),
        ],
    );
    assert_eq!(errors(&definition), [format!("spec.validation.openAPIV3Schema: Invalid value: \"anyOf\": {status}")]);
}

/// An error in a part that all versions share is reported once. Other errors have the index of their version.
#[test]
fn errors_name_their_version() {
    let schema = |ty: &str| json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": {"type": ty}}}});
    let version = |schema: Value, field: &str| json!({"name": "v2", "served": true, "storage": false, "schema": schema, "selectableFields": [{"jsonPath": field}]});
    let unknown = "Invalid value: \".x\": is an invalid path: does not refer to a valid field";
    let table = [
        (schema("string"), schema("string"), ".spec", vec![]),
        (schema("string"), schema("string"), ".x", vec![format!("spec.versions[1].selectableFields[0].jsonPath: {unknown}")]),
        (
            schema("string"),
            schema("array"),
            ".x",
            vec![
                "spec.versions[1].schema.openAPIV3Schema.properties[spec].items: Required value: must be specified".into(),
                format!("spec.versions[1].selectableFields[0].jsonPath: {unknown}"),
            ],
        ),
        (
            schema("array"),
            schema("array"),
            ".spec",
            vec![
                "spec.validation.openAPIV3Schema.properties[spec].items: Required value: must be specified".into(),
                "spec.versions[1].selectableFields[0].jsonPath: Invalid value: \".spec\": must point to a field of type string, \
                 boolean or integer. Enum string fields and strings with formats are allowed."
                    .into(),
            ],
        ),
    ];

    for (first, second, field, expected) in table {
        let changes = [("/spec/versions/0/schema", first), ("/spec/versions/-", version(second, field))];
        assert_eq!(errors(&changed(plain(), &changes)), expected, "{changes:?}");
    }
}

/// A default that violates a CEL rule is refused, because it would make every object that omits the field invalid.
#[test]
fn defaults_follow_the_rules() {
    let spec = |size: u64| {
        json!({"type": "object", "default": {"size": size}, "properties": {"size": {"type": "integer"}},
            "x-kubernetes-validations": [{"rule": "self.size > 0"}]})
    };

    assert_eq!(errors(&definition(&spec(1))), Vec::<String>::new());
    let expected =
        "spec.validation.openAPIV3Schema.properties[spec].default: Invalid value: failed rule: self.size > 0";
    assert_eq!(errors(&definition(&spec(0))), [expected]);
}

/// Scope and kind can change until the definition is established, group and plural never can.
#[test]
fn changes_are_checked() {
    let old = plain();
    let new = changed(plain(), &[("/spec/scope", json!("Cluster")), ("/spec/group", json!("b.c"))]);
    let established = changed(plain(), &[("/status/conditions", json!([{"type": "Established", "status": "True"}]))]);
    let check = |old: &Value| {
        let mut errors = Vec::new();
        validate_update(&new, old, &mut errors);
        errors.iter().map(|error| error.field.clone()).collect::<Vec<_>>()
    };

    assert_eq!(check(&old), ["spec.group"]);
    assert_eq!(check(&established), ["spec.scope", "spec.group"]);
}

/// A valid `caBundle` of an established definition cannot be replaced by an invalid one, because its objects may depend
/// on the conversion webhook.
#[test]
fn valid_ca_bundles_stay_valid() {
    // Base64 of a text that is not a certificate, and of one that has the outer form of a certificate.
    let broken = "YnJva2Vu";
    let valid = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCk1BY3dBREFBQXdFQQotLS0tLUVORCBDRVJUSUZJQ0FURS0tLS0t";
    let with = |bundle: &str| {
        let config = json!({"url": "https://a.b", "caBundle": bundle});
        let webhook = json!({"conversionReviewVersions": ["v1"], "clientConfig": config});
        changed(plain(), &[("/spec/conversion", json!({"strategy": "Webhook", "webhook": webhook}))])
    };
    let established = json!([{"type": "Established", "status": "True"}]);
    let check = |old: &str, new: &str, conditions: &Value| {
        let mut errors = Vec::new();
        let old = changed(with(old), &[("/status/conditions", conditions.clone())]);
        validate_update(&with(new), &old, &mut errors);
        errors.iter().map(ToString::to_string).collect::<Vec<_>>()
    };

    assert_eq!(errors(&with(broken)), Vec::<String>::new(), "it may become valid before the definition is served");

    let refused = "spec.conversion.webhookClientConfig.caBundle: Invalid value: \"YnJva2Vu\": unable to load root \
                   certificates: unable to parse bytes as PEM block";
    assert_eq!(check(valid, broken, &established), [refused]);
    assert_eq!(check("", broken, &established), [refused]);
    for (old, new, conditions) in
        [(valid, broken, json!([])), (broken, broken, established.clone()), (broken, valid, established)]
    {
        assert_eq!(check(old, new, &conditions), Vec::<String>::new(), "{old} {new}");
    }
}

/// Returns a definition with this many groups of 50 fields, each of which has a description and a default.
fn definition_with_groups(count: usize) -> Value {
    let field = |number: usize| {
        let text = "A sentence that describes the field to whoever reads it. ".repeat(3);
        (format!("field{number}"), json!({"type": "string", "description": text, "default": "x"}))
    };
    let group = |number: usize| {
        let fields: Value = (0..50).map(field).collect();
        (format!("group{number}"), json!({"type": "object", "properties": fields}))
    };

    let groups: Value = (0..count).map(group).collect();
    definition(&json!({"type": "object", "properties": groups}))
}

/// Validates a valid definition and derives its kind. Returns the CPU time that both took.
fn measure_check(definition: &Value) -> Duration {
    measure_cpu_time(|| {
        assert_eq!(errors(definition), Vec::<String>::new());
        assert_eq!(kind::kinds(definition).len(), 1);
    })
}

/// The definitions of popular operators are up to about one megabyte large, so the work must be linear in their size.
#[test]
fn large_definitions_are_checked_in_time() {
    let small = definition_with_groups(25);
    let large = definition_with_groups(100);
    assert!(large.to_string().len() > 1_000_000);

    // Other load on the machine can only add CPU time, so the fastest run of each size counts.
    let mut small_time = Duration::MAX;
    let mut large_time = Duration::MAX;
    for _ in 0..3 {
        small_time = small_time.min(measure_check(&small));
        large_time = large_time.min(measure_check(&large));
    }

    // Linear work takes 4 times as long for the large definition, and quadratic work 16 times.
    assert!(large_time < 10 * small_time, "{large_time:?} for the large definition, {small_time:?} for the small one");
}
