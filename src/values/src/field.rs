//! Reading and writing fields of a JSON document by path.
//!
//! `null` counts as absent, as in the Kubernetes API. A value of an unexpected type reads as absent and is never
//! overwritten on the way to a field below it. Nothing here depends on a kind.

use serde_json::{Map, Value};

/// Returns the value at `path`, unless it is absent or null.
#[must_use]
pub fn get<'a>(document: &'a Value, path: &[&str]) -> Option<&'a Value> {
    path.iter().try_fold(document, |place, key| place.get(*key)).filter(|value| !value.is_null())
}

/// Returns the value at `path`, or `Null` if it is absent.
#[must_use]
pub fn at<'a>(document: &'a Value, path: &[&str]) -> &'a Value {
    get(document, path).unwrap_or(&Value::Null)
}

#[must_use]
pub fn text<'a>(document: &'a Value, path: &[&str]) -> Option<&'a str> {
    get(document, path).and_then(Value::as_str)
}

#[must_use]
pub fn text_or_empty<'a>(document: &'a Value, path: &[&str]) -> &'a str {
    text(document, path).unwrap_or_default()
}

#[must_use]
pub fn int(document: &Value, path: &[&str]) -> Option<i64> {
    get(document, path).and_then(Value::as_i64)
}

/// The boolean at `path`, false if absent.
#[must_use]
pub fn flag(document: &Value, path: &[&str]) -> bool {
    get(document, path).and_then(Value::as_bool).unwrap_or(false)
}

/// The items of the list at `path`, none if absent.
#[must_use]
pub fn items<'a>(document: &'a Value, path: &[&str]) -> &'a [Value] {
    get(document, path).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

#[must_use]
pub fn map<'a>(document: &'a Value, path: &[&str]) -> Option<&'a Map<String, Value>> {
    get(document, path).and_then(Value::as_object)
}

pub fn get_mut<'a>(document: &'a mut Value, path: &[&str]) -> Option<&'a mut Value> {
    path.iter().try_fold(document, |place, key| place.get_mut(*key)).filter(|value| !value.is_null())
}

pub fn items_mut<'a>(document: &'a mut Value, path: &[&str]) -> &'a mut [Value] {
    get_mut(document, path).and_then(Value::as_array_mut).map(Vec::as_mut_slice).unwrap_or_default()
}

/// The map at `path`, created with its parents if absent. `None` if a value of another type is in the way.
pub fn ensure_map<'a>(document: &'a mut Value, path: &[&str]) -> Option<&'a mut Map<String, Value>> {
    let mut place = document;
    for key in path {
        if place.is_null() {
            *place = Value::Object(Map::new());
        }
        place = place.as_object_mut()?.entry(*key).or_insert(Value::Null);
    }

    if place.is_null() {
        *place = Value::Object(Map::new());
    }
    place.as_object_mut()
}

/// The list at `path`, created with its parents if absent. `None` if a value of another type is in the way.
pub fn ensure_items<'a>(document: &'a mut Value, path: &[&str]) -> Option<&'a mut Vec<Value>> {
    let (last, parents) = path.split_last()?;
    let place = ensure_map(document, parents)?.entry(*last).or_insert(Value::Null);
    if place.is_null() {
        *place = Value::Array(Vec::new());
    }
    place.as_array_mut()
}

/// Sets `key` of the map `document` if it is absent.
pub fn fill(document: &mut Value, key: &str, value: impl Into<Value>) {
    if let Some(map) = document.as_object_mut() {
        let place = map.entry(key).or_insert(Value::Null);
        if place.is_null() {
            *place = value.into();
        }
    }
}

/// Sets `key` of the map `document` if it is absent or empty: for an enum, empty text means that nothing was chosen.
pub fn fill_text(document: &mut Value, key: &str, value: &str) {
    if let Some(map) = document.as_object_mut() {
        let place = map.entry(key).or_insert(Value::Null);
        if place.is_null() || place.as_str() == Some("") {
            *place = value.into();
        }
    }
}

/// Sets the value at `path`, creating its parents. Does nothing if a value of another type is in the way.
pub fn set(document: &mut Value, path: &[&str], value: impl Into<Value>) {
    if let Some((last, parents)) = path.split_last()
        && let Some(map) = ensure_map(document, parents)
    {
        map.insert((*last).to_owned(), value.into());
    }
}

/// Sets the value at `path`, or removes it if `value` is `None`.
pub fn set_or_remove(document: &mut Value, path: &[&str], value: Option<Value>) {
    match value {
        Some(value) => set(document, path, value),
        None => {
            remove(document, path);
        }
    }
}

/// Removes the value at `path` and returns it.
pub fn remove(document: &mut Value, path: &[&str]) -> Option<Value> {
    let (last, parents) = path.split_last()?;
    get_mut(document, parents)?.as_object_mut()?.remove(*last)
}

/// Appends `value` to the list at `path`, creating the list if absent.
pub fn push(document: &mut Value, path: &[&str], value: impl Into<Value>) {
    if let Some(items) = ensure_items(document, path) {
        items.push(value.into());
    }
}

