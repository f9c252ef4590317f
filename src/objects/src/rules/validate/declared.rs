//! The rules that the generated table of built-in kinds declares for their fields: allowed values, bounds and
//! immutability.
//!
//! These rules run after the hand-written checks, and skip the fields for which those checks have found an error or
//! which they have listed in `Findings::unchecked`.

use std::collections::BTreeSet;

use quilt_values::field_error::{FieldError, Path};
use serde_json::Value;

use super::{Findings, IMMUTABLE};
use crate::kinds::Kind;
use crate::kinds::schema::{Field, Node};
use crate::rules::custom::lazy_path::Place;

/// Limits the walk through recursive types. No other type is nested as deeply.
const DEPTH_MAX: usize = 64;

/// Checks every field except the status, in which controllers built for another version of Kubernetes may write values
/// that the table does not list.
pub(super) fn check(kind: &Kind, new: &Value, old: Option<&Value>, findings: &mut Findings) {
    let mut found = Vec::new();
    walk(kind.node(), new, old, &Place::Root(&Path::new("")), 0, &mut |field, value, before, at| {
        check_field(field, value, at, &mut found);
        if field.immutable && before.is_some_and(|before| before != value && !before.is_null()) {
            found.push(FieldError::invalid(&at.path(), value, IMMUTABLE));
        }
    });
    if found.is_empty() {
        return;
    }

    let judged = findings.errors.iter().map(|error| &error.field).chain(&findings.unchecked);
    let mut judged: BTreeSet<String> = judged.cloned().collect();
    findings.errors.extend(found.into_iter().filter(|error| judged.insert(error.field.clone())));
}

/// A function of a field, its value, its stored value and its place in the object.
type Visit<'v> = dyn FnMut(&Field, &Value, Option<&Value>, &Place<'_>) + 'v;

/// Calls `visit` for each field below `value` that is set, and with null for each required field that is unset.
fn walk(node: Node<'_>, value: &Value, old: Option<&Value>, at: &Place<'_>, depth: usize, visit: &mut Visit<'_>) {
    if depth > DEPTH_MAX {
        return;
    }

    match value {
        Value::Object(map) if node.object().is_some() => {
            let fields = node.object().into_iter().flat_map(|object| object.fields());
            for field in fields.filter(|field| depth > 0 || field.name != "status") {
                let is_required = field.rules.iter().any(|(rule, _)| rule == "required");
                if is_required && map.get(&*field.name).is_none_or(is_unset) {
                    visit(field, &Value::Null, None, &Place::Child(at, &field.name));
                }
            }

            for (key, value) in map.iter().filter(|(key, value)| !value.is_null() && (depth > 0 || *key != "status")) {
                if let Some((field, place)) = node.field(key) {
                    let at = Place::Child(at, key);
                    let old = old.and_then(|old| old.get(key));
                    visit(field, value, old, &at);
                    walk(place, value, old, &at, depth + 1, visit);
                }
            }
        }
        Value::Object(map) => {
            for (key, value) in map {
                if let Some(element) = node.element() {
                    walk(element, value, old.and_then(|old| old.get(key)), &Place::Key(at, key), depth + 1, visit);
                }
            }
        }
        // List items have no identity here, so they are not compared with the items of the old list.
        Value::Array(items) => {
            for (index, value) in items.iter().enumerate() {
                if let Some(element) = node.element() {
                    walk(element, value, None, &Place::Index(at, index), depth + 1, visit);
                }
            }
        }
        _ => {}
    }
}

/// Adds an error if the field is an enumeration and does not list the value.
fn check_enumeration(field: &Field, value: &Value, at: &Place<'_>, found: &mut Vec<FieldError>) {
    if let Some(text) = value.as_str()
        && !text.is_empty()
        && !field.enumeration.is_empty()
        && !field.enumeration.iter().any(|word| word == text)
    {
        let words: Vec<&str> = field.enumeration.iter().filter(|word| !word.is_empty()).map(|word| &**word).collect();
        found.push(FieldError::not_supported(&at.path(), value, &words));
    }
}

/// Whether a value is what a Go client sends for a field that it did not set.
fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

fn check_field(field: &Field, value: &Value, at: &Place<'_>, found: &mut Vec<FieldError>) {
    if value.is_null() {
        found.push(FieldError::required(&at.path(), ""));
        return;
    }

    check_enumeration(field, value, at, found);
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        check_enumeration(field, item, &Place::Index(at, index), found);
    }

    for (rule, bound) in &field.rules {
        let Ok(bound) = bound.parse::<i64>() else { continue };
        let size = usize::try_from(bound).unwrap_or(0);
        match (&**rule, value) {
            ("minimum", Value::Number(number)) if number.as_i64().is_some_and(|number| number < bound) => {
                found.push(FieldError::invalid(
                    &at.path(),
                    value,
                    &format!("must be greater than or equal to {bound}"),
                ));
            }
            ("maximum", Value::Number(number)) if number.as_i64().is_some_and(|number| number > bound) => {
                found.push(FieldError::invalid(&at.path(), value, &format!("must be less than or equal to {bound}")));
            }
            ("maxLength" | "maxBytes", Value::String(text)) if text.len() > size => {
                found.push(FieldError::too_long(&at.path(), size));
            }
            ("minLength", Value::String(text)) if text.len() < size => found.push(FieldError::required(&at.path(), "")),
            ("maxItems", Value::Array(items)) if items.len() > size => {
                found.push(FieldError::too_many(&at.path(), items.len(), size));
            }
            ("minItems", Value::Array(items)) if items.len() < size => {
                found.push(FieldError::invalid(&at.path(), value, &format!("must have at least {size} items")));
            }
            _ => {}
        }
    }
}
