//! The part of a replay that concerns `metadata.managedFields`.

use quilt_shares::allowance::{self, Exceeded};
use quilt_values::field;
use serde_json::{Map, Value};

pub(super) const RECORDS: [&str; 2] = ["metadata", "managedFields"];

fn is_of_status(record: &Value) -> bool {
    record["subresource"] == "status"
}

/// Returns an object that has only the records of `object`, without those of its status.
pub(super) fn copy_records(object: &Value) -> Value {
    let records = field::items(object, &RECORDS).iter().filter(|record| !is_of_status(record));
    let mut copy = Value::Object(Map::new());
    field::set(&mut copy, &RECORDS, Vec::from_iter(records.cloned()));
    copy
}

/// Returns the records of `main`, and for its status those of `status`.
pub(super) fn combine_records(main: &Value, status: &Value) -> Option<Value> {
    let of_main = field::items(main, &RECORDS).iter().filter(|record| !is_of_status(record));
    let of_status = field::items(status, &RECORDS).iter().filter(|record| is_of_status(record));
    let records = Vec::from_iter(of_main.chain(of_status).cloned());
    (!records.is_empty()).then(|| records.into())
}

/// Removes from `value` the innermost of the `fields`, which have the form of `fieldsV1`. The members in `keys` identify `value`
/// in its list, and stay.
pub(super) fn remove_leaves(value: &mut Value, fields: &Value, keys: &Map<String, Value>) -> Result<(), Exceeded> {
    for (step, inner) in fields.as_object().into_iter().flatten() {
        if let Some(name) = step.strip_prefix("f:").filter(|name| !keys.contains_key(*name)) {
            if inner.as_object().is_some_and(Map::is_empty) {
                field::remove(value, &[name]);
            } else if let Some(member) = value.get_mut(name) {
                remove_leaves(member, inner, &Map::new())?;
            }
        } else if let Some(Ok(keys)) = step.strip_prefix("k:").map(serde_json::from_str::<Map<String, Value>>) {
            allowance::charge()?;
            let is_named = |item: &&mut Value| keys.iter().all(|(name, key)| item.get(name) == Some(key));
            if let Some(item) = value.as_array_mut().into_iter().flatten().find(is_named) {
                remove_leaves(item, inner, &keys)?;
            }
        }
    }
    Ok(())
}
