//! Checks the keywords in the OpenAPI schema of a CustomResourceDefinition: which keywords are allowed, and with which
//! values.

use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use serde_json::Value;

use super::{ERRORS_MAX, field_path};
use crate::codec::prune::OWN_MEMBERS;
use crate::kinds::crd::structural::Structural;

const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];

/// Where a nested schema is within the whole schema.
#[derive(Clone, Copy, Default)]
struct SchemaPosition<'a> {
    is_root: bool,
    /// Whether the schema is below `apiVersion`, `kind` or `metadata` of an object.
    in_metadata: bool,
    /// `None` if a default is allowed here. Otherwise the end of the error message "must not be set …".
    no_default: Option<&'a str>,
}

/// Checks a whole schema.
pub(super) fn check(schema: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    walk(schema, at, SchemaPosition { is_root: true, ..SchemaPosition::default() }, errors);
}

fn text<'a>(schema: &'a Value, key: &str) -> Option<&'a str> {
    field::text(schema, &[key])
}

fn walk(schema: &Value, at: &Path, place: SchemaPosition<'_>, errors: &mut Vec<FieldError>) {
    if errors.len() >= ERRORS_MAX {
        return;
    }

    check_unsupported(schema, at, place, errors);

    let below = SchemaPosition { is_root: false, ..place };
    let get = |key: &str| field::get(schema, &[key]);
    if let Some(additional) = get("additionalProperties") {
        let has_members = field::map(schema, &["properties"]).is_some_and(|members| !members.is_empty());
        if has_members && *additional != Value::Bool(true) {
            let detail = "additionalProperties and properties are mutual exclusive";
            errors.push(FieldError::forbidden(&at.child("additionalProperties"), detail));
        }
        let reason = place.in_metadata.then_some("inside additionalProperties applying to object metadata");
        let below = SchemaPosition { no_default: reason.or(place.no_default), ..below };
        if additional.is_object() {
            walk(additional, &at.child("additionalProperties"), below, errors);
        }
    }

    let is_object = place.is_root || field::flag(schema, &["x-kubernetes-embedded-resource"]);
    for (name, member) in field::map(schema, &["properties"]).into_iter().flatten() {
        let at = at.child("properties").key(name);
        if is_object && OWN_MEMBERS.contains(&name.as_str()) {
            let reason = format!("in top-level {name}");
            let no_default = if place.is_root { Some(reason.as_str()) } else { place.no_default };
            walk(member, &at, SchemaPosition { is_root: false, in_metadata: true, no_default }, errors);
        } else {
            walk(member, &at, below, errors);
        }
    }

    if let Some(not) = get("not") {
        walk(not, &at.child("not"), below, errors);
    }
    for key in ["allOf", "oneOf", "anyOf"] {
        for (index, inner) in field::items(schema, &[key]).iter().enumerate() {
            walk(inner, &at.child(key).index(index), below, errors);
        }
    }
    match get("items") {
        Some(Value::Array(items)) => {
            for (index, item) in items.iter().enumerate() {
                walk(item, &at.child("items").index(index), below, errors);
            }
        }
        Some(item) => walk(item, &at.child("items"), below, errors),
        None => {}
    }

    check_merge_types(schema, at, errors);
    check_rule_texts(schema, at, errors);
}

fn check_unsupported(schema: &Value, at: &Path, place: SchemaPosition<'_>, errors: &mut Vec<FieldError>) {
    let get = |key: &str| field::get(schema, &[key]);
    let mut forbid = |key: &str, detail: &str| errors.push(FieldError::forbidden(&at.child(key), detail));

    if get("default").is_some()
        && let Some(reason) = place.no_default
    {
        forbid("default", &format!("must not be set {reason}"));
    }
    for key in ["id", "additionalItems", "patternProperties", "definitions", "dependencies", "$ref"] {
        if get(key).is_some() {
            forbid(key, &format!("{key} is not supported"));
        }
    }
    if text(schema, "type") == Some("null") {
        forbid("type", "type cannot be set to null, use nullable as an alternative");
    }
    if get("items").is_some_and(Value::is_array) {
        forbid("items", "items must be a schema object and not an array");
    }
    if place.in_metadata && field::flag(schema, &["x-kubernetes-embedded-resource"]) {
        forbid("x-kubernetes-embedded-resource", "must not be used inside of resource meta");
    }
    if field::flag(schema, &["uniqueItems"]) {
        let detail = "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        forbid("uniqueItems", detail);
    }

    if let Some(ty) = text(schema, "type").filter(|ty| !ty.is_empty() && !TYPES.contains(ty)) {
        errors.push(FieldError::not_supported(&at.child("type"), &ty.into(), &TYPES));
    }
    let preserves = "x-kubernetes-preserve-unknown-fields";
    if get(preserves) == Some(&Value::Bool(false)) {
        errors.push(FieldError::invalid(&at.child(preserves), &false.into(), "must be true or undefined"));
    }
}

