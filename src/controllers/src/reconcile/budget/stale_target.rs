//! Sets the condition `DisruptionTarget` of a Pod to false if the deletion that it announces has not followed in time.
//! A Job would otherwise mistake a later failure of that Pod for a disruption.

use quilt_values::condition;
use quilt_values::timestamp::Timestamp;
use serde_json::json;

use super::EVICTION_TIMEOUT_SECS;
use crate::cache::markers::DISRUPTION_TARGET;
use crate::cache::object::Object;
use crate::plan::Plan;
use crate::typed;
use crate::view::{LoadError, View};

pub(super) fn reconcile(view: &View<'_>, pod: &Object, now: Timestamp) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(mut loaded) = view.load_if_current(pod)? else { return Ok(plan) };
    if !pod.is_active_pod() {
        return Ok(plan);
    }

    let Some(target) = condition::get(&loaded.value, DISRUPTION_TARGET).map(typed::Condition) else { return Ok(plan) };
    // Leave a condition that a kubelet has set, because a kubelet ends its Pods without deleting them.
    if target.status() != Some("True") || target.reason() == "TerminationByKubelet" {
        return Ok(plan);
    }

    let since = target.last_transition_time().and_then(Timestamp::parse).unwrap_or_default();
    let stale_from = since.plus_secs(EVICTION_TIMEOUT_SECS);
    if now < stale_from {
        plan.requeue(stale_from);
        return Ok(plan);
    }

    let mut withdrawn = json!({"type": DISRUPTION_TARGET, "status": "False", "lastTransitionTime": now});
    if let Some(generation) = typed::Metadata(&loaded.value).generation() {
        withdrawn["observedGeneration"] = generation.into();
    }

    condition::set(&mut loaded.value, withdrawn);
    plan.update(loaded);
    Ok(plan)
}
