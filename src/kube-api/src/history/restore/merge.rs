//! A three-way merge of JSON objects: applies the difference between two versions of an object to a third version. An
//! undo of earlier writes uses it to keep the changes that others have made since those writes.
//!
//! The two versions are called `old` and `new`, and the third `own`. The two *sides* of the merge are the change from
//! `old` to `new`, and the change from `old` to `own`.

use std::collections::{HashMap, HashSet};

use quilt_shares::allowance::{self, Exceeded};
use quilt_values::well_known::LAST_APPLIED;
use serde_json::{Map, Value};

use crate::write::field_changes::{find_identity, label, step};

/// The most conflicting paths that are kept, and their greatest length. Both need a limit, because each path repeats
/// the keys above it.
const PATHS_MAX: usize = 10;
const PATH_BYTES_MAX: usize = 2_000;

/// The fields that both sides have changed in different ways.
#[derive(Default)]
pub(super) struct ConflictingFields {
    pub(super) paths: Vec<String>,
    /// The number of conflicts besides those in `paths`.
    pub(super) more: usize,
}

/// The value at one path before and after the change that is applied.
#[derive(Clone, Copy)]
struct Edit<'a> {
    old: Option<&'a Value>,
    new: Option<&'a Value>,
}

/// Returns `own` with the changes from `old` to `new`. Where both sides have changed a field, it keeps the value of
/// `own` and reports a conflict.
pub(super) fn apply(own: Value, old: &Value, new: &Value) -> Result<(Value, ConflictingFields), Exceeded> {
    let mut merger = Merger::default();
    let merged = merger.merge_value(Some(own), Edit { old: Some(old), new: Some(new) })?;
    Ok((merged.unwrap_or_default(), merger.conflicts))
}

#[derive(Default)]
struct Merger {
    path: String,
    conflicts: ConflictingFields,
}

impl Merger {
    fn merge_value(&mut self, own: Option<Value>, edit: Edit<'_>) -> Result<Option<Value>, Exceeded> {
        allowance::charge_step()?;
        let Edit { old, new } = edit;
        if old == new || own.as_ref() == new {
            return Ok(own);
        }
        // The annotation of `kubectl apply` only repeats the other fields, so it never conflicts.
        if own.as_ref() == old || self.path.ends_with(&step(LAST_APPLIED)) {
            return Ok(new.cloned());
        }

        let is_all = |is_type: fn(&Value) -> bool| [own.as_ref(), old, new].into_iter().flatten().all(is_type);
        if is_all(Value::is_object) {
            let members = if let Some(Value::Object(members)) = own { members } else { Map::new() };
            let merged = self.merge_members(members, edit)?;
            // An empty object or list is stored as an absent one.
            return Ok((!merged.is_empty()).then(|| merged.into()));
        }
        if is_all(Value::is_array)
            && let Some(names) = self.name_items([own.as_ref(), old, new].map(list_items))
        {
            let items = if let Some(Value::Array(items)) = own { items } else { Vec::new() };
            let merged = self.merge_items(items, edit, &names)?;
            return Ok((!merged.is_empty()).then(|| merged.into()));
        }

        self.note_conflict();
        Ok(own)
    }

    fn merge_members(&mut self, mut own: Map<String, Value>, edit: Edit<'_>) -> Result<Map<String, Value>, Exceeded> {
        allowance::charge()?;
        let maps = [edit.old, edit.new].into_iter().flatten().filter_map(Value::as_object);
        let mut keys = Vec::from_iter(maps.flat_map(Map::keys));
        keys.sort();
        keys.dedup();

        let length = self.path.len();
        for key in keys {
            let [old, new] = [edit.old, edit.new].map(|value| value?.get(key));
            self.path.push_str(&step(key));
            if let Some(merged) = self.merge_value(own.remove(key), Edit { old, new })? {
                own.insert(key.clone(), merged);
            }
            self.path.truncate(length);
        }
        Ok(own)
    }

    /// Returns the names by which the items of the own, the old and the new list are matched. Returns `None` if the
    /// items have no identifying keys, or if the change has reordered them.
    fn name_items(&self, lists: [&[Value]; 3]) -> Option<[Vec<String>; 3]> {
        let identity = if self.path == ".metadata.finalizers" { None } else { Some(find_identity(&lists)?) };
        let name = |item: &Value| identity.map_or_else(|| item.to_string(), |keys| label(keys, item));
        let names = lists.map(|list| Vec::from_iter(list.iter().map(name)));

        let old_positions: HashMap<&String, usize> = names[1].iter().zip(0..).collect();
        let keeps_order = names[2].iter().filter_map(|name| old_positions.get(name)).is_sorted();
        keeps_order.then_some(names)
    }

