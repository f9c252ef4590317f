//! Creates Pods from templates, for every controller.

use quilt_objects::hooks::{default_service_account, default_tolerations, initial_pod_status, join_service_account};
use quilt_objects::names;
use quilt_objects::place;
use quilt_objects::stored::StoredObject;
use quilt_objects::system_objects::SERVICE_ACCOUNT;
use quilt_objects::timestamp::Timestamp;
use serde_json::{Value, json};

use crate::object::{Object, Phase};
use crate::plan::Plan;
use crate::view::{LoadError, ReconcileContext, Settings, View};

/// The owner reference that makes `owner` the managing controller of an object.
#[must_use]
pub fn controller_reference(api_version: &str, kind: &str, owner: &Value) -> Value {
    json!({
        "apiVersion": api_version, "kind": kind,
        "name": place::text_or_empty(owner, &["metadata", "name"]), "uid": place::text_or_empty(owner, &["metadata", "uid"]),
        "controller": true, "blockOwnerDeletion": true,
    })
}

#[must_use]
pub fn from_template(
    template: &Value,
    namespace: &str,
    name: &str,
    owner: &Value,
    settings: Settings,
    context: &mut ReconcileContext,
) -> Value {
    let mut metadata = context.new_metadata(namespace, name);
    place::set(&mut metadata, &["ownerReferences"], json!([owner]));
    for kept in ["labels", "annotations", "finalizers"] {
        if let Some(value) = place::get(template, &["metadata", kept]) {
            place::set(&mut metadata, &[kept], value.clone());
        }
    }
    let mut spec = template.get("spec").cloned().unwrap_or_else(|| json!({}));
    default_tolerations(&mut spec, settings.pod_toleration_secs);
    default_service_account(&mut spec);
    let mut pod = json!({ "metadata": metadata, "spec": spec });
    let status = initial_pod_status(&pod);
    place::set(&mut pod, &["status"], status);
    pod
}

/// The service account of the Pods that `template` describes, if it exists already.
///
/// # Errors
/// It cannot be read, or is corrupt.
pub fn service_account(view: &View<'_>, template: &Value, namespace: &str) -> Result<Option<StoredObject>, LoadError> {
    let named = place::text_or_empty(template, &["spec", "serviceAccountName"]);
    let name = if named.is_empty() { SERVICE_ACCOUNT } else { named };
    let key = view.cluster.key("", "serviceaccounts", namespace, name);
    key.map_or(Ok(None), |key| view.load(&key))
}

/// Gives a new Pod what it gets from its service account, as the API does when it admits one.
pub fn join_account(view: &View<'_>, pod: &mut Value, account: Option<&StoredObject>, context: &mut ReconcileContext) {
    if view.settings.service_account_tokens
        && let Some(spec) = place::get_mut(pod, &["spec"])
    {
        join_service_account(spec, account.map(|account| &account.value), &context.entropy.suffix());
    }
}

/// Whether a Pod serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Readiness {
    pub is_ready: bool,
    /// It has been ready for `minReadySeconds`.
    pub is_available: bool,
}

/// The readiness of a Pod. The plan looks again when a ready one becomes available.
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

/// A short stable hash of a part of an object: FNV-1a over its canonical JSON, in the letters of generated names.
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
