//! The deletion of CustomResourceDefinitions.
//!
//! A finalizer keeps a deleted definition until a controller has deleted all of its objects. Clients can remove that
//! finalizer only once the definition is being deleted.

use quilt_objects::rules::custom::establish::FINALIZER;
use quilt_values::{condition, field};
use serde_json::{Value, json};

use super::{AllocationContext, Claims, Deletion};
use crate::http::problem::Problem;
use crate::write::metadata;

fn has_finalizer(definition: &Value) -> bool {
    metadata::finalizers(definition).iter().any(|finalizer| finalizer == FINALIZER)
}

/// Marks the definition as terminating, after which the API creates no more objects of its kind. A definition without
/// the finalizer never had objects, so it is removed at once.
pub(super) fn deletion(definition: &Value, _grace_seconds: Option<u64>) -> Result<Deletion, Problem> {
    if !has_finalizer(definition) {
        return Ok(Deletion::Now);
    }
    if metadata::is_deleting(definition) {
        return Ok(Deletion::Marked(json!({})));
    }

    let mut changes = json!({"status": {"conditions": field::items(definition, &["status", "conditions"])}});
    let pending = json!({
        "type": "Terminating", "status": "True", "reason": "InstanceDeletionPending",
        "message": "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon",
    });
    condition::set(&mut changes, pending);
    Ok(Deletion::Marked(changes))
}

/// Restores the finalizer if a client has removed it too early. Allocates nothing.
pub(super) fn allocate(
    _context: &AllocationContext<'_>,
    old: Option<&Value>,
    new: Option<&mut Value>,
) -> Result<Claims, Problem> {
    if let (Some(old), Some(new)) = (old, new) {
        keep_finalizer(old, new);
    }
    Ok(Claims::default())
}

fn keep_finalizer(old: &Value, new: &mut Value) {
    if has_finalizer(old) && !has_finalizer(new) && !metadata::is_deleting(old) {
        field::push(new, &["metadata", "finalizers"], FINALIZER);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A definition that may have objects is marked as terminating only once, and gets the condition `Terminating` in
    /// the same write.
    #[test]
    fn a_definition_with_objects_is_marked() {
        let mut definition = json!({"metadata": {"name": "a.b"}, "status": {"conditions": [{"type": "Established"}]}});
        assert_eq!(deletion(&definition, None).expect("a plan"), Deletion::Now);

        definition["metadata"]["finalizers"] = json!([FINALIZER]);
        let Ok(Deletion::Marked(changes)) = deletion(&definition, None) else { panic!("it is only marked") };
        assert_eq!(changes["status"]["conditions"][0]["type"], "Established");
        assert_eq!(changes["status"]["conditions"][1]["reason"], "InstanceDeletionPending");

        definition["metadata"]["deletionTimestamp"] = json!("2026-01-08T10:00:00Z");
        assert_eq!(deletion(&definition, None).expect("a plan"), Deletion::Marked(json!({})));
    }

    /// Clients can remove the finalizer only while the definition is being deleted, which forces the deletion.
    #[test]
    fn the_finalizer_stays() {
        let mut old = json!({"metadata": {"finalizers": [FINALIZER, "x"]}});
        let mut new = json!({"metadata": {"finalizers": ["x"]}});
        keep_finalizer(&old, &mut new);
        assert_eq!(new, json!({"metadata": {"finalizers": ["x", FINALIZER]}}));

        old["metadata"]["deletionTimestamp"] = json!("2026-01-08T10:00:00Z");
        let mut new = json!({"metadata": {}});
        keep_finalizer(&old, &mut new);
        assert_eq!(new, json!({"metadata": {}}));
    }
}
