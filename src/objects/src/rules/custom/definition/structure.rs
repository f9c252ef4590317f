//! Checks that the schema of a CustomResourceDefinition is *structural*: every value has a type, which is declared
//! outside of `allOf`, `anyOf`, `oneOf` and `not`. The schemas below these four keywords are called *restrictions*,
//! since they may only restrict the value.

use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use serde_json::{Map, Value};

use super::ERRORS_MAX;

/// The kind of value that a schema describes: the whole object, an item of a list, or a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Level {
    Root,
    Item,
    Field,
}

/// Returns why `schema` cannot be read as a structural schema, if it has an unsupported keyword. [`check`] finds the
/// other problems.
pub(super) fn unsupported(schema: &Value) -> Option<&'static str> {
    let map = schema.as_object()?;
    const KEYWORDS: [(&str, &str); 7] = [
        ("id", "OpenAPIV3Schema 'id' is not supported"),
        ("$schema", "OpenAPIV3Schema 'schema' is not supported"),
        ("$ref", "OpenAPIV3Schema '$ref' is not supported"),
        ("patternProperties", "OpenAPIV3Schema 'patternProperties' is not supported"),
        ("dependencies", "OpenAPIV3Schema 'dependencies' is not supported"),
        ("additionalItems", "OpenAPIV3Schema 'additionalItems' is not supported"),
        ("definitions", "OpenAPIV3Schema 'definitions' is not supported"),
    ];

    if let Some((_, problem)) = KEYWORDS.iter().find(|(keyword, _)| map.contains_key(*keyword)) {
        return Some(problem);
    }
    if map.get("items").is_some_and(Value::is_array) {
        return Some("OpenAPIV3Schema 'items' must be a schema, but is an array");
    }
    if map.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(false)) {
        return Some("internal error: 'x-kubernetes-preserve-unknown-fields' must be true or undefined");
    }

    let single = ["items", "additionalProperties", "not"].iter().filter_map(|key| map.get(*key));
    let lists = ["allOf", "anyOf", "oneOf"].iter().flat_map(|key| field::items(schema, &[key]));
    single.chain(lists).chain(members(schema).map(|(_, member)| member)).find_map(unsupported)
}

/// Adds an error for everything that is not structural.
pub(super) fn check(schema: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let mut found = Vec::new();
    check_value(schema, Level::Root, at, &mut found);
    check_fields_of_restrictions(schema, schema, at, at, &mut found);

    found.sort_by_cached_key(ToString::to_string);
    errors.append(&mut found);
}

fn members(schema: &Value) -> impl Iterator<Item = (&String, &Value)> {
    field::map(schema, &["properties"]).into_iter().flatten()
}

fn flag(schema: &Value, key: &str) -> bool {
    field::flag(schema, &[key])
}

fn type_of(schema: &Value) -> &str {
    field::text_or_empty(schema, &["type"])
}

