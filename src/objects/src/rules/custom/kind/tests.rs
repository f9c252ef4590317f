//! Tests that CustomResourceDefinitions (*definitions*) become kinds, and that the code that all kinds share works with
//! custom objects.

use proptest::prelude::*;
use quilt_values::document::{DecodeError, FieldWarning};
use quilt_values::status::Status;
use serde_json::{Value, json};

use super::*;
use crate::codec::decode::{self, FieldValidation};
use crate::codec::prune::prune;
use crate::codec::schema_defaults;
use crate::rules::hooks::{self, UpdatedPart, scale};

/// A definition with three versions, of which `v1alpha1` is deprecated and `v1beta1` is not served.
fn definition() -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {
        "spec": {"type": "object", "required": ["engine"], "properties": {
            "engine": {"type": "string", "default": "postgres"},
            "replicas": {"type": "integer", "format": "int32"},
            "port": {"x-kubernetes-int-or-string": true},
            "users": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                "items": {"type": "object", "properties": {"name": {"type": "string"}}}},
            "options": {"type": "object", "additionalProperties": {"type": "string"}},
            "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
            "template": {"type": "object", "x-kubernetes-embedded-resource": true,
                "properties": {"spec": {"type": "object"}}},
        }},
        "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
    }}});
    json!({
        "metadata": {"name": "databases.example.com"},
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": {"plural": "databases", "singular": "database", "kind": "Database", "listKind": "DatabaseList",
                "shortNames": ["db", "taken"], "categories": ["all"]},
            "versions": [
                {"name": "v1", "served": true, "storage": true, "schema": schema,
                    "selectableFields": [{"jsonPath": ".spec.engine"}],
                    "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.replicas",
                        "statusReplicasPath": ".status.replicas"}}},
                {"name": "v1beta1", "served": false, "storage": false, "schema": schema},
                {"name": "v1alpha1", "served": true, "storage": false, "schema": schema, "deprecated": true},
            ],
        },
        "status": {
            "acceptedNames": {"plural": "databases", "singular": "database", "kind": "Database",
                "listKind": "DatabaseList", "shortNames": ["db"], "categories": ["all"]},
            "conditions": [{"type": "Established", "status": "True"}],
        },
    })
}

/// Each served version is a kind with the accepted names and its own subresources.
#[test]
fn served_versions_are_kinds() {
    let definition = definition();
    assert!(is_established(&definition));
    assert!(!is_established(&json!({})));

    let kinds = kinds(&definition);
    let names: Vec<String> = kinds.iter().map(|kind| kind.api_version()).collect();
    assert_eq!(names, ["example.com/v1", "example.com/v1alpha1"]);

    let kind = &kinds[0];
    assert_eq!(&*kind.plural, "databases");
    assert_eq!(&*kind.list_kind, "DatabaseList");
    assert_eq!(kind.short_names, ["db"]);
    assert_eq!(kind.selectable_fields, ["spec.engine"]);
    let subresources: Vec<&str> = kind.subresources.iter().map(|sub| &*sub.name).collect();
    assert_eq!(subresources, ["scale", "status"]);

    let custom = kind.custom.as_ref().expect("a custom kind");
    assert_eq!(custom.scale.as_ref().map(|scale| scale.spec_replicas.join(".")), Some("spec.replicas".to_owned()));
    assert_eq!(custom.deprecation, None);

    let old = kinds[1].custom.as_ref().expect("a custom kind");
    assert_eq!(kinds[1].storage_version, "v1");
    assert_eq!(
        old.deprecation.as_deref(),
        Some("example.com/v1alpha1 Database is deprecated; use example.com/v1 Database")
    );
    assert!(kinds[1].versions.get("example.com/v1beta1").is_some(), "objects may be stored in a version not served");
}

