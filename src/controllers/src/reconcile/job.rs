//! Jobs: run Pods until enough have succeeded or too many have failed.
//!
//! A Pod of a Job has a finalizer until it is counted. The transaction that removes the finalizer also adds the Pod to
//! the counters in the Job's status, so every Pod is counted once, and none is deleted before it is counted.

pub(super) mod backoff;
mod counts;
mod create;
mod ended;
mod finish;
mod indexes;
mod ledger;
mod policy;
mod spec;
mod sync;

use quilt_proto::Key;
use serde_json::Value;

use super::ownership::Claimant;
use crate::cache::Cluster;
pub use crate::cache::markers::{JOB_FINALIZER as FINALIZER, is_tracked};
use crate::cache::object::{Object, label_selector};
use crate::plan::{Plan, pods};
use crate::typed::{self, kind};
use crate::view::{LoadError, ReconcileContext, View};

/// The value of `spec.managedBy` in Jobs that this controller runs, if the field is set.
const CONTROLLER: &str = "kubernetes.io/job-controller";
/// The label and the annotation with the index of an indexed Job's Pod.
const INDEX: &str = "batch.kubernetes.io/job-completion-index";

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(object) = view.cluster.get(key) else { return Ok(plan) };
    let Some(job) = view.load_current_as::<kind::Job>(object)? else { return Ok(plan) };

    // The time to live applies also to a Job that another controller has run.
    if is_finished(&job.value) {
        view.cluster.failures.forget_owner(&object.uid);
        finish::clean_up(&mut plan, view, object, job, context.now)?;
        return Ok(plan);
    }

    if is_managed_elsewhere(job.fields()) {
        return Ok(plan);
    }
    let Some(selector) = label_selector(job.fields().selector()) else { return Ok(plan) };

    let reference = pods::controller_reference("batch/v1", "Job", &job.value);
    let claimant = Claimant { object, reference: &reference, selector: &selector, finalizer: Some(FINALIZER) };
    let Some(pods) = claimant.claim_pods(&mut plan, view, |_| true)? else { return Ok(plan) };
    sync::JobSync::new(view, object, job, pods).run(context)
}

fn is_managed_elsewhere(job: typed::Job<'_>) -> bool {
    job.managed_by().is_some_and(|name| name != CONTROLLER)
}

/// Whether a Job has finished.
#[must_use]
pub fn is_finished(job: &Value) -> bool {
    finish::finished_at(job).is_some()
}

/// Whether the Pod still has the Job finalizer, although its Job does not exist or no longer owns it.
#[must_use]
pub fn is_abandoned(cluster: &Cluster, pod: &Object) -> bool {
    if !is_tracked(pod) {
        return false;
    }
    let Some(owner) = pod.controller().filter(|owner| owner.kind == "Job") else { return true };
    let job = cluster.key("batch", "jobs", pod.namespace(), &owner.name).and_then(|key| cluster.get(&key));
    job.is_none_or(|job| job.uid != owner.uid)
}
