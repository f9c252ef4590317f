//! Namespaces are deleted by marking them as Terminating. They are removed once a controller has emptied them.

use quilt_objects::rules::system_objects::SYSTEM_NAMESPACES;
use quilt_values::field;
use quilt_values::status::{Resource, Status};
use serde_json::{Value, json};

use super::Deletion;
use crate::http::problem::Problem;

const RESOURCE: Resource<'_> = Resource { group: "", plural: "namespaces", kind: "Namespace" };

pub(super) fn deletion(namespace: &Value, _grace_seconds: Option<u64>) -> Result<Deletion, Problem> {
    let name = field::text_or_empty(namespace, &["metadata", "name"]);
    if SYSTEM_NAMESPACES.contains(&name) {
        return Err(Status::forbidden(RESOURCE, name, "this namespace may not be deleted").into());
    }

    if is_removable(namespace) {
        return Ok(Deletion::Now);
    }
    Ok(Deletion::Marked(json!({"status": {"phase": "Terminating"}})))
}

/// Whether the Namespace has no `spec.finalizers`, which keep it until it is empty.
pub(super) fn is_removable(namespace: &Value) -> bool {
    field::items(namespace, &["spec", "finalizers"]).is_empty()
}
