//! Metadata that only the control plane sets: uid, creation time, generation and deletion. What a client sends in these
//! fields is overwritten.

use quilt_values::field;
use serde_json::Value;

/// Sets the uid and the creation time of a new object. Admission sets its generation and status.
pub fn set_identity(object: &mut Value, uid: &str, now: &str) {
    field::set(object, &["metadata", "uid"], uid);
    field::set(object, &["metadata", "creationTimestamp"], now);
}

/// Increments the generation, if objects of the kind have one.
pub(crate) fn bump_generation(object: &mut Value) {
    if let Some(generation) = field::int(object, &["metadata", "generation"]) {
        field::set(object, &["metadata", "generation"], generation + 1);
    }
}

pub(crate) fn finalizers(object: &Value) -> Vec<String> {
    let items = field::items(object, &["metadata", "finalizers"]);
    items.iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

pub fn is_deleting(object: &Value) -> bool {
    field::get(object, &["metadata", "deletionTimestamp"]).is_some()
}
