//! Computes the differences between two versions of an object as sets of fields, to decide whose ownership a write
//! affects.

use std::collections::BTreeMap;

use quilt_shares::allowance;
use serde_json::{Map, Value};

use super::fields::FieldSet;
use super::step::Step;
use super::topology::{Topology, Type};

#[derive(Clone, Debug, Default)]
pub(super) struct Changes {
    /// Fields added or changed.
    pub(super) set: FieldSet,
    pub(super) removed: FieldSet,
}

impl Changes {
    fn put(&mut self, step: impl FnOnce() -> Step, child: Changes) {
        if child.set.is_empty() && child.removed.is_empty() {
            return;
        }
        let step = step();
        self.set.put(step.clone(), child.set);
        self.removed.put(step, child.removed);
    }

    /// Marks the value itself as added or removed, besides the changes of its parts.
    fn mark_presence(&mut self, old: Option<&Value>, new: Option<&Value>) {
        self.set.here |= old.is_none();
        self.removed.here |= new.is_none();
    }
}

impl Type<'_> {
    pub(super) fn compare(self, old: Option<&Value>, new: Option<&Value>) -> Changes {
        let mut changes = Changes::default();
        // Stopping early is safe: the result of a request that has exceeded its limit of memory or CPU time is neither
        // stored nor sent.
        if old == new || allowance::charge_step().is_err() {
            return changes;
        }

        let topologies = (old.map(|value| self.topology(value)), new.map(|value| self.topology(value)));
        let topology = match topologies {
            (Some(old), Some(new)) if old != new => {
                // Possible only where no schema declares the type: a map replaces another value, or the reverse. Then
                // the value has changed, and the members of the map are added or removed.
                changes.set.here = true;
                Topology::Members
            }
            (Some(topology), _) | (None, Some(topology)) => topology,
            (None, None) => return changes,
        };

        let is_bare = |value: Option<&Value>| match value {
            Some(Value::Object(map)) => map.is_empty(),
            Some(Value::Array(items)) => topology == Topology::Members || items.is_empty(),
            _ => true,
        };
        if topology == Topology::Whole || (is_bare(old) && is_bare(new)) {
            changes.mark_presence(old, new);
            changes.set.here |= new.is_some();
            return changes;
        }

        match topology {
            Topology::Members => {
                self.compare_members(old.and_then(Value::as_object), new.and_then(Value::as_object), &mut changes);
            }
            _ => {
                self.compare_items(topology, items(old), items(new), &mut changes);
            }
        }
        changes.mark_presence(old, new);
        changes
    }

    fn compare_members(
        self,
        old: Option<&Map<String, Value>>,
        new: Option<&Map<String, Value>>,
        changes: &mut Changes,
    ) {
        let added = new.into_iter().flat_map(Map::keys).filter(|key| old.is_none_or(|old| !old.contains_key(*key)));
        for key in old.into_iter().flat_map(Map::keys).chain(added) {
            let member = self.member(key);
            let mut before = old.and_then(|old| old.get(key));
            let mut after = new.and_then(|new| new.get(key));
            let nothing = Value::Object(Map::new());

            if member.is_implied() {
                before = before.or_else(|| old.map(|_| &nothing));
                after = after.or_else(|| new.map(|_| &nothing));
                if before.is_none_or(is_zero) && after.is_none_or(is_zero) && before.is_some() == after.is_some() {
                    continue;
                }
            }
            changes.put(|| Step::Field(key.clone()), member.compare(before, after));
        }

        // Go serializes a time field even if it is unset. So when a struct, such as a condition, is added or removed,
        // its absent time fields count as added or removed too.
        if let (Some(only), None) | (None, Some(only)) = (old, new) {
            for time in self.implied_times().filter(|time| !only.contains_key(*time)) {
                let fields = if old.is_none() { &mut changes.set } else { &mut changes.removed };
                fields.insert(&[time]);
            }
        }
    }

    fn compare_items(self, topology: Topology<'_>, old: &[Value], new: &[Value], changes: &mut Changes) {
        let mut both: BTreeMap<Step, [Vec<&Value>; 2]> = BTreeMap::new();
        for (side, items) in [old, new].into_iter().enumerate() {
            for item in items {
                if let Ok(step) = self.step(topology, item)
                    && let Some(items) = both.entry(step).or_default().get_mut(side)
                {
                    items.push(item);
                }
            }
        }

        for (step, [old, new]) in both {
            // Items with the same key are owned together, as a whole.
            let child = match (old.as_slice(), new.as_slice()) {
                ([] | [_], [] | [_]) => self.item().compare(old.first().copied(), new.first().copied()),
                ([_, _, ..], [_, _, ..]) => {
                    let mut child = Changes::default();
                    child.set.here = old != new;
                    child
                }
                ([_, _, ..], _) => {
                    let mut child = self.item().compare(None, new.first().copied());
                    child.removed.here = true;
                    child
                }
                (_, _) => {
                    let mut child = self.item().compare(old.first().copied(), None);
                    child.set.here = true;
                    child
                }
            };
            changes.put(|| step, child);
        }
    }
}

fn items(value: Option<&Value>) -> &[Value] {
    value.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.is_empty(),
    }
}