fn check_value(schema: &Value, level: Level, at: &Path, errors: &mut Vec<FieldError>) {
    if errors.len() >= ERRORS_MAX {
        return;
    }

    match field::get(schema, &["items"]) {
        Some(items) => check_value(items, Level::Item, &at.child("items"), errors),
        None if type_of(schema) == "array" => {
            errors.push(FieldError::required(&at.child("items"), "must be specified"));
        }
        None => {}
    }
    for (name, member) in members(schema) {
        check_value(member, Level::Field, &at.child("properties").key(name), errors);
    }

    let additional = field::get(schema, &["additionalProperties"]);
    if let Some(additional) = additional {
        if level == Level::Root {
            errors.push(FieldError::forbidden(&at.child("additionalProperties"), "must not be used at the root"));
        }
        if additional.is_object() {
            check_value(additional, Level::Field, &at.child("additionalProperties"), errors);
        }
    }

    let is_embedded = flag(schema, "x-kubernetes-embedded-resource");
    let is_int_or_string = flag(schema, "x-kubernetes-int-or-string");
    let preserves = flag(schema, "x-kubernetes-preserve-unknown-fields");
    for (key, set) in
        [("x-kubernetes-preserve-unknown-fields", preserves), ("x-kubernetes-embedded-resource", is_embedded)]
    {
        if is_int_or_string && set {
            let detail = "must be false if x-kubernetes-int-or-string is true";
            errors.push(FieldError::invalid(&at.child(key), &true.into(), detail));
        }
    }

    let in_all = field::items(schema, &["allOf"]).first().is_some_and(is_integer_or_string);
    check_restrictions(schema, is_integer_or_string(schema), in_all, at, errors);

    let ty = type_of(schema);
    if is_embedded && ty != "object" {
        let detail = "must be object if x-kubernetes-embedded-resource is true";
        errors.push(match ty {
            "" => FieldError::required(&at.child("type"), detail),
            other => FieldError::invalid(&at.child("type"), &other.into(), detail),
        });
    } else if ty.is_empty() && !is_int_or_string && !preserves {
        let detail = match level {
            Level::Root => "must not be empty at the root",
            Level::Item => "must not be empty for specified array items",
            Level::Field => "must not be empty for specified object fields",
        };
        errors.push(FieldError::required(&at.child("type"), detail));
    }

    if is_embedded && additional.is_some() {
        let detail = "must not be used if x-kubernetes-embedded-resource is set";
        errors.push(FieldError::forbidden(&at.child("additionalProperties"), detail));
    }
    if level == Level::Root && !ty.is_empty() && ty != "object" {
        errors.push(FieldError::invalid(&at.child("type"), &ty.into(), "must be object at the root"));
    }

    if level == Level::Root || is_embedded {
        check_envelope(schema, level, at, errors);
    }
    if is_embedded && !preserves && members(schema).next().is_none() {
        let detail =
            "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields";
        errors.push(FieldError::required(&at.child("properties"), detail));
    }
}

/// Checks what a schema declares for `apiVersion`, `kind` and `metadata`.
fn check_envelope(schema: &Value, level: Level, at: &Path, errors: &mut Vec<FieldError>) {
    for (name, ty) in [("kind", "string"), ("apiVersion", "string"), ("metadata", "object")] {
        let Some(member) = field::get(schema, &["properties", name]) else { continue };
        if type_of(member) != ty {
            let at = at.child("properties").key(name).child("type");
            errors.push(FieldError::invalid(&at, &type_of(member).into(), &format!("must be {ty}")));
        }
    }

    let Some(Value::Object(metadata)) = field::get(schema, &["properties", "metadata"]) else { return };
    if level == Level::Root {
        let is_known = |(key, value): (&String, &Value)| match key.as_str() {
            "type" | "default" => true,
            "properties" => {
                value.as_object().is_none_or(|names| names.keys().all(|key| key == "name" || key == "generateName"))
            }
            _ => false,
        };

        if !metadata.iter().all(is_known) {
            let detail =
                "must not specify anything other than name and generateName, but metadata is implicitly specified";
            errors.push(FieldError::forbidden(&at.child("properties").key("metadata"), detail));
        }
    }
}

/// Whether the schema's `anyOf` is exactly `[{type: integer}, {type: string}]`. That repeats what
/// `x-kubernetes-int-or-string` says, and is the only place where a restriction may have a `type`.
fn is_integer_or_string(schema: &Value) -> bool {
    let is = |alternative: &Value, ty: &str| {
        alternative.as_object().is_some_and(|map| map.len() == 1) && type_of(alternative) == ty
    };
    matches!(field::items(schema, &["anyOf"]), [first, second] if is(first, "integer") && is(second, "string"))
}

/// Returns the restrictions of `schema`, each with its keyword, its index and its path.
fn list_restrictions<'a>(
    schema: &'a Value,
    at: &'a Path,
) -> impl Iterator<Item = (&'static str, usize, &'a Value, Path)> + 'a {
    let lists = ["anyOf", "allOf", "oneOf"].into_iter().flat_map(move |key| {
        let of_key = field::items(schema, &[key]).iter().enumerate();
        of_key.map(move |(index, inner)| (key, index, inner, at.child(key).index(index)))
    });
    lists.chain(field::get(schema, &["not"]).map(|not| ("not", 0, not, at.child("not"))))
}