/// No definition gives access to the stored objects of a built-in kind.
#[test]
fn built_in_kinds_cannot_be_defined() {
    let mut definition = definition();
    definition["spec"]["group"] = json!("networking.k8s.io");
    assert!(is_established(&definition));

    definition["status"]["acceptedNames"]["plural"] = json!("ingresses");
    assert!(!is_established(&definition));
}

/// The types that are derived from the schema have its fields, the merge keys of its lists, and the metadata that every
/// object has.
#[test]
fn types_have_the_topology_of_the_schema() {
    let kinds = kinds(&definition());
    let node = kinds[0].node();
    assert_eq!(node.ty().name, "com.example.v1.Database");
    let (users, _) = node.path("spec.users").expect("declared");
    assert_eq!(users.list_type, Some(crate::kinds::schema::ListType::Map(vec!["name".into()])));
    for path in ["metadata.ownerReferences.uid", "spec.template.metadata.labels", "spec.template.spec", "spec.port"] {
        assert!(node.path(path).is_some(), "{path}");
    }

    let list = node.schema().named("com.example.v1.DatabaseList").expect("has a list type");
    assert!(list.path("items.spec.engine").is_some());
}

/// Decoding refuses a wrong type in the metadata, and leaves a wrong type elsewhere to validation. It drops unknown
/// fields with a warning.
#[test]
fn objects_are_decoded() {
    let kinds = kinds(&definition());
    let decode = |value: Value, validation| decode::value(&*kinds[0], value, validation);
    let sent = json!({"metadata": {"name": "a", "colour": 1}, "extra": 1, "spec": {
        "engine": 7, "size": null, "port": "http", "replicas": null, "free": {"x": {"y": null}}, "options": {"a": "b"},
        "users": [{"name": "u", "age": 3}], "template": {"kind": "Pod", "metadata": {"labels": {}, "x": 1}, "spec": {"z": 1}},
    }});

    let decoded = decode(sent.clone(), FieldValidation::Warn).expect("decodes");
    assert_eq!(
        decoded.object,
        json!({"apiVersion": "example.com/v1", "kind": "Database", "metadata": {"name": "a"}, "spec": {
            "engine": 7, "port": "http", "free": {"x": {"y": null}}, "options": {"a": "b"}, "users": [{"name": "u"}],
            "template": {"kind": "Pod", "metadata": {}, "spec": {}},
        }})
    );

    let unknown = [
        "metadata.colour",
        "extra",
        "spec.size",
        "spec.template.spec.z",
        "spec.users[0].age",
        "spec.template.metadata.x",
    ];
    let warnings: Vec<String> = unknown.iter().map(|path| format!("unknown field \"{path}\"")).collect();
    assert_eq!(FieldWarning::texts(&decoded.warnings), warnings);

    let strict = decode(sent, FieldValidation::Strict);
    assert!(matches!(strict, Err(DecodeError::Strict { problems, .. }) if problems == decoded.warnings));

    let wrong = decode(json!({"metadata": {"labels": {"a": 1}}}), FieldValidation::Warn).expect_err("a label is text");
    assert!(matches!(wrong, DecodeError::Field { path, .. } if path == "metadata.labels.a"));
}

/// Every change increments the generation, except changes of the metadata, and of the status if it is a subresource.
#[test]
fn generation_counts_changes_of_content() {
    let kinds = kinds(&definition());
    let mut object = json!({"metadata": {"name": "a"}, "spec": {"engine": "x"}, "status": {"replicas": 1}});
    hooks::prepare_for_create(&kinds[0], &mut object);
    assert_eq!(object, json!({"metadata": {"name": "a", "generation": 1}, "spec": {"engine": "x"}}));

    let old = json!({"metadata": {"generation": 1}, "spec": {"engine": "x"}, "status": {"replicas": 1}});
    let table = [
        (0, UpdatedPart::Main, "/metadata", json!({"labels": {"a": "b"}}), 1),
        (0, UpdatedPart::Main, "/status", json!({"replicas": 2}), 1),
        (0, UpdatedPart::Status, "/status", json!({"replicas": 2}), 1),
        (0, UpdatedPart::Main, "/spec", json!({"engine": "y"}), 2),
        (1, UpdatedPart::Main, "/status", json!({"replicas": 2}), 2),
    ];

    for (kind, part, pointer, value, generation) in table {
        let mut new = old.clone();
        *new.pointer_mut(pointer).expect("is there") = value.clone();
        hooks::prepare_for_update(&kinds[kind], &mut new, &old, part);
        assert_eq!(new["metadata"]["generation"], json!(generation), "{part:?} {pointer} {value}");
    }
}