/// Checks the keywords that say how lists and maps merge: `x-kubernetes-map-type`, `-list-type` and `-list-map-keys`.
fn check_merge_types(schema: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let ty = text(schema, "type").unwrap_or_default();
    let map_type = text(schema, "x-kubernetes-map-type");
    let list_type = text(schema, "x-kubernetes-list-type");

    for (key, declared, wanted, values) in [
        ("x-kubernetes-map-type", map_type, "object", &["atomic", "granular"][..]),
        ("x-kubernetes-list-type", list_type, "array", &["atomic", "set", "map"][..]),
    ] {
        let Some(declared) = declared else { continue };
        if ty != wanted {
            let detail = format!("must be {wanted} if {key} is specified");
            errors.push(match ty {
                "" => FieldError::required(&at.child("type"), &detail),
                other => FieldError::invalid(&at.child("type"), &other.into(), &detail),
            });
        }
        if !values.contains(&declared) {
            errors.push(FieldError::not_supported(&at.child(key), &declared.into(), values));
        }
    }

    let keys = field::items(schema, &["x-kubernetes-list-map-keys"]);
    if !keys.is_empty() && list_type != Some("map") {
        let at = at.child("x-kubernetes-list-type");
        let detail = "must be map if x-kubernetes-list-map-keys is non-empty";
        errors.push(match list_type {
            None => FieldError::required(&at, detail),
            Some(other) => FieldError::invalid(&at, &other.into(), detail),
        });
    }

    let items = field::get(schema, &["items"]).filter(|items| items.is_object());
    match list_type {
        Some("set") if ty == "array" => items.into_iter().for_each(|items| check_set_items(items, at, errors)),
        Some("map") => check_map_items(schema, keys, items, at, errors),
        _ => {}
    }

    if let (Some(list_type @ ("set" | "map")), Some(items)) = (list_type, items)
        && field::flag(items, &["nullable"])
    {
        let detail = format!("cannot be nullable when x-kubernetes-list-type is {list_type}");
        errors.push(FieldError::forbidden(&at.child("items").child("nullable"), &detail));
    }
}

fn check_set_items(items: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let (key, is_atomic) = match text(items, "type") {
        Some("array") => {
            ("x-kubernetes-list-type", text(items, "x-kubernetes-list-type").is_none_or(|ty| ty == "atomic"))
        }
        Some("object") => ("x-kubernetes-map-type", text(items, "x-kubernetes-map-type") == Some("atomic")),
        _ => return,
    };

    if !is_atomic {
        let found = items.get("x-kubernetes-list-type").unwrap_or(&Value::Null);
        let detail = "must be atomic as item of a list with x-kubernetes-list-type=set";
        errors.push(FieldError::invalid(&at.child("items").child(key), found, detail));
    }
}

