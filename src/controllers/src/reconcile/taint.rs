//! Evicts Pods from nodes with taints of effect `NoExecute`, each after the time for which it tolerates them.
//!
//! The time runs from when the taint was added, or from when the Pod was bound if that was later. Both times are stored
//! in the objects, so a new Raft leader waits no longer than the old one. For the taints of a node that is not ready,
//! time without a leader does not count, because the node may have tried in vain to report then.
//!
//! An *agent* is `quiltd agent`, which runs a node's Pods in place of a kubelet. A *Workload* is quiltd's own kind for
//! replicated Pods.

use quilt_values::condition;
use quilt_values::disruption::Disruption;
use quilt_values::timestamp::Timestamp;
use quilt_values::well_known::{AGENT, TAINT_NOT_READY, TAINT_UNREACHABLE};

use crate::cache::markers::DISRUPTION_TARGET;
use crate::cache::object::{NodeFacts, Object, PodFacts, Ready, Taint};
use crate::plan::deletion::delete_pod;
use crate::plan::{EventType, Plan};
use crate::reconcile::termination::{has_identity, is_kept_by_workload, record_disruption};
use crate::typed;
use crate::view::{LoadError, ReconcileContext, View};

pub(super) const EFFECT: &str = "NoExecute";
/// The reason in the Event about an evicted Pod.
pub(super) const EVICTED: &str = "TaintManagerEviction";

/// Whether the control plane has given up on a node that is not ready. The taints `not-ready` and `unreachable` evict
/// Pods only if the node is `Lost`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    Lost,
    /// The node is ready, or its evictions are held back. It should not have these taints with the effect `NoExecute`,
    /// but still does if admission refuses their removal.
    Kept,
}

/// Whether the taint says that the node is unavailable. The control plane sets it.
pub(super) fn is_of_unavailable_node(taint: &Taint) -> bool {
    [TAINT_NOT_READY, TAINT_UNREACHABLE].contains(&taint.key.as_str())
}

/// Whether Pods may have to leave the node because of a taint.
#[must_use]
pub fn evicts(node: &NodeFacts) -> bool {
    node.taints.iter().any(|taint| taint.effect == EFFECT)
}

/// Whether the Pod may be evicted here. Mirrors of static Pods may not, nor may the Pods of a Workload, whose own
/// controller moves them.
pub(super) fn is_evictable(view: &View<'_>, pod: &Object) -> bool {
    let is_mirror = pod.controller().is_some_and(|owner| owner.kind == "Node");
    !is_mirror && !is_kept_by_workload(view, pod)
}

/// Evicts the Pods of `node` that no longer tolerate its taints, finished ones included.
pub(super) fn evict(
    plan: &mut Plan,
    view: &View<'_>,
    node: &Object,
    standing: Standing,
    context: &ReconcileContext,
) -> Result<(), LoadError> {
    let Some(facts) = node.node().filter(|facts| evicts(facts)) else { return Ok(()) };
    let is_silent_agent = facts.ready == Ready::Unknown && node.labels.contains_key(AGENT);

    for pod in view.cluster.on_node(node.name()).filter(|pod| is_evictable(view, pod)) {
        let Some((due, _)) = pod.pod().and_then(|facts| find_due(view, facts, pod.created, node, standing, context))
        else {
            continue;
        };
        if due > context.now {
            plan.requeue(due);
            continue;
        }
        if plan.is_full() {
            break;
        }

        if !is_silent_agent || !pod.finalizers.is_empty() || has_identity(pod) {
            evict_pod(plan, view, pod, context.now)?;
        } else if pod.deletion.is_none() {
            // An agent that sends no heartbeats cannot report the Pod's end, so the Pod is removed at once. When the
            // agent reconnects, it stops the Pods that are no longer assigned to it.
            let group = plan.begin_group();
            report_pod(plan, pod, "Marking for deletion");
            plan.delete_cached(pod);
            plan.admit_group(group, view, context.now)?;
        }
    }
    Ok(())
}

/// Writes the reason for the eviction into the Pod's condition `DisruptionTarget`, and deletes the Pod once that
/// condition is stored. Watchers then learn the reason even for a Pod that vanishes at once.
fn evict_pod(plan: &mut Plan, view: &View<'_>, pod: &Object, now: Timestamp) -> Result<(), LoadError> {
    let Some(mut loaded) = view.load_if_current(pod)? else { return Ok(()) };
    let reason = condition::get(&loaded.value, DISRUPTION_TARGET).map_or("", |known| typed::Condition(known).reason());

    // `TerminationByKubelet` is not replaced, because the node would write it again.
    if ![Disruption::Taint.reason(), "TerminationByKubelet"].contains(&reason) {
        report_pod(plan, pod, "Marking for deletion");
        record_disruption(&mut loaded.value, Disruption::Taint, now);

        let writes = plan.writes.len();
        let group = plan.begin_group();
        plan.update(loaded);
        if plan.admit_group(group, view, now)?.is_some() || plan.writes.len() > writes {
            return Ok(());
        }
    }
    delete_pod(plan, view, pod, now).map(drop)
}