/// Building kinds from an incomplete definition does not panic. Such a definition may have been stored before the check
/// that refuses it existed.
#[test]
fn incomplete_definitions_do_not_panic() {
    for definition in [json!(null), json!({}), json!({"spec": {"versions": [{"served": true}, 3]}})] {
        for kind in kinds(&definition) {
            assert!(kind.custom.is_some());
        }
    }
}

/// The paths in the definition lead to the replicas and the selector. A value that is missing or has the wrong type is
/// an error.
#[test]
fn objects_are_scaled_by_the_paths_of_their_definition() {
    let mut definition = definition();
    definition["spec"]["versions"][0]["subresources"]["scale"] = json!({"specReplicasPath": ".spec.size",
        "statusReplicasPath": ".status.size", "labelSelectorPath": ".status.selector"});
    let kinds = kinds(&definition);
    let kind = &*kinds[0];
    let mut object = json!({"metadata": {"name": "a"}, "spec": {"size": 2}, "status": {"size": 1, "selector": "a=b"}});

    let read = scale::read(kind, &object).expect("has replicas");
    assert_eq!(read["spec"], json!({"replicas": 2}));
    assert_eq!(read["status"], json!({"replicas": 1, "selector": "a=b"}));

    scale::write(kind, &mut object, &json!({"spec": {"replicas": 5}})).expect("valid");
    assert_eq!(object["spec"], json!({"size": 5}));

    let message = |result: Result<Value, Status>| result.map_err(|status| (status.code(), status.message));
    let without = json!({"metadata": {"name": "a"}});
    let missing = "Internal error occurred: the spec replicas field \".spec.size\" does not exist".to_owned();
    assert_eq!(message(scale::read(kind, &without)), Err((500, missing)));

    let unchanged = scale::before_patch(kind, &without).expect("a patch may set the first replicas");
    let refused = scale::write(kind, &mut { without }, &unchanged).expect_err("the patch set none");
    assert_eq!(refused.code(), 400);
    assert_eq!(&*refused.message, "the spec replicas field \".spec.size\" cannot be empty");

    let text = scale::read(kind, &json!({"spec": {"size": "x"}})).expect_err("not a number");
    assert!(
        text.message.ends_with(".spec.size accessor error: x is of the type string, expected int64"),
        "{}",
        text.message
    );
}

/// An object that was stored under an older schema is read with the defaults of the current one, and without removed
/// fields.
#[test]
fn stored_objects_are_read_under_the_current_schema() {
    let kinds = kinds(&definition());
    let mut stored =
        json!({"apiVersion": "example.com/v0", "metadata": {"name": "a"}, "spec": {"engine": null, "gone": 1}});
    crate::codec::convert::to_served(&kinds[0], &mut stored).expect("converts");
    assert_eq!(
        stored,
        json!({"apiVersion": "example.com/v1", "metadata": {"name": "a"}, "spec": {"engine": "postgres"}})
    );
}

/// An object written in another version is stored with the defaults of the storage version.
#[test]
fn objects_are_stored_as_their_schema_makes_them() {
    let mut object = json!({"apiVersion": "example.com/v1alpha1", "metadata": {"name": "a"}, "spec": {"gone": 1}});
    crate::codec::convert::to_stored(&kinds(&definition())[1], &mut object).expect("converts");
    assert_eq!(
        object,
        json!({"apiVersion": "example.com/v1", "metadata": {"name": "a"}, "spec": {"engine": "postgres"}})
    );
}

