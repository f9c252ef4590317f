//! Finds the parts of a custom object that an update has not changed, so that their errors can be ignored.
//!
//! A *list with keys* has `x-kubernetes-list-type: map`. Its items are matched with the old items by the fields that
//! `x-kubernetes-list-map-keys` names.

use std::collections::HashMap;

use serde_json::{Map, Value};

use super::keywords::Budget;
use crate::kinds::crd::structural::Structural;
use crate::kinds::schema::{ListType, Text};

/// The old items of a list with keys. Other lists are compared as a whole.
pub(super) struct OldItems<'a> {
    keys: &'a [Text],
    items: HashMap<String, &'a Value>,
}

impl<'a> OldItems<'a> {
    pub(super) fn new(schema: &'a Structural, old: &'a Value) -> Option<Self> {
        let (Some(ListType::Map(keys)), Value::Array(old)) = (&schema.list_type, old) else { return None };

        let mut items = HashMap::with_capacity(old.len());
        for item in old {
            if let Some(key) = key(keys, item) {
                items.entry(key).or_insert(item);
            }
        }

        Some(Self { keys, items })
    }

    /// Returns the old item that has the keys of `item`.
    pub(super) fn get(&self, item: &Value) -> Option<&'a Value> {
        self.items.get(&key(self.keys, item)?).copied()
    }
}

/// Returns the values of an item's keys as text. `None` if a value is missing, or is a list or an object.
fn key(keys: &[Text], item: &Value) -> Option<String> {
    let mut text = String::new();
    for key in keys {
        let value = item.get(&**key).filter(|value| !value.is_object() && !value.is_array() && !value.is_null())?;
        text.push_str(&value.to_string());
        text.push('\0');
    }
    Some(text)
}

/// Whether `new` equals `old`. The order of lists with keys does not matter. Returns false if `budget` runs out.
pub(super) fn is_unchanged(schema: Option<&Structural>, new: &Value, old: &Value, budget: &mut Budget) -> bool {
    if !budget.spend(1) {
        return false;
    }

    match (new, old) {
        (Value::Array(new_items), Value::Array(old_items)) => {
            let items = schema.and_then(|schema| schema.items.as_deref());
            let by_key = schema.and_then(|schema| OldItems::new(schema, old));
            new_items.len() == old_items.len()
                && new_items.iter().zip(old_items).all(|(new, old)| {
                    let old = by_key.as_ref().map_or(Some(old), |by_key| by_key.get(new));
                    old.is_some_and(|old| is_unchanged(items, new, old, budget))
                })
        }
        (Value::Object(new), Value::Object(old)) => {
            let is_same = |(key, value): (&String, &Value)| {
                let schema = schema.and_then(|schema| schema.member(key));
                old.get(key).is_some_and(|old| is_unchanged(schema, value, old, budget))
            };
            new.len() == old.len() && new.iter().all(is_same)
        }
        _ => new == old,
    }
}

/// Whether two objects are equal apart from their metadata.
pub(super) fn has_same_content(new: &Value, old: &Value) -> bool {
    let content = |map: &'_ Map<String, Value>| map.iter().filter(|(key, _)| *key != "metadata").count();
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => {
            let is_same = |(key, value): (&String, &Value)| key == "metadata" || old.get(key) == Some(value);
            content(new) == content(old) && new.iter().all(is_same)
        }
        _ => new == old,
    }
}
