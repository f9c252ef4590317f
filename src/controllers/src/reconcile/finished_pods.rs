//! Deletes the finished Pods of a cluster beyond a limit, as Kubernetes' Pod garbage collector does: evicted Pods
//! first, and then those that have ended first.

use quilt_proto::Key;
use quilt_values::timestamp::Timestamp;

use crate::cache::Cluster;
use crate::cache::object::{Object, Phase};
use crate::plan::Plan;
use crate::plan::deletion::delete_pod;
use crate::reconcile::job::backoff;
use crate::reconcile::termination::is_kept_by_workload;
use crate::view::{LoadError, ReconcileContext, View};

/// The lowest value that the limit on finished Pods can have.
///
/// The limit is derived from the budget for stored objects of the *tenant*, the account that owns the cluster. Even a
/// tenant with a small budget must keep the logs of Pods that have just ended, and the failed Pods from which a Job
/// computes its back-off.
pub(crate) const KEPT_MIN: usize = 10;
/// The interval at which the limit is checked. The limit also depends on the tenant's budget and on the tenant's other
/// clusters, whose changes do not wake this controller.
const CHECK_EVERY_SECS: u64 = 20;
/// An end time that is further in the future than this comes from a wrong clock, and would let its Pod outlast all Pods
/// that end later.
const CLOCK_SKEW_SECS: u64 = 120;

/// Returns the key under which this work is queued. The key has no namespace, so it cannot be the key of a Pod.
pub(crate) fn key(cluster: &Cluster) -> Option<Key> {
    cluster.key("", "pods", "", "finished")
}

/// Returns the time by which a Pod is ordered for deletion, or `None` if it is to be deleted first.
fn rank_pod(pod: &Object, now: Timestamp) -> Option<Timestamp> {
    let facts = pod.pod()?;
    let reported = backoff::ended_at(pod);
    let ended = if reported > now.plus_secs(CLOCK_SKEW_SECS) { pod.created } else { reported.min(now) };

    // Treat a failed Pod of a Job as if it had ended later by the longest back-off, so that it is kept longer. The Job
    // computes its back-off from its failed Pods, and without them it would use up its retries at once.
    if facts.phase == Phase::Failed && pod.controller().is_some_and(|owner| owner.kind == "Job") {
        return Some(ended.plus_secs(backoff::MAX_SECS));
    }
    (!facts.evicted).then_some(ended)
}

pub(super) fn reconcile(view: &View<'_>, context: &ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(kept_max) = view.settings.finished_pods_max else { return Ok(plan) };

    let count = view.cluster.count_finished_pods();
    if count > 0 {
        plan.requeue(context.now.plus_secs(CHECK_EVERY_SECS));
    }
    if count <= kept_max {
        return Ok(plan);
    }

    // The Pods of a Workload (quiltd's own kind for replicated Pods) are spared, because the Workload would run a
    // deleted Pod again.
    let pods = view.cluster.resource("", "pods", "");
    let mut finished: Vec<_> = pods.filter(|pod| pod.is_finished_pod() && !is_kept_by_workload(view, pod)).collect();
    finished.sort_by_cached_key(|pod| (rank_pod(pod, context.now), pod.revision));
    finished.truncate(finished.len().saturating_sub(kept_max));

    for pod in finished {
        if plan.is_full() {
            break;
        }
        delete_pod(&mut plan, view, pod, context.now)?;
    }
    Ok(plan)
}
