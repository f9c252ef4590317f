//! The operations on Pods that several controllers share: creating them from templates, deleting them, and deciding
//! whether they are ready. A *plan* is the writes and Events that one reconcile returns.

use quilt_objects::rules::hooks::{default_service_account, initial_pod_status};
use quilt_values::timestamp::Timestamp;
use quilt_values::{field, names};
use serde_json::{Value, json};

use crate::cache::object::{Object, Phase};
use crate::plan::admission::Refusal;
use crate::plan::deletion::delete_pod;
use crate::plan::{EventType, ObjectReference, Plan};
use crate::typed;
use crate::view::{LoadError, ReconcileContext, View};

/// Returns the owner reference that makes `owner` the managing controller of an object.
#[must_use]
pub fn controller_reference(api_version: &str, kind: &str, owner: &Value) -> Value {
    json!({
        "apiVersion": api_version, "kind": kind,
        "name": typed::Metadata(owner).name(), "uid": typed::Metadata(owner).uid(),
        "controller": true, "blockOwnerDeletion": true,
    })
}

/// Builds a new Pod from a template. Admission later adds the defaults of the Pod's cluster.
#[must_use]
pub fn from_template(
    template: &Value,
    namespace: &str,
    name: &str,
    owner: &Value,
    context: &mut ReconcileContext,
) -> Value {
    let mut metadata = context.new_metadata(namespace, name);
    field::set(&mut metadata, &["generation"], 1);
    field::set(&mut metadata, &["ownerReferences"], json!([owner]));
    for kept in ["labels", "annotations", "finalizers"] {
        if let Some(value) = field::get(template, &["metadata", kept]) {
            field::set(&mut metadata, &[kept], value.clone());
        }
    }

    let mut spec = template.get("spec").cloned().unwrap_or_else(|| json!({}));
    default_service_account(&mut spec);

    let mut pod = Value::from_iter([("metadata", metadata), ("spec", spec)]);
    let status = initial_pod_status(&pod);
    field::set(&mut pod, &["status"], status);
    pod
}

/// Sets `generateName` as the controllers of Kubernetes do. Webhooks derive the name of a Pod's workload from it.
pub(crate) fn set_name_prefix(pod: &mut Value) {
    let Some(owner) = typed::Metadata(pod).owner_references().first() else { return };
    if !matches!(typed::OwnerReference(owner).api_version(), "v1" | "apps/v1" | "batch/v1") {
        return;
    }

    let owner = typed::OwnerReference(owner).name();
    // The prefix of an indexed Job's Pod includes the index, which follows the owner's name in the Pod's name. If a
    // long owner's name was truncated there, the prefix is only the owner's name.
    let start = typed::Metadata(pod).name().rsplit_once('-').map(|(start, _)| start);
    let prefix = format!("{}-", start.filter(|start| start.starts_with(owner)).unwrap_or(owner));
    field::set(pod, &["metadata", "generateName"], prefix);
}

/// Deletes a Pod, and reports the result in an Event of its owner. Returns whether the plan deletes it.
pub(crate) fn delete_owned_pod(
    plan: &mut Plan,
    view: &View<'_>,
    owner: &ObjectReference,
    pod: &Object,
    now: Timestamp,
) -> Result<bool, LoadError> {
    let writes_before = plan.writes.len();
    let refusal = delete_pod(plan, view, pod, now)?;

    // Check whether a write was added, because `delete_pod` skips a Pod that has changed since it was cached. That
    // change causes another reconcile.
    let is_deleted = plan.writes.len() > writes_before;
    if is_deleted || refusal.is_some() {
        report_deletion(plan, owner, pod, refusal.as_ref());
    }
    Ok(is_deleted)
}

/// Records the owner's Event about the deletion of a Pod, or about its refusal.
pub(crate) fn report_deletion(plan: &mut Plan, owner: &ObjectReference, pod: &Object, refusal: Option<&Refusal>) {
    let (kind, reason, message) = match refusal {
        Some(refusal) => (EventType::Warning, "FailedDelete", format!("Error deleting: {}", refusal.message)),
        None => (EventType::Normal, "SuccessfulDelete", format!("Deleted pod: {}", pod.name())),
    };
    plan.record_event(owner.clone(), kind, reason, message);
}

/// Whether a Pod is ready, and whether it is available.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Readiness {
    pub is_ready: bool,
    /// The Pod has been ready for `minReadySeconds`.
    pub is_available: bool,
}

/// Returns the readiness of a Pod. If it is ready but not available yet, the plan asks for another reconcile at the
/// time when the Pod becomes available.
#[must_use]
pub fn readiness(plan: &mut Plan, view: &View<'_>, pod: &Object, min_ready_secs: u64, now: Timestamp) -> Readiness {
    let facts = pod.pod().filter(|facts| facts.phase == Phase::Running && view.is_ready(pod));
    let Some(since) = facts.map(|facts| facts.ready_since.unwrap_or_default()) else { return Readiness::default() };

    let available_from = since.plus_secs(min_ready_secs);
    let is_available = min_ready_secs == 0 || available_from <= now;
    if !is_available {
        plan.requeue(available_from);
    }

    Readiness { is_ready: true, is_available }
}

/// Returns a short stable hash of a part of an object: FNV-1a over its canonical JSON, in the letters of generated
/// names.
#[must_use]
pub fn hash_of(part: &Value, salt: Option<i64>) -> String {
    // serde_json writes maps in key order, so equal values give equal text.
    let text = part.to_string();
    let salt = salt.map(i64::to_le_bytes).unwrap_or_default();
    let hash = text
        .bytes()
        .chain(salt)
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3));

    names::encode_hash(hash)
}
