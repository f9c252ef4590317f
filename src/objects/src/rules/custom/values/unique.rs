//! Checks that the lists of a custom object have no duplicates: no equal items if their `x-kubernetes-list-type` is
//! `set`, and no items with the same keys if it is `map`.

use std::borrow::Cow;
use std::collections::HashMap;

use quilt_values::field_error::{FieldError, FieldErrorReason};
use serde_json::{Map, Value};

use super::{Errors, shown};
use crate::kinds::crd::structural::{Additional, Structural};
use crate::kinds::schema::{ListType, Text};
use crate::rules::custom::lazy_path::Place;

/// Adds an error for each duplicate in `new`, unless `old` had duplicates too.
pub(super) fn check(schema: &Structural, new: &Value, old: Option<&Value>, at: &Place<'_>, errors: &mut Errors) {
    let mut found = Errors::default();
    find_duplicates(schema, new, at, &mut found);
    if found.is_empty() {
        return;
    }

    let mut before = Errors::default();
    if let Some(old) = old {
        find_duplicates(schema, old, at, &mut before);
    }
    if before.is_empty() {
        errors.extend(found.list);
    }
}

fn find_duplicates(schema: &Structural, document: &Value, at: &Place<'_>, errors: &mut Errors) {
    if errors.is_full() {
        return;
    }

    match document {
        Value::Object(map) => {
            for (key, member) in map {
                if let Some(schema) = schema.properties.get(key) {
                    find_duplicates(schema, member, &Place::Child(at, key), errors);
                } else if let Additional::Schema(schema) = &schema.additional {
                    find_duplicates(schema, member, &Place::Key(at, key), errors);
                }
            }
        }
        Value::Array(items) => {
            match &schema.list_type {
                Some(ListType::Set) => report_duplicates(items.iter().map(Cow::Borrowed), at, errors),
                Some(ListType::Map(keys)) => check_keys(keys, items, at, errors),
                Some(ListType::Atomic) | None => {}
            }

            if let Some(schema) = &schema.items {
                for (index, item) in items.iter().enumerate() {
                    find_duplicates(schema, item, &Place::Index(at, index), errors);
                }
            }
        }
        _ => {}
    }
}

fn check_keys(keys: &[Text], items: &[Value], at: &Place<'_>, errors: &mut Errors) {
    if let Some((index, item)) = items.iter().enumerate().find(|(_, item)| !item.is_object() && !item.is_null()) {
        let detail = "must be an object for an array of list-type map";
        let at = Place::Index(at, index).path();
        errors.add(FieldError::new(FieldErrorReason::Invalid, &at, Some(&shown(item)), detail));
        return;
    }

    let key_of = |item: &Value| {
        let parts = keys.iter().filter_map(|key| Some((key.to_string(), item.get(&**key)?.clone())));
        Cow::Owned(Value::Object(parts.collect::<Map<_, _>>()))
    };
    report_duplicates(items.iter().map(key_of), at, errors);
}

/// Reports each value that occurs more than once, where it occurs for the second time.
fn report_duplicates<'a>(values: impl Iterator<Item = Cow<'a, Value>>, at: &Place<'_>, errors: &mut Errors) {
    let mut seen: HashMap<String, usize> = HashMap::new();
    for (index, value) in values.enumerate() {
        let times = seen.entry(value.to_string()).or_default();
        *times += 1;
        if *times == 2 {
            if errors.is_full() {
                return;
            }
            let at = Place::Index(at, index).path();
            errors.add(FieldError::new(FieldErrorReason::Duplicate, &at, Some(&shown(&value)), ""));
        }
    }
}
