//! Removes Pods whose end no node will report: their node was removed, or its agent is unreachable or leaves the
//! removal of deleted Pods to the control plane. A node is *silent* if it sends no heartbeats. The Pods of a silent
//! kubelet stay until it is back, as in Kubernetes.
//!
//! A Pod of a StatefulSet is not removed from a node that exists but is silent: it may still run there, and its
//! successor would have the same name and claims. The exception is a node with the taint
//! `node.kubernetes.io/out-of-service`, which declares that nothing runs there.
//!
//! An *agent* is `quiltd agent`, which runs a node's Pods in place of a kubelet. A *Workload* is quiltd's own kind for
//! replicated Pods.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

use quilt_objects::kinds::split_api_version;
use quilt_proto::Key;
use quilt_values::disruption::Disruption;
use quilt_values::timestamp::Timestamp;
use quilt_values::well_known::{AGENT, POD_AGENT};
use quilt_values::{condition, field};
use serde_json::Value;

use super::{job, taint};
use crate::cache::markers::DISRUPTION_TARGET;
use crate::cache::object::{Object, Phase, Ready};
use crate::cache::tally::NodeAbsence;
use crate::plan::deletion::{mark_deleted, rely_on_absent_node, remove_finalizer};
use crate::plan::{EventType, Plan};
use crate::typed;
use crate::view::{LoadError, ReconcileContext, Urgency, View};

/// The time for which a Pod waits for its missing Node, as in Kubernetes. A kubelet may register late, or again.
const QUARANTINE_MS: u64 = 40_000;

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(pod) = view.cluster.get(key) else { return Ok(plan) };
    let Some(facts) = pod.pod() else { return Ok(plan) };

    if job::is_abandoned(view.cluster, pod) {
        if let Some(loaded) = view.load_if_current(pod)? {
            remove_finalizer(&mut plan, view.cluster, loaded, job::FINALIZER);
        }
        return Ok(plan);
    }

    if facts.node.is_empty() {
        if pod.deletion.is_some() {
            collect_pod(&mut plan, view, pod, None, context.now)?;
        }
        return Ok(plan);
    }

    let Some(node) = view.cluster.node(&facts.node) else {
        collect_orphan(&mut plan, view, pod, &facts.node, context)?;
        return Ok(plan);
    };

    let Some(deletion) = pod.deletion else { return Ok(plan) };
    if taint::is_out_of_service(node) {
        collect_pod(&mut plan, view, pod, None, context.now)?;
        return Ok(plan);
    }

    if !node.labels.contains_key(AGENT) {
        return Ok(plan);
    }
    if facts.phase >= Phase::Succeeded {
        end_pod(&mut plan, view, pod, None, context.now)?;
        return Ok(plan);
    }

    let is_silent = node.node().is_some_and(|node| node.ready == Ready::Unknown);
    if has_identity(pod) {
        if is_silent {
            return Ok(plan);
        }
    } else if let Some(since) = unavailable_since(view, node) {
        // The node cannot report the Pod's end, so remove the Pod once the node has been unavailable for long enough
        // and the Pod's grace period is over.
        let due = since.plus_secs(view.settings.placement_grace_secs).max(deletion);
        if due <= context.now || view.urgency == Urgency::Now {
            end_pod(&mut plan, view, pod, None, context.now)?;
            return Ok(plan);
        }
        plan.requeue(due);
    }

    if node.annotation(POD_AGENT) != Some("true") {
        if deletion <= context.now {
            end_pod(&mut plan, view, pod, None, context.now)?;
        } else {
            plan.requeue(deletion);
        }
    }
    Ok(plan)
}

/// Removes a Pod whose Node does not exist, once the Node is unlikely to register.
fn collect_orphan(
    plan: &mut Plan,
    view: &View<'_>,
    pod: &Object,
    node: &str,
    context: &ReconcileContext,
) -> Result<(), LoadError> {
    // Leave the Pod to its Workload's controller, which replaces it and records the reason.
    if pod.deletion.is_none() && is_kept_by_workload(view, pod) {
        return Ok(());
    }

    match view.cluster.tallies.note_orphan(&pod.key, context.cluster_ms) {
        NodeAbsence::Since(since_ms) if !is_kept_by_workload(view, pod) => {
            let left_ms = QUARANTINE_MS.saturating_sub(view.heartbeats.served_ms(since_ms, context.cluster_ms));
            if left_ms > 0 {
                plan.requeue(context.after_ms(left_ms));
                return Ok(());
            }
            collect_pod(plan, view, pod, Some(Disruption::NodeGone), context.now)?;
        }
        NodeAbsence::Since(_) | NodeAbsence::Final => {
            let group = plan.begin_group();
            if end_pod(plan, view, pod, Some(Disruption::NodeGone), context.now)? {
                plan.record_event(pod.reference(), EventType::Warning, "NodeGone", format!("Node {node} is gone"));
            }
            // If admission refuses the deletion, the Pod is still marked as failed, so that its owner replaces it.
            if plan.admit_group(group, view, context.now)?.is_some() {
                collect_pod(plan, view, pod, Some(Disruption::NodeGone), context.now)?;
            }
        }
    }

    rely_on_absent_node(plan, view.cluster, node);
    Ok(())
}

