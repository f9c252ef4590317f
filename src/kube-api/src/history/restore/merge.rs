//! Applies the difference between two versions of an object to a third.

use std::collections::{BTreeSet, HashMap};

use serde_json::{Map, Value};

use crate::write::field_changes::{find_identity, label, step};
use quilt_values::well_known::LAST_APPLIED;

/// The value at one place in the version that is changed, and before and after the change.
#[derive(Clone, Copy)]
struct Versions<'a> {
    own: Option<&'a Value>,
    old: Option<&'a Value>,
    new: Option<&'a Value>,
}

impl<'a> Versions<'a> {
    fn all(self) -> [Option<&'a Value>; 3] {
        [self.own, self.old, self.new]
    }
}

/// `own` with what has changed from `old` to `new`, and the paths at which both have changed. There it stays as it is.
pub(super) fn apply(own: &Value, old: &Value, new: &Value) -> (Value, Vec<String>) {
    let mut conflicts = Vec::new();
    let merged = merge("", Versions { own: Some(own), old: Some(old), new: Some(new) }, &mut conflicts);
    (merged.unwrap_or_default(), conflicts)
}

fn merge(path: &str, versions: Versions<'_>, conflicts: &mut Vec<String>) -> Option<Value> {
    let Versions { own, old, new } = versions;
    if old == new || own == new {
        return own.cloned();
    }
    // The annotation only repeats the other fields.
    if own == old || path.ends_with(&step(LAST_APPLIED)) {
        return new.cloned();
    }
    let is_all = |is_type: fn(&Value) -> bool| versions.all().into_iter().flatten().all(is_type);
    let merged = if is_all(Value::is_object) {
        Some(merge_members(path, versions, conflicts))
    } else if is_all(Value::is_array) {
        merge_items(path, versions, conflicts)
    } else {
        None
    };
    let Some(merged) = merged else {
        conflicts.push(path.trim_start_matches('.').to_owned());
        return own.cloned();
    };
    // An empty object or list is stored as an absent one.
    let is_empty = merged.as_object().is_some_and(Map::is_empty) || merged.as_array().is_some_and(Vec::is_empty);
    (!is_empty).then_some(merged)
}

fn merge_members<'a>(path: &str, versions: Versions<'a>, conflicts: &mut Vec<String>) -> Value {
    let keys: BTreeSet<&String> =
        versions.all().into_iter().flatten().filter_map(Value::as_object).flat_map(Map::keys).collect();
    let members = keys.into_iter().filter_map(|key| {
        let [own, old, new] = versions.all().map(|value: Option<&'a Value>| value?.get(key));
        Some((key.clone(), merge(&format!("{path}{}", step(key)), Versions { own, old, new }, conflicts)?))
    });
    Value::Object(members.collect())
}

/// `None` if the items have no identity, or the change has put them in another order.
fn merge_items(path: &str, versions: Versions<'_>, conflicts: &mut Vec<String>) -> Option<Value> {
    let lists = versions.all().map(|list| list.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default());
    let identity = if path == ".metadata.finalizers" { None } else { Some(find_identity(&lists)?) };
    let name = |item: &Value| identity.map_or_else(|| item.to_string(), |keys| label(keys, item));
    let names = lists.map(|list| Vec::from_iter(list.iter().map(name)));
    let positions = names.each_ref().map(|names| names.iter().zip(0..).collect::<HashMap<&String, usize>>());
    if !names[2].iter().filter_map(|name| positions[1].get(name)).is_sorted() {
        return None;
    }
    let others = names[2].iter().filter(|name| !positions[0].contains_key(name));
    let items = names[0].iter().chain(others).filter_map(|name| {
        let [own, old, new] = [0, 1, 2].map(|list| lists[list].get(*positions[list].get(name)?));
        let path = format!("{path}[{name}]");
        // A part of an item that the other side has added or removed is no item.
        if own.is_none() != new.is_none() && old.is_some() && own != old && new != old {
            conflicts.push(path.trim_start_matches('.').to_owned());
            return own.cloned();
        }
        merge(&path, Versions { own, old, new }, conflicts)
    });
    Some(items.collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
            let (found, conflicts) = apply(&own, &old, &new);
            assert_eq!((found, conflicts.concat().as_str()), (merged, conflict), "{own}, {old}, {new}");
        }
    }
}
