//! Handles `metadata.managedFields`, the records of which field manager owns which field, when a restore or an undo
//! combines two versions of an object.

use quilt_shares::allowance::{self, Exceeded};
use quilt_values::field;
use serde_json::{Map, Value};

pub(super) const RECORDS: [&str; 2] = ["metadata", "managedFields"];

fn is_status_record(record: &Value) -> bool {
    record["subresource"] == "status"
}

/// Returns an object that has only the `managedFields` of `object`, without the records for its status.
pub(super) fn copy_records(object: &Value) -> Value {
    let records = field::items(object, &RECORDS).iter().filter(|record| !is_status_record(record));
    let mut copy = Value::Object(Map::new());
    field::set(&mut copy, &RECORDS, Vec::from_iter(records.cloned()));
    copy
}

/// Returns `managedFields` that take the records for the status from the object `status`, and all others from the
/// object `main`.
pub(super) fn combine_records(main: &Value, status: &Value) -> Option<Value> {
    let main_records = field::items(main, &RECORDS).iter().filter(|record| !is_status_record(record));
    let status_records = field::items(status, &RECORDS).iter().filter(|record| is_status_record(record));
    let records = Vec::from_iter(main_records.chain(status_records).cloned());
    (!records.is_empty()).then(|| records.into())
}

/// Removes from `value` the leaves of `fields`, a set of fields in the format of `fieldsV1`. The members named in
/// `keys` identify `value` in its list, so they stay.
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