/// Keeps only the items of the list at `path` for which `keep` returns true, and removes a list that becomes empty.
pub fn retain(document: &mut Value, path: &[&str], keep: impl FnMut(&Value) -> bool) {
    if let Some(items) = get_mut(document, path).and_then(Value::as_array_mut) {
        items.retain(keep);
        if items.is_empty() {
            remove(document, path);
        }
    }
}

/// Copies the value at `path` from `source` to `target`. If `source` has none, removes it from `target`.
pub fn keep(target: &mut Value, source: &Value, path: &[&str]) {
    let wanted = get(source, path);
    // Mostly the values are equal already, and comparing is much faster than copying. As in Go, -0.0 equals 0.0.
    if wanted.is_none() || get(target, path) != wanted {
        set_or_remove(target, path, wanted.cloned());
    }
}

/// Makes `target` a copy of the map `source`, but leaves its own fields in `ignored`, unless they are null.
pub fn keep_except(target: &mut Value, source: &Value, ignored: &[&str]) {
    let mut fields = match target.take() {
        Value::Object(fields) => fields,
        _ => Map::new(),
    };
    let is_ignored = |key: &str| ignored.contains(&key);

    fields.retain(|key, value| if is_ignored(key) { !value.is_null() } else { source.get(key) == Some(value) });
    for (key, value) in source.as_object().into_iter().flatten() {
        if !is_ignored(key) && !fields.contains_key(key) {
            fields.insert(key.clone(), value.clone());
        }
    }

    *target = Value::Object(fields);
}

/// Estimates the length of a value as JSON. The estimate is never too high.
#[must_use]
pub fn size(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len() + 2,
        Value::Array(items) => items.iter().map(size).sum::<usize>() + 2,
        Value::Object(map) => map.iter().map(|(key, value)| key.len() + 3 + size(value)).sum::<usize>() + 2,
        _ => 1,
    }
}

/// Whether two objects have the same fields with the same values, apart from the fields in `ignored`. A value that is
/// not an object counts as having no fields.
pub fn equal_except(one: &Value, other: &Value, ignored: &[&str]) -> bool {
    let [one, other] = [one, other]
        .map(|value| value.as_object().into_iter().flatten().filter(|(key, _)| !ignored.contains(&key.as_str())));
    one.eq(other)
}

/// Whether `path` is set. An empty object or list counts as not set. If the path passes through a list, it is enough
/// that one item has the rest of the path.
#[must_use]
pub fn is_set(place: &Value, path: &[impl AsRef<str>]) -> bool {
    match (place, path) {
        (Value::Null, _) => false,
        (Value::Array(items), _) => items.iter().any(|item| is_set(item, path)),
        (Value::Object(map), []) => !map.is_empty(),
        (_, []) => true,
        (_, [key, rest @ ..]) => place.get(key.as_ref()).is_some_and(|place| is_set(place, rest)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Absent, null and unexpected values read as nothing. Writing creates missing parents, and never replaces a parent
    /// that is not a map.
    #[test]
    fn fields_are_read_and_written() {
        let mut document = json!({"spec": {"replicas": 3, "gone": null, "text": "x"}});
        assert_eq!(int(&document, &["spec", "replicas"]), Some(3));
        assert!(get(&document, &["spec", "gone"]).is_none());
        assert!(get(&document, &["spec", "text", "deeper"]).is_none());
        assert!(items(&document, &["spec", "replicas"]).is_empty());

        set(&mut document, &["status", "a", "b"], 1);
        set(&mut document, &["spec", "text", "deeper"], 1);
        push(&mut document, &["spec", "text"], 1);
        assert_eq!(document, json!({"spec": {"replicas": 3, "gone": null, "text": "x"}, "status": {"a": {"b": 1}}}));

        keep(&mut document, &json!({"spec": {"gone": 1}}), &["spec", "gone"]);
        keep(&mut document, &json!({}), &["status"]);
        assert_eq!(document, json!({"spec": {"replicas": 3, "gone": 1, "text": "x"}}));
    }

    #[test]
    fn only_ignored_fields_differ_from_the_source() {
        let source = json!({"same": 1, "changed": 1, "removed": null, "own": 1, "cleared": 1, "omitted": 1});
        let ignored = ["own", "cleared", "omitted", "new"];

        let mut target = json!({"same": 1, "changed": 2, "added": 2, "own": 2, "cleared": null, "new": 2});
        keep_except(&mut target, &source, &ignored);
        assert_eq!(target, json!({"same": 1, "changed": 1, "removed": null, "own": 2, "new": 2}));

        let mut target = json!("no map");
        keep_except(&mut target, &source, &ignored);
        assert_eq!(target, json!({"same": 1, "changed": 1, "removed": null}));
    }

    /// A list is created with its first item and removed with its last.
    #[test]
    fn lists_come_and_go_with_their_items() {
        let mut document = json!({"metadata": {"finalizers": null}});
        let path = ["metadata", "finalizers"];

        push(&mut document, &path, "a");
        push(&mut document, &path, "b");
        assert_eq!(items(&document, &path), [json!("a"), json!("b")]);

        retain(&mut document, &path, |item| item == "b");
        assert_eq!(document, json!({"metadata": {"finalizers": ["b"]}}));

        retain(&mut document, &path, |_| false);
        assert_eq!(document, json!({"metadata": {}}));
    }
}
