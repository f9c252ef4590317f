//! Establishes a CustomResourceDefinition (a *definition*), so that its objects are served.
//!
//! Normally a controller does so soon after the definition is created. But a transaction that may create both a
//! definition and objects of its kind, as when a manifest is applied, establishes the definition itself with this
//! module.

use quilt_values::{condition, field};
use serde_json::{Value, json};

/// Status, reason and message of a condition.
pub type Outcome = (&'static str, &'static str, &'static str);

/// The condition `NamesAccepted` of a definition whose names no other definition uses.
pub const NAMES_ACCEPTED: Outcome = ("True", "NoConflicts", "no conflicts found");
/// The condition `Established` of a new definition whose names no other definition uses.
pub const ESTABLISHED: Outcome = ("True", "InitialNamesAccepted", "the initial names have been accepted");
/// The finalizer that keeps a definition until its objects are deleted.
pub const FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";

/// Copies `spec.names` to `status.acceptedNames`, marks the definition as established, and adds the finalizer. The
/// caller has checked that no other definition uses the names.
pub fn establish(definition: &mut Value, now: &str) {
    let names = field::get(definition, &["spec", "names"]).cloned();
    field::set_or_remove(definition, &["status", "acceptedNames"], names);

    for (kind, (status, reason, message)) in [("NamesAccepted", NAMES_ACCEPTED), ("Established", ESTABLISHED)] {
        let condition =
            json!({"type": kind, "status": status, "reason": reason, "message": message, "lastTransitionTime": now});
        condition::set(definition, condition);
    }

    if !field::items(definition, &["metadata", "finalizers"]).iter().any(|finalizer| finalizer == FINALIZER) {
        field::push(definition, &["metadata", "finalizers"], FINALIZER);
    }
}