/// A value that the scale subresource could not read is refused when it is written.
#[test]
fn values_for_the_scale_subresource_are_checked() {
    let kinds = kinds(&definition());
    let object = |spec: i64, status: i64| json!({"metadata": {"name": "a", "namespace": "n"}, "spec": {"engine": "x", "replicas": spec}, "status": {"replicas": status}});
    let texts =
        |errors: Vec<quilt_values::field_error::FieldError>| errors.iter().map(ToString::to_string).collect::<Vec<_>>();
    let spec = ".spec.replicas: Invalid value: -1: should be a non-negative integer";
    let status = ".status.replicas: Invalid value: 2147483648: should be less than or equal to 2147483647";
    let old = object(1, 1);
    let new = object(-1, 1 << 31);

    assert_eq!(texts(crate::rules::validate::create(&kinds[0], &new)), [spec, status]);
    assert_eq!(texts(crate::rules::validate::update(&kinds[0], &new, &old)), [spec, status]);
    assert_eq!(
        texts(
            crate::rules::validate::check_status(&kinds[0], &new, &old, crate::rules::validate::Rules::LATEST).errors
        ),
        [status]
    );
}

#[test]
fn large_names_and_conversions_limit_the_served_versions() {
    let versions: Vec<_> = (0..50).map(|at| json!({"name": format!("v{at}"), "served": true})).collect();
    let count = |mut spec: Value| {
        spec["versions"] = json!(versions);
        kinds(&json!({"spec": spec})).len()
    };

    assert_eq!(count(json!({"conversion": {"webhook": "x".repeat(100_000)}})), 50);
    assert_eq!(count(json!({"conversion": {"webhook": "x".repeat(1_000_000)}})), 8);
    assert_eq!(count(json!({"names": {"categories": vec!["a"; 50_000]}})), 3);
}

/// JSON whose keys are all keywords of schemas, so that many keywords occur.
fn json_like_a_schema() -> impl Strategy<Value = Value> {
    let scalar = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        (-2..9_i64).prop_map(Value::from),
        prop::sample::select(vec!["object", "array", "string", "integer", "map", "set", "a", ""]).prop_map(Value::from),
    ];
    let key = prop::sample::select(vec![
        "a",
        "b",
        "type",
        "properties",
        "additionalProperties",
        "items",
        "default",
        "nullable",
        "required",
        "allOf",
        "not",
        "anyOf",
        "metadata",
        "x-kubernetes-preserve-unknown-fields",
        "x-kubernetes-embedded-resource",
        "x-kubernetes-list-type",
        "x-kubernetes-list-map-keys",
        "x-kubernetes-int-or-string",
        "x-kubernetes-validations",
        "rule",
        "fieldPath",
    ]);
    scalar.prop_recursive(6, 48, 6, move |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::btree_map(key.clone(), inner, 0..6)
                .prop_map(|map| map.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()),
        ]
    })
}

proptest! {
    /// No document causes a panic when it is checked or used as a schema, and pruning or defaulting an object by it a
    /// second time changes nothing.
    #[test]
    fn schemas_are_total_and_idempotent(schema in json_like_a_schema(), object in json_like_a_schema()) {
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
        let definition = json!({"metadata": {}, "spec": {"versions": [version]}});
        crate::rules::custom::definition::validate(&definition, &mut Vec::new());
        for kind in kinds(&definition) {
            let schema = &kind.custom.as_ref().expect("a custom kind").schema;
            let mut once = object.clone();
            prune(schema, &mut once);
            let pruned = once.clone();
            prop_assert_eq!(prune(schema, &mut once), Vec::<String>::new());
            prop_assert_eq!(&once, &pruned);
            schema_defaults::fill(schema, &mut once);
            let filled = once.clone();
            schema_defaults::fill(schema, &mut once);
            prop_assert_eq!(&once, &filled);
        }
    }
}