/// Records that evictions are cancelled because the taints in `lifted` were removed from the node: one Event for each
/// Pod whose toleration period was running.
pub(super) fn report_cancellations(plan: &mut Plan, view: &View<'_>, node: &Object, lifted: &[Taint]) {
    if lifted.is_empty() {
        return;
    }

    for pod in view.cluster.on_node(node.name()).filter(|pod| pod.deletion.is_none() && is_evictable(view, pod)) {
        if lifted.iter().any(|taint| counts_down(view, pod, taint)) {
            report_pod(plan, pod, "Cancelling deletion of");
        }
    }
}

fn report_pod(plan: &mut Plan, pod: &Object, action: &str) {
    let message = format!("{action} Pod {}/{}", pod.namespace(), pod.name());
    plan.record_event(pod.reference(), EventType::Normal, EVICTED, message);
}

/// Whether the node has a `NoExecute` taint without `timeAdded` that one of its Pods tolerates only for some time.
pub(super) fn has_countdown(view: &View<'_>, node: &Object) -> bool {
    let taints = node.node().into_iter().flat_map(|facts| &facts.taints);
    let mut undated = taints.filter(|taint| taint.effect == EFFECT && taint.since.is_none());
    undated.any(|taint| view.cluster.on_node(node.name()).any(|pod| counts_down(view, pod, taint)))
}

/// Whether the Pod tolerates the taint, but only for some time.
fn counts_down(view: &View<'_>, pod: &Object, taint: &Taint) -> bool {
    pod.pod().and_then(|facts| find_tolerated_secs(view, facts, taint)).is_some_and(|seconds| seconds > 0)
}

/// Returns for how long the Pod tolerates the taint, or `None` if for ever.
fn find_tolerated_secs(view: &View<'_>, pod: &PodFacts, taint: &Taint) -> Option<u64> {
    match pod.tolerations.iter().find(|one| one.tolerates(&taint.key, &taint.value, &taint.effect)) {
        Some(toleration) => toleration.seconds(),
        // The Pod was created by a release of quiltd that added no default tolerations, so use the default time.
        None if is_of_unavailable_node(taint) => Some(view.settings.pod_toleration_secs),
        None => Some(0),
    }
}

/// Returns when the Pod has to leave the node, and because of which taint. Returns `None` if it may stay. If no
/// scheduler has bound the Pod, `created` stands in for the time of binding.
fn find_due<'a>(
    view: &View<'_>,
    pod: &PodFacts,
    created: Timestamp,
    node: &'a Object,
    standing: Standing,
    context: &ReconcileContext,
) -> Option<(Timestamp, &'a Taint)> {
    let taints = node.node()?.taints.iter().filter(|taint| taint.effect == EFFECT);
    let due = taints.filter_map(|taint| {
        let seconds = find_tolerated_secs(view, pod, taint)?;
        let is_unavailable = is_of_unavailable_node(taint);
        if seconds == 0 && !is_unavailable {
            return Some((Timestamp::default(), taint));
        }

        let added = taint.since.or_else(|| view.brake.sightings.find_taint(node, &taint.key));
        let since = added.unwrap_or(context.now).max(pod.bound.unwrap_or(created));
        if !is_unavailable {
            return Some((since.plus_secs(seconds), taint));
        }
        (standing == Standing::Lost).then(|| (view.brake.due(view, node, since, seconds, context), taint))
    });
    due.min_by_key(|(due, _)| *due)
}

/// Returns why a Workload has to move a Pod off the node, if a taint that a client has set demands it now.
pub(super) fn reason_to_leave(
    plan: &mut Plan,
    view: &View<'_>,
    pod: &PodFacts,
    node: &Object,
    context: &ReconcileContext,
) -> Option<String> {
    let (due, taint) = find_due(view, pod, Timestamp::default(), node, Standing::Kept, context)?;
    if due > context.now {
        plan.requeue(due);
        return None;
    }
    Some(format!("node {} has taint {}", pod.node, taint.key))
}

/// Whether a client has declared by the taint `out-of-service` that nothing runs on the unready node any more.
pub(super) fn is_out_of_service(node: &Object) -> bool {
    node.node().is_some_and(|facts| facts.out_of_service && facts.ready != Ready::Yes)
}
