//! Creates the PersistentVolumeClaims of a Pod's `ephemeral` volumes. The Pod owns them, so they are deleted with it.

use quilt_proto::Key;
use quilt_values::field;
use quilt_values::volumes::ephemeral_claim_name;
use serde_json::json;

use crate::plan::admission::Report;
use crate::plan::pods::controller_reference;
use crate::plan::{EventType, Plan};
use crate::typed::{self, kind};
use crate::view::{LoadError, ReconcileContext, View};

/// The time until the next check, if a claim of another owner has the name that the Pod needs.
const RETRY_SECS: u64 = 5;

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let object = view.cluster.get(key).filter(|pod| pod.is_active_pod());
    let Some(object) = object else { return Ok(plan) };
    let Some(pod) = view.load_current_as::<kind::Pod>(object)? else { return Ok(plan) };

    let namespace = pod.namespace();
    let reference = object.reference();
    for volume in pod.fields().volumes() {
        let Some(template) = typed::Volume(volume).ephemeral_volume_claim_template() else { continue };
        let volume = typed::Volume(volume).name();
        let name = ephemeral_claim_name(pod.name(), volume);
        let Some(claim_key) = view.cluster.key("", "persistentvolumeclaims", namespace, &name) else { continue };
        let refused = format!("ephemeral volume {volume}: ");

        if let Some(claim) = view.cluster.get(&claim_key) {
            if claim.controller().is_none_or(|owner| owner.uid != object.uid) {
                let owner = format!("{namespace}/{}", pod.name());
                let message =
                    format!("{refused}PVC {namespace}/{name} was not created for pod {owner} (pod is not owner)");
                plan.record_event(reference.clone(), EventType::Warning, "FailedBinding", message);
                plan.requeue(context.now.plus_secs(RETRY_SECS));
            }
            continue;
        }

        let mut claim = json!({"metadata": context.new_metadata(namespace, &name), "status": {"phase": "Pending"}});
        for path in [&["metadata", "labels"][..], &["metadata", "annotations"], &["spec"]] {
            field::keep(&mut claim, template, path);
        }
        field::push(&mut claim, &["metadata", "ownerReferences"], controller_reference("v1", "Pod", &pod.value));

        let report = Report { owner: &reference, created: String::new(), refused: &refused };
        plan.admit(view, claim_key, claim, context.now, report)?;
    }

    // Unlike the controllers of workloads, this one reports only its failures, and has one reason for all of them.
    plan.events.retain(|event| event.kind == EventType::Warning);
    for event in &mut plan.events {
        event.reason = "FailedBinding";
    }
    Ok(plan)
}
