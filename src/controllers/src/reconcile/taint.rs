//! Evicts Pods from nodes with taints of effect `NoExecute`, each after the time for which it tolerates them.
//!
//! The time runs from when the taint was added, or from when the Pod was bound if that was later. Both are in the objects,
//! so a new leader waits no longer than the old one. For the taints of a node that is not ready, time without a leader
//! does not count: the node may have tried to report then.

use quilt_values::disruption::Disruption;
use quilt_values::timestamp::Timestamp;
use quilt_values::well_known::{AGENT, TAINT_NOT_READY, TAINT_UNREACHABLE};

use crate::deletion::disrupt_pod;
use crate::object::{NodeFacts, Object, PodFacts, Ready, Taint};
use crate::plan::{EventType, Plan};
use crate::reconcile::termination::{has_identity, is_kept_by_workload};
use crate::view::{LoadError, ReconcileContext, View};

pub(super) const EFFECT: &str = "NoExecute";
/// The reason in the Event about an evicted Pod.
pub(super) const EVICTED: &str = "TaintManagerEviction";

/// Whether the taint says that the node is unavailable. The control plane sets it.
pub(super) fn is_of_unavailable_node(taint: &Taint) -> bool {
    [TAINT_NOT_READY, TAINT_UNREACHABLE].contains(&taint.key.as_str())
}

/// Whether Pods may have to leave the node because of a taint.
#[must_use]
pub fn evicts(node: &NodeFacts) -> bool {
    node.taints.iter().any(|taint| taint.effect == EFFECT)
}

/// Whether the control plane may evict the Pod: it has not ended, is not being deleted, has its origin in the API, and is
/// not moved by its Workload's controller.
pub(super) fn is_evictable(view: &View<'_>, pod: &Object) -> bool {
    let is_mirror = pod.controller().is_some_and(|owner| owner.kind == "Node");
    pod.is_active_pod() && !is_mirror && !is_kept_by_workload(view, pod)
}

/// Evicts the Pods of `node` that no longer tolerate its taints.
pub(super) fn evict(
    plan: &mut Plan,
    view: &View<'_>,
    node: &Object,
    context: &ReconcileContext,
) -> Result<(), LoadError> {
    let Some(facts) = node.node().filter(|facts| evicts(facts)) else { return Ok(()) };
    let is_silent_agent = facts.ready == Ready::Unknown && node.labels.contains_key(AGENT);
    for pod in view.cluster.on_node(node.name()).filter(|pod| is_evictable(view, pod)) {
        let Some((due, _)) = pod.pod().and_then(|pod| due(view, pod, node, context)) else { continue };
        if due > context.now {
            plan.requeue(due);
            continue;
        }
        if plan.is_full() {
            break;
        }
        let message = format!("Marking for deletion Pod {}/{}", pod.namespace(), pod.name());
        plan.record_event(pod.reference(), EventType::Normal, EVICTED, message);
        if is_silent_agent && pod.finalizers.is_empty() && !has_identity(pod) {
            // The agent cannot report its end, and stops Pods that are no longer assigned when it reconnects.
            plan.delete_cached(pod);
        } else {
            disrupt_pod(plan, view, pod, Disruption::Taint, context.now)?;
        }
    }
    Ok(())
}

/// When the Pod has to leave the node, and because of which taint. `None` if it may stay.
fn due<'a>(
    view: &View<'_>,
    pod: &PodFacts,
    node: &'a Object,
    context: &ReconcileContext,
) -> Option<(Timestamp, &'a Taint)> {
    let taints = node.node()?.taints.iter().filter(|taint| taint.effect == EFFECT);
    let due = taints.filter_map(|taint| {
        let is_unavailable = is_of_unavailable_node(taint);
        let tolerates = pod.tolerations.iter().find(|one| one.tolerates(&taint.key, &taint.value, &taint.effect));
        let seconds = match tolerates {
            Some(toleration) => toleration.seconds()?,
            // It is older than the default tolerations.
            None if is_unavailable => view.settings.pod_toleration_secs,
            None => 0,
        };
        let since = taint.since.max(pod.bound).unwrap_or_default();
        if is_unavailable {
            return Some((view.brake.due(view, node, since, seconds, context), taint));
        }
        Some((if seconds == 0 { Timestamp::default() } else { since.plus_secs(seconds) }, taint))
    });
    due.min_by_key(|(due, _)| *due)
}

/// Why a Workload has to move a Pod off the node, if a taint that someone has set demands it now.
pub(super) fn reason_to_leave(
    plan: &mut Plan,
    view: &View<'_>,
    pod: &PodFacts,
    node: &Object,
    context: &ReconcileContext,
) -> Option<String> {
    let (due, taint) = due(view, pod, node, context).filter(|(_, taint)| !is_of_unavailable_node(taint))?;
    if due > context.now {
        plan.requeue(due);
        return None;
    }
    Some(format!("node {} has taint {}", pod.node, taint.key))
}

/// Whether nothing runs on the node any more, as someone who has set the taint `out-of-service` says.
pub(super) fn is_out_of_service(node: &Object) -> bool {
    node.node().is_some_and(|facts| facts.out_of_service && facts.ready != Ready::Yes)
}