fn check_map_items(schema: &Value, keys: &[Value], items: Option<&Value>, at: &Path, errors: &mut Vec<FieldError>) {
    if keys.is_empty() {
        let detail = "must not be empty if x-kubernetes-list-type is map";
        errors.push(FieldError::required(&at.child("x-kubernetes-list-map-keys"), detail));
    }

    let items_at = at.child("items");
    let Some(items) = items else {
        errors.push(match schema.get("items") {
            Some(other) => {
                FieldError::invalid(&items_at, other, "must only have a single schema if x-kubernetes-list-type is map")
            }
            None => FieldError::required(&items_at, "must have a schema if x-kubernetes-list-type is map"),
        });
        return;
    };

    let ty = items.get("type").cloned().unwrap_or_else(|| "".into());
    if ty != "object" {
        let detail = "must be object if parent array's x-kubernetes-list-type is map";
        errors.push(FieldError::invalid(&items_at.child("type"), &ty, detail));
        return;
    }

    let keys_at = at.child("x-kubernetes-list-map-keys");
    let required = field::items(items, &["required"]);
    for (index, key) in keys.iter().enumerate() {
        let name = key.as_str().unwrap_or_default();
        let all = || Value::from(keys);
        if keys.iter().take(index).any(|other| other == key) {
            errors.push(FieldError::invalid(&keys_at, &all(), "must not contain duplicate entries"));
        }

        let Some(property) = field::get(items, &["properties", name]) else {
            errors.push(FieldError::invalid(&keys_at, &all(), "entries must all be names of item properties"));
            continue;
        };

        let at = items_at.child("properties").key(name);
        if matches!(text(property, "type"), Some("array" | "object")) {
            let detail = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            errors.push(FieldError::invalid(&at.child("type"), &ty, detail));
        }
        if !required.contains(key) && field::get(property, &["default"]).is_none() {
            let detail =
                "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
            errors.push(FieldError::required(&at.child("default"), detail));
        }
        if field::flag(property, &["nullable"]) {
            let detail = "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
            errors.push(FieldError::forbidden(&at.child("nullable"), detail));
        }
    }
}

/// Checks the fields of the rules in `x-kubernetes-validations`, such as `message` and `fieldPath`. Their CEL
/// expressions are compiled in [`crate::rules::custom::validations`].
fn check_rule_texts(schema: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    const REASONS: [&str; 4] =
        ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];
    const NOT_BLANK: &str = "must be non-empty if specified";
    const ONE_LINE: &str = "must not contain line breaks";
    let declared = field::items(schema, &["x-kubernetes-validations"]);
    let has_field_path = declared.iter().any(|rule| text(rule, "fieldPath").is_some());
    let structural = has_field_path.then(|| Structural::parse(schema));

    for (index, rule) in declared.iter().enumerate() {
        let at = at.child("x-kubernetes-validations").index(index);
        let part = |key: &str| text(rule, key).unwrap_or_default();
        let is_blank = |text: &str| !text.is_empty() && text.trim().is_empty();
        let breaks = |text: &str| text.contains(['\n', '\r']);
        let expression = part("rule");
        let message = part("message");
        let path = part("fieldPath");

        if expression.trim().is_empty() {
            errors.push(FieldError::required(&at.child("rule"), "rule is not specified"));
        } else if is_blank(message) {
            errors.push(FieldError::invalid(&at.child("message"), &message.into(), NOT_BLANK));
        } else if breaks(message.trim()) {
            errors.push(FieldError::invalid(&at.child("message"), &message.into(), ONE_LINE));
        } else if breaks(expression.trim()) && message.is_empty() {
            let detail = "message must be specified if rule contains line breaks";
            errors.push(FieldError::required(&at.child("message"), detail));
        }

        if is_blank(part("messageExpression")) {
            let detail = "messageExpression must be non-empty if specified";
            errors.push(FieldError::required(&at.child("messageExpression"), detail));
        }
        if let Some(reason) = text(rule, "reason").filter(|reason| !REASONS.contains(reason)) {
            errors.push(FieldError::not_supported(&at.child("reason"), &reason.into(), &REASONS));
        }

        let mut bad_path =
            |detail: &str| errors.push(FieldError::invalid(&at.child("fieldPath"), &path.into(), detail));
        if is_blank(path) {
            bad_path(NOT_BLANK);
        }
        if breaks(path) {
            bad_path(ONE_LINE);
        }
        if !path.is_empty()
            && let Some(schema) = &structural
            && field_path::resolve(path, schema, field_path::Brackets::Allowed).is_err()
        {
            bad_path("must be a valid path");
        }
    }
}
