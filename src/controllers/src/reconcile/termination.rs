//! Removes Pods whose end no node will report: their node was removed, or its agent is unreachable or leaves the
//! removal of deleted Pods to the control plane. Those of a kubelet stay until it is back, as in Kubernetes.
//!
//! A Pod of a StatefulSet is not removed from a node that exists but is silent: it may still run there, and its
//! successor would have the same name and claims. The taint `node.kubernetes.io/out-of-service` says that it does not.

use quilt_objects::kinds::split_api_version;
use quilt_proto::Key;
use quilt_values::disruption::Disruption;
use quilt_values::field;
use quilt_values::timestamp::Timestamp;
use quilt_values::well_known::{AGENT, POD_AGENT};

use super::{job, taint};
use crate::deletion::{mark_deleted, rely_on_absent_node, remove_finalizer};
use crate::object::{Object, Phase, Ready};
use crate::plan::{EventType, Plan};
use crate::view::{LoadError, ReconcileContext, Urgency, View};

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
            end(&mut plan, view, pod, None, context.now)?;
        }
        return Ok(plan);
    }
    let Some(node) = view.cluster.node(&facts.node) else {
        // The Workload's controller moves the slot and records the reason.
        if (pod.deletion.is_some() || !is_kept_by_workload(view, pod))
            && end(&mut plan, view, pod, Some(Disruption::NodeGone), context.now)?
        {
            rely_on_absent_node(&mut plan, view.cluster, &facts.node);
            let message = format!("Node {} is gone", facts.node);
            plan.record_event(pod.reference(), EventType::Warning, "NodeGone", message);
        }
        return Ok(plan);
    };
    let Some(deletion) = pod.deletion else { return Ok(plan) };
    let is_agent = node.labels.contains_key(AGENT);
    let has_ended = facts.phase >= Phase::Succeeded && is_agent;
    if has_ended || taint::is_out_of_service(node) {
        end(&mut plan, view, pod, None, context.now)?;
        return Ok(plan);
    }
    if !is_agent {
        return Ok(plan);
    }
    let is_silent = node.node().is_some_and(|node| node.ready == Ready::Unknown);
    if has_identity(pod) {
        if is_silent {
            return Ok(plan);
        }
    } else if let Some(since) = unavailable_since(view, node) {
        // The node cannot report the Pod's end.
        let due = since.plus_secs(view.settings.placement_grace_secs).max(deletion);
        if due <= context.now || view.urgency == Urgency::Now {
            end(&mut plan, view, pod, None, context.now)?;
            return Ok(plan);
        }
        plan.requeue(due);
    }
    if node.annotation(POD_AGENT) != Some("true") {
        if deletion <= context.now {
            end(&mut plan, view, pod, None, context.now)?;
        } else {
            plan.requeue(deletion);
        }
    }
    Ok(plan)
}

/// Since when a node is not ready, whether or not its Pods are evicted.
fn unavailable_since(view: &View<'_>, node: &Object) -> Option<Timestamp> {
    let facts = node.node().filter(|_| view.is_unavailable(node.name()))?;
    let taints = facts.taints.iter().filter(|taint| taint::is_of_unavailable_node(taint));
    taints.map(|taint| taint.since.unwrap_or_default()).min()
}

/// Whether no two Pods of its name may run: its owner chooses the name, and may give it to a successor. StatefulSets do
/// that, and so do custom resources, such as those of databases.
#[must_use]
pub fn has_identity(pod: &Object) -> bool {
    pod.controller().is_some_and(|owner| match split_api_version(&owner.api_version).0 {
        "apps" => owner.kind == "StatefulSet",
        "" | "batch" | "quilt.sh" => false,
        _ => true,
    })
}

/// Removes a Pod whose end nobody reports. One with finalizers, such as that of its Job, is marked as failed instead, and
/// removed with the last of them. Returns whether the plan changes anything.
fn end(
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
        field::set(&mut loaded.value, &["status", "phase"], "Failed");
        if let Some(disruption) = disruption {
            disruption.record(&mut loaded.value, &now.rfc3339());
        }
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