/// Checks the restrictions of `schema`. `known` is set if its `anyOf` only repeats `x-kubernetes-int-or-string`, and
/// `known_in_all` if the `anyOf` in its first `allOf` does. Such an `anyOf` is skipped.
fn check_restrictions(schema: &Value, known: bool, known_in_all: bool, at: &Path, errors: &mut Vec<FieldError>) {
    for (key, index, inner, at) in list_restrictions(schema, at) {
        if !(known && key == "anyOf") {
            check_restriction(inner, known_in_all && key == "allOf" && index == 0, &at, errors);
        }
    }
}

fn check_restriction(schema: &Value, known: bool, at: &Path, errors: &mut Vec<FieldError>) {
    const FORBIDDEN: [(&str, &str); 12] = [
        ("type", "must be empty to be structural"),
        ("additionalProperties", "must be undefined to be structural"),
        ("default", "must be undefined to be structural"),
        ("title", "must be empty to be structural"),
        ("description", "must be empty to be structural"),
        ("nullable", "must be false to be structural"),
        ("x-kubernetes-preserve-unknown-fields", "must be false to be structural"),
        ("x-kubernetes-embedded-resource", "must be false to be structural"),
        ("x-kubernetes-int-or-string", "must be false to be structural"),
        ("x-kubernetes-list-map-keys", "must be empty to be structural"),
        ("x-kubernetes-list-type", "must be undefined to be structural"),
        ("x-kubernetes-map-type", "must be undefined to be structural"),
    ];

    if errors.len() >= ERRORS_MAX {
        return;
    }

    check_restrictions(schema, known, false, at, errors);
    if let Some(items) = field::get(schema, &["items"]) {
        check_restriction(items, false, &at.child("items"), errors);
    }
    for (name, member) in members(schema) {
        check_restriction(member, false, &at.child("properties").key(name), errors);
    }

    let is_set = |value: &Value| match value {
        Value::Null | Value::Bool(false) => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        _ => true,
    };
    let nothing = Map::new();
    let map = schema.as_object().unwrap_or(&nothing);
    for (key, detail) in FORBIDDEN {
        if map.get(key).is_some_and(|value| if key == "default" { !value.is_null() } else { is_set(value) }) {
            errors.push(FieldError::forbidden(&at.child(key), detail));
        }
    }

    if !field::items(schema, &["x-kubernetes-validations"]).is_empty() {
        errors.push(FieldError::forbidden(&at.child("x-kubernetes-validations"), "must be empty to be structural"));
    }
    if field::get(schema, &["properties", "metadata"]).is_some() {
        let at = at.child("properties").key("metadata");
        errors.push(FieldError::forbidden(&at, "must not be specified in a nested context"));
    }
}

/// Checks that every field that a restriction of `restricted` mentions is also declared in `schema`.
///
/// `schema` describes the same value outside of all restrictions. `restricted` is `schema` itself or one of its
/// restrictions.
fn check_fields_of_restrictions(
    restricted: &Value,
    schema: &Value,
    schema_at: &Path,
    at: &Path,
    errors: &mut Vec<FieldError>,
) {
    for (_, _, inner, at) in list_restrictions(restricted, at) {
        check_fields_of_restriction(inner, Some(schema), schema_at, &at, errors);
    }
}

fn check_fields_of_restriction(
    restriction: &Value,
    schema: Option<&Value>,
    schema_at: &Path,
    at: &Path,
    errors: &mut Vec<FieldError>,
) {
    if errors.len() >= ERRORS_MAX {
        return;
    }
    let Some(schema) = schema else {
        errors.push(FieldError::required(schema_at, &format!("because it is defined in {at}")));
        return;
    };

    check_fields_of_restrictions(restriction, schema, schema_at, at, errors);
    if let Some(items) = field::get(restriction, &["items"]) {
        let below = field::get(schema, &["items"]);
        check_fields_of_restriction(items, below, &schema_at.child("items"), &at.child("items"), errors);
    }
    for (name, member) in members(restriction) {
        let below = field::get(schema, &["properties", name]);
        let [schema_at, at] = [schema_at, at].map(|at| at.child("properties").key(name));
        check_fields_of_restriction(member, below, &schema_at, &at, errors);
    }
}
