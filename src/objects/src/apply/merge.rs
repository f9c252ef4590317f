//! Merges the configuration of a server-side apply into the live object, and removes sets of fields from an object.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::fields::FieldSet;
use super::step::Step;
use super::topology::{Topology, Type};

/// What is left of a list or map when its last item is removed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Emptied {
    /// A null. It counts as a field that is set, so that the parent is not removed as well.
    Null,
    Empty,
}

impl Type<'_> {
    /// Returns `live` with all fields of `applied` merged into it.
    pub(super) fn merged(self, live: &Value, applied: &Value) -> Value {
        match (self.topology(applied), live, applied) {
            (Topology::Whole, ..) => applied.clone(),
            // A null does not remove members or items that are owned separately.
            (Topology::Members, Value::Object(old), Value::Null) if !old.is_empty() => live.clone(),
            (Topology::Items(_) | Topology::Values, Value::Array(old), Value::Null) if !old.is_empty() => live.clone(),
            (Topology::Members, Value::Object(old), Value::Object(new)) => {
                let others = old.iter().filter(|(key, _)| !new.contains_key(*key));
                let mut map: Map<_, _> = others.map(|(key, value)| (key.clone(), value.clone())).collect();
                for (key, value) in new {
                    let value = match old.get(key) {
                        Some(old) => self.member(key).merged(old, value),
                        None => value.clone(),
                    };
                    map.insert(key.clone(), value);
                }
                Value::Object(map)
            }
            (topology, Value::Array(old), Value::Array(new)) => Value::Array(self.merged_items(topology, old, new)),
            _ => applied.clone(),
        }
    }

    /// Merges two lists, in the order of the applied items. Other live items stay in front of the applied item that
    /// followed them.
    fn merged_items(self, topology: Topology<'_>, live: &[Value], applied: &[Value]) -> Vec<Value> {
        let steps = |items: &[Value]| -> Vec<Option<Step>> {
            items.iter().map(|item| self.step(topology, item).ok()).collect()
        };
        let live_steps = steps(live);
        let applied_steps = steps(applied);
        let wanted: BTreeSet<&Step> = applied_steps.iter().flatten().collect();

        // If several live items have the same key, the applied item replaces them instead of being merged with one of
        // them.
        let mut present: BTreeMap<&Step, Option<&Value>> = BTreeMap::new();
        for (step, item) in live_steps.iter().zip(live) {
            if let Some(step) = step {
                present.entry(step).and_modify(|known| *known = None).or_insert(Some(item));
            }
        }
        let is_wanted = |step: &Option<Step>| step.as_ref().is_some_and(|step| wanted.contains(step));

        // For each applied item, find the first applied item at or after it that is also in the live list.
        let mut next_shared = vec![None; applied.len()];
        let mut next = None;
        for (step, slot) in applied_steps.iter().zip(&mut next_shared).rev() {
            next = step.as_ref().filter(|step| present.contains_key(step)).or(next);
            *slot = next;
        }

        let mut others = live_steps.iter().zip(live).peekable();
        let mut merged = Vec::with_capacity(live.len() + applied.len());
        for ((step, item), next) in applied_steps.iter().zip(applied).zip(next_shared) {
            while let Some((step, other)) = others.next_if(|(step, _)| next.is_none() || step.as_ref() != next) {
                if !is_wanted(step) {
                    merged.push(other.clone());
                }
            }
            if next == step.as_ref() {
                others.next();
            }

            let old = step.as_ref().and_then(|step| present.get(step).copied().flatten());
            merged.push(old.map_or_else(|| item.clone(), |old| self.item().merged(old, item)));
        }

        merged.extend(others.filter(|(step, _)| !is_wanted(step)).map(|(_, item)| item.clone()));
        merged
    }

    /// Removes the fields of `set` with all that is below them.
    pub(super) fn remove(self, value: &mut Value, set: &FieldSet, emptied: Emptied) {
        let topology = self.topology(value);
        let is_empty = match (topology, &mut *value) {
            (Topology::Whole, Value::Object(_) | Value::Array(_)) => true,
            (Topology::Members, Value::Object(map)) => {
                for (step, inner) in &set.children {
                    let Step::Field(key) = step else { continue };
                    if inner.here {
                        map.remove(key);
                    } else if let Some(member) = map.get_mut(key) {
                        self.member(key).remove(member, inner, emptied);
                    }
                }
                map.is_empty()
            }
            (Topology::Items(_) | Topology::Values, Value::Array(items)) => {
                items.retain_mut(|item| {
                    let Ok(step) = self.step(topology, item) else { return true };
                    match set.children.get(&step) {
                        Some(inner) if inner.here => return false,
                        Some(inner) => self.item().remove(item, inner, emptied),
                        None => {}
                    }
                    true
                });
                items.is_empty()
            }
            _ => false,
        };

        if is_empty {
            match value {
                _ if emptied == Emptied::Null => *value = Value::Null,
                Value::Array(items) => items.clear(),
                _ => *value = Value::Object(Map::new()),
            }
        }
    }
}
