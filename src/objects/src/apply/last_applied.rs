//! The annotation in which client-side `kubectl apply` keeps the last configuration.
//!
//! When kubectl applies on the server side, it takes over the fields in this annotation, and the annotation is kept up
//! to date. So users can switch between client-side and server-side apply.

use quilt_values::field;
use quilt_values::well_known::LAST_APPLIED;
use serde_json::Value;

use super::applied;
use super::fields::FieldSet;
use super::topology::Type;
use crate::codec::decode::FieldValidation;
use crate::kinds::Kind;

/// The manager of `kubectl apply --server-side`, the only one for which the annotation counts.
pub(super) const KUBECTL: &str = "kubectl";

/// Maximum size of all annotations of an object together, as in Kubernetes.
const MAX_ANNOTATION_BYTES: usize = 256 * 1024;

/// Returns the fields in the annotation of `live` whose values have not changed since they were applied.
pub(super) fn unchanged_fields(kind: &Kind, live: &Value) -> FieldSet {
    configuration(kind, live).map(|configuration| unchanged_in(kind, &configuration, live)).unwrap_or_default()
}

/// Returns the decoded annotation, if it holds an object of the kind's API version.
pub(super) fn configuration(kind: &Kind, live: &Value) -> Option<Value> {
    let document: Value = serde_json::from_str(field::text(live, &["metadata", "annotations", LAST_APPLIED])?).ok()?;
    if field::text_or_empty(&document, &["apiVersion"]) != kind.api_version() {
        return None;
    }

    applied::decode(kind, document, FieldValidation::Ignore).ok().map(|decoded| decoded.object)
}

/// Returns the fields of `configuration` that have the same value in `live`.
pub(super) fn unchanged_in(kind: &Kind, configuration: &Value, live: &Value) -> FieldSet {
    let ty = Type::root(kind.node());
    let mut fields = ty.owned(configuration);
    let changes = ty.compare(Some(configuration), Some(live));

    fields.subtract(&changes.set);
    fields.subtract(&changes.removed);
    fields
}

/// Replaces the annotation of `object`, if it has one, with the configuration that was just applied.
pub(super) fn refresh(object: &mut Value, applied: &Value) {
    if field::text_or_empty(object, &["metadata", "annotations", LAST_APPLIED]).is_empty() {
        return;
    }

    let mut applied = applied.clone();
    field::remove(&mut applied, &["metadata", "annotations", LAST_APPLIED]);
    field::set(object, &["metadata", "annotations", LAST_APPLIED], format!("{applied}\n"));

    // The annotation is dropped if it would make the object invalid.
    let annotations = field::map(object, &["metadata", "annotations"]);
    let bytes = |(key, value): (&String, &Value)| key.len() + value.as_str().map_or(0, str::len);
    if annotations.into_iter().flatten().map(bytes).sum::<usize>() > MAX_ANNOTATION_BYTES {
        field::remove(object, &["metadata", "annotations", LAST_APPLIED]);
    }
}
