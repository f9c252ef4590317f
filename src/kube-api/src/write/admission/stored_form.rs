//! Converts an object that a controller writes to the form that admission webhooks and policies review, and back.
//!
//! Controllers work on objects as they are stored: without `apiVersion` and `kind`, and without their encrypted fields.
//! Webhooks and policies expect all of these.

use quilt_objects::admission::review::Question;
use quilt_objects::kinds::Kind;
use quilt_values::field;
use serde_json::Value;

use crate::http::problem::Problem;
use crate::store::{Store, records};
use crate::write::object_key;

/// Returns the `Question`, which is the request for a review, with its objects as the API serves them.
pub(super) fn complete_question(store: &Store, cluster: &str, stored: &Question) -> Result<Question, Problem> {
    let kind = &*stored.kind;
    let sensitive = records::sensitive(kind);

    // The encrypted fields are taken from the currently stored object. That may be a later version than the controller
    // has read, which does no harm, because the controller's transaction then fails anyway.
    let mut decrypted = Value::Null;
    if !sensitive.is_empty() {
        let key = object_key(cluster, kind, &stored.namespace, &stored.name)?;
        if let Some(record) = store.replica.own_view().get(&key)? {
            decrypted = records::parse(&store.root_key, kind, &record)?;
        }
    }

    let mut question = stored.clone();
    for object in [&mut question.object, &mut question.old] {
        let Some(fields) = object.as_object_mut() else { continue };
        fields.entry("apiVersion").or_insert_with(|| kind.api_version().into());
        fields.entry("kind").or_insert_with(|| Value::from(&*kind.kind));
        for name in &sensitive {
            field::keep(object, &decrypted, &[name]);
        }
    }
    Ok(question)
}

/// Removes `apiVersion` and `kind` from a mutated object if the `stored` object lacks them. Returns `None` for a kind
/// with encrypted fields, because a controller could neither validate nor encrypt them.
pub(super) fn strip_mutated(kind: &Kind, stored: &Value, mut mutated: Value) -> Option<Value> {
    if !records::sensitive(kind).is_empty() {
        return None;
    }

    for name in ["apiVersion", "kind"] {
        if stored.get(name).is_none() {
            field::remove(&mut mutated, &[name]);
        }
    }
    Some(mutated)
}

#[cfg(test)]
mod tests {
    use quilt_objects::kinds::registry::registry;
    use serde_json::json;

    use super::*;

    fn strip(plural: &str) -> Option<Value> {
        let kind = registry().stored("", plural).expect("built in");
        let mutated = json!({"apiVersion": "v1", "kind": &*kind.kind, "data": {"a": "YQ=="}});
        strip_mutated(kind, &json!({}), mutated)
    }

    #[test]
    fn a_controller_gets_a_mutated_object_without_its_kind() {
        assert_eq!(strip("configmaps"), Some(json!({"data": {"a": "YQ=="}})));
    }

    #[test]
    fn a_controller_gets_no_mutated_secret() {
        assert_eq!(strip("secrets"), None);
    }
}