/// Marks a Pod as failed, and in the next plan deletes it without a grace period, as Kubernetes' Pod garbage collector
/// does.
fn collect_pod(
    plan: &mut Plan,
    view: &View<'_>,
    pod: &Object,
    disruption: Option<Disruption<'_>>,
    now: Timestamp,
) -> Result<(), LoadError> {
    let Some(mut loaded) = view.load_if_current(pod)? else { return Ok(()) };

    if pod.pod().is_some_and(|facts| facts.phase < Phase::Succeeded) {
        mark_failed(&mut loaded.value, disruption, now);
        plan.update(loaded);
    } else if pod.finalizers.is_empty() {
        plan.delete_cached(pod);
    } else if !is_forced(&loaded.value) {
        let before = loaded.value.clone();
        mark_deleted(&mut loaded.value, now, 0);
        if pod.deletion.is_some() {
            field::keep(&mut loaded.value, &before, &["metadata", "generation"]);
        }
        plan.update(loaded);
    }
    Ok(())
}

/// Whether the Pod was deleted without a grace period.
fn is_forced(pod: &Value) -> bool {
    typed::Metadata(pod).deletion_grace_period_seconds() == Some(0)
}

fn mark_failed(pod: &mut Value, disruption: Option<Disruption<'_>>, now: Timestamp) {
    let generation = typed::Metadata(pod).generation_json().cloned();
    field::set(pod, &["status", "phase"], "Failed");
    field::set_or_remove(pod, &["status", "observedGeneration"], generation);
    if let Some(disruption) = disruption {
        record_disruption(pod, disruption, now);
    }
}

/// Sets the condition `DisruptionTarget`, with the generation of the Pod.
pub(super) fn record_disruption(pod: &mut Value, disruption: Disruption<'_>, now: Timestamp) {
    let generation = typed::Metadata(pod).generation_json().cloned();
    disruption.record(pod, &now.rfc3339());
    if let Some(target) = condition::get_mut(pod, DISRUPTION_TARGET) {
        field::set_or_remove(target, &["observedGeneration"], generation);
    }
}

/// Returns since when a node has been not ready, whether or not it has the `NoExecute` taint that evicts its Pods.
fn unavailable_since(view: &View<'_>, node: &Object) -> Option<Timestamp> {
    if !view.is_unavailable(node.name()) {
        return None;
    }

    let facts = node.node()?;
    let taints = facts.taints.iter().filter(|taint| taint::is_of_unavailable_node(taint));
    taints.map(|taint| taint.since.unwrap_or_default()).min()
}

/// Whether the Pod must have stopped before its name is used again, because its owner chooses the name and may give it
/// to a successor.
///
/// StatefulSets do that, and so do custom resources, such as those of databases.
#[must_use]
pub fn has_identity(pod: &Object) -> bool {
    pod.controller().is_some_and(|owner| match split_api_version(&owner.api_version).0 {
        "apps" => owner.kind == "StatefulSet",
        "" | "batch" | "quilt.sh" => false,
        _ => true,
    })
}

/// Removes a Pod whose end no agent reports. A Pod with finalizers, such as that of its Job, is marked as failed and
/// deleted instead, and disappears when its last finalizer is removed. Returns whether the plan changes anything.
fn end_pod(
    plan: &mut Plan,
    view: &View<'_>,
    pod: &Object,
    disruption: Option<Disruption<'_>>,
    now: Timestamp,
) -> Result<bool, LoadError> {
    if pod.finalizers.is_empty() {
        plan.delete_cached(pod);
        return Ok(true);
    }

    let has_ended = pod.pod().is_some_and(|facts| facts.phase >= Phase::Succeeded);
    if has_ended && pod.deletion.is_some() {
        return Ok(false);
    }

    let Some(mut loaded) = view.load_if_current(pod)? else { return Ok(false) };
    if !has_ended {
        mark_failed(&mut loaded.value, disruption, now);
    }
    mark_deleted(&mut loaded.value, now, 0);
    plan.update(loaded);
    Ok(true)
}

/// Whether the Pod is owned by a Workload that exists and is not being deleted.
#[must_use]
pub fn is_kept_by_workload(view: &View<'_>, pod: &Object) -> bool {
    let Some(owner) = pod.controller().filter(|owner| owner.kind == "Workload") else { return false };
    let key = view.cluster.key("quilt.sh", "workloads", pod.namespace(), &owner.name);
    key.and_then(|key| view.cluster.get(&key))
        .is_some_and(|workload| workload.uid == owner.uid && workload.deletion.is_none())
}