    fn merge_items(
        &mut self,
        own: Vec<Value>,
        edit: Edit<'_>,
        names: &[Vec<String>; 3],
    ) -> Result<Vec<Value>, Exceeded> {
        allowance::charge()?;
        let [own_names, old_names, new_names] = names;
        let old_items: HashMap<&String, &Value> = old_names.iter().zip(list_items(edit.old)).collect();
        let new_items: HashMap<&String, &Value> = new_names.iter().zip(list_items(edit.new)).collect();
        let known: HashSet<&String> = own_names.iter().collect();
        let others = new_names.iter().filter(|name| !known.contains(name)).map(|name| (name, None));

        let length = self.path.len();
        let mut merged = Vec::new();
        for (name, own) in own_names.iter().zip(own.into_iter().map(Some)).chain(others) {
            let [old, new] = [&old_items, &new_items].map(|items| items.get(name).copied());
            self.path.extend(["[", name, "]"]);
            // If one side has removed an item and the other has changed it, report a conflict, because merging would
            // leave only a fragment of the item.
            let is_removed_by_one = old.is_some() && own.is_none() != new.is_none();
            let item = if is_removed_by_one && own.as_ref() != old && new != old {
                self.note_conflict();
                own
            } else {
                self.merge_value(own, Edit { old, new })?
            };
            if let Some(item) = item {
                merged.push(item);
            }
            self.path.truncate(length);
        }
        Ok(merged)
    }

    fn note_conflict(&mut self) {
        if self.conflicts.paths.len() == PATHS_MAX {
            self.conflicts.more += 1;
            return;
        }

        let path = self.path.trim_start_matches('.');
        self.conflicts.paths.push(path[..path.floor_char_boundary(PATH_BYTES_MAX)].to_owned());
    }
}

fn list_items(list: Option<&Value>) -> &[Value] {
    list.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quilt_shares::Holder;
    use serde_json::json;

    use super::*;
    use crate::write::field_changes::between_masking;

    /// A resource meter that refuses all further work, as for a request whose client has disconnected.
    struct Spent;

    impl allowance::Meter for Spent {
        fn holder(&self) -> Holder {
            Holder::anonymous()
        }

        fn charge(&self, _: usize) -> Result<(), Exceeded> {
            Err(Exceeded::ClientLeft)
        }

        fn note(&self, _: allowance::Event) {}
    }

    fn build_versions() -> [Value; 3] {
        let build_members = |value| Value::from_iter((0..100).map(|at| (at.to_string(), value)));
        [0, 1, 2].map(|value| json!({"k".repeat(10_000): build_members(value)}))
    }

    #[test]
    fn only_a_few_short_paths_of_conflicts_are_kept() {
        let [own, old, new] = build_versions();
        let (_, conflicts) = apply(own, &old, &new).expect("there is no request");
        assert_eq!(conflicts.paths, vec!["k".repeat(PATH_BYTES_MAX); PATHS_MAX]);
        assert_eq!(conflicts.more, 90);
    }

    #[test]
    fn merges_and_comparisons_stop_with_their_request() {
        let [own, old, new] = build_versions();
        allowance::enter(Arc::new(Spent), || {
            assert_eq!(apply(own, &old, &new).err(), Some(Exceeded::ClientLeft));
            assert_eq!(between_masking(&[], &old, &new, true).changes, []);
        });
    }

    #[test]
    fn changes_of_different_places_are_combined() {
        let env = |items: &[(&str, u8)]| json!({"env": Vec::from_iter(items.iter().map(|(name, value)| json!({"name": name, "value": value})))});
        let finalizers = |names: &[&str]| json!({"metadata": {"finalizers": names}});
        let cases = [
            (json!({"a": 1}), json!({"a": 2}), json!({"a": 2, "b": 1}), json!({"a": 1, "b": 1}), ""),
            (json!({"a": 1}), json!({"a": 2}), json!({"a": 3, "b": 1}), json!({"a": 1, "b": 1}), "a"),
            (json!({}), json!({"m": {"a": 1}}), json!({"m": {"a": 1, "b": 1}}), json!({"m": {"b": 1}}), ""),
            (json!({"l": [1]}), json!({"l": [2]}), json!({"l": [2, 3]}), json!({"l": [1]}), "l"),
            (env(&[("a", 1)]), env(&[("a", 2)]), env(&[("a", 2), ("b", 1)]), env(&[("a", 1), ("b", 1)]), ""),
            (env(&[("a", 1)]), env(&[("a", 1), ("b", 1)]), env(&[("a", 1), ("b", 2)]), env(&[("a", 1)]), "env[b]"),
            (env(&[("a", 1)]), env(&[("a", 2), ("b", 1)]), env(&[("b", 1), ("a", 2)]), env(&[("a", 1)]), "env"),
            (finalizers(&["a"]), finalizers(&[]), finalizers(&["b"]), finalizers(&["a", "b"]), ""),
        ];

        for (own, old, new, merged, conflict) in cases {
            let (found, conflicts) = apply(own.clone(), &old, &new).expect("there is no request");
            assert_eq!(found, merged, "{own}, {old}, {new}");
            assert_eq!(conflicts.paths.concat(), conflict, "{own}, {old}, {new}");
        }
    }
}
