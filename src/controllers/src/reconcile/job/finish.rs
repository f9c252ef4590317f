//! Decides when and why a Job finishes, writes its final conditions, and deletes it after its time to live.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

use std::sync::Arc;

use quilt_values::timestamp::Timestamp;
use quilt_values::{condition, field};
use serde_json::{Value, json};

use super::counts::Counts;
use super::ended::{End, Ended};
use super::policy::{self, Action};
use super::spec::Spec;
use super::{FINALIZER, is_managed_elsewhere, is_tracked};
use crate::cache::object::{Object, Phase};
use crate::plan::deletion::{mark_deleted, remove_finalizer};
use crate::plan::{EventType, ObjectReference, Plan};
use crate::typed::{self, Loaded, WholeObject, kind};
use crate::view::{LoadError, View};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Complete,
    Failed,
}

impl Outcome {
    const ALL: [Self; 2] = [Self::Complete, Self::Failed];

    /// Returns the condition that *announces* this outcome: the Job will have the outcome once its last Pods have
    /// ended.
    const fn announcement(self) -> &'static str {
        match self {
            Self::Complete => "SuccessCriteriaMet",
            Self::Failed => "FailureTarget",
        }
    }

    const fn condition(self) -> &'static str {
        match self {
            Self::Complete => "Complete",
            Self::Failed => "Failed",
        }
    }
}

/// The decision that a Job finishes, with the reason and the message of its conditions.
#[derive(Clone, Debug)]
pub(super) struct Finish {
    pub(super) outcome: Outcome,
    reason: String,
    message: String,
}

/// Every reason for which a Job finishes.
const REASONS: [&str; 7] = [
    COMPLETIONS_REACHED,
    "SuccessPolicy",
    POD_FAILURE_POLICY,
    "BackoffLimitExceeded",
    "DeadlineExceeded",
    "MaxFailedIndexesExceeded",
    "FailedIndexes",
];
const COMPLETIONS_REACHED: &str = "CompletionsReached";
const POD_FAILURE_POLICY: &str = "PodFailurePolicy";

impl Finish {
    fn failed(reason: &'static str, message: &str) -> Self {
        Self { outcome: Outcome::Failed, reason: reason.to_owned(), message: message.to_owned() }
    }

    /// Returns the finish of a Job of which enough Pods have succeeded.
    pub(super) fn completed() -> Self {
        let message = "Reached expected number of succeeded pods".to_owned();
        Self { outcome: Outcome::Complete, reason: COMPLETIONS_REACHED.to_owned(), message }
    }

    /// Whether the Job finishes because a single Pod has matched its `podFailurePolicy`. Such a decision cannot be made
    /// again later, because the Pod is not read again once the Job's status has counted it.
    pub(super) fn is_caused_by_pod(&self) -> bool {
        self.reason == POD_FAILURE_POLICY
    }

    /// Returns the finish that an earlier plan has announced in the Job's conditions.
    pub(super) fn announced(job: &Value) -> Option<Self> {
        Outcome::ALL.into_iter().find_map(|outcome| {
            let known = typed::Condition(condition::get(job, outcome.announcement())?);
            if known.status() != Some("True") {
                return None;
            }
            Some(Self { outcome, reason: known.reason().to_owned(), message: known.message().to_owned() })
        })
    }

    /// Sets the announcing condition, and the final one once every Pod has ended and is counted.
    pub(super) fn write(&self, job: &mut Loaded<kind::Job>, all_ended: bool, now: Timestamp, plan: &mut Plan) {
        let set =
            |job: &mut Value, kind| condition::set(job, job_condition(kind, "True", &self.reason, &self.message, now));
        if !condition::is_true(&job.value, self.outcome.announcement()) {
            set(&mut job.value, self.outcome.announcement());
        }
        if !all_ended {
            return;
        }

        set(&mut job.value, self.outcome.condition());
        let reference = ObjectReference::from_object("batch/v1", "Job", &job.value);
        if self.outcome == Outcome::Complete {
            field::set(&mut job.value, &["status", "completionTime"], now);
            let succeeded = job.fields().status_succeeded().unwrap_or_default();
            if job.fields().completions().is_some_and(|completions| succeeded > completions) {
                let message = "More pods have succeeded than the job has completions".to_owned();
                plan.record_event(reference.clone(), EventType::Warning, "TooManySucceededPods", message);
            }
            plan.record_event(reference, EventType::Normal, "Completed", "Job completed".to_owned());
        } else {
            let reason = REASONS.into_iter().find(|reason| *reason == self.reason).unwrap_or("Failed");
            plan.record_event(reference, EventType::Warning, reason, self.message.clone());
        }
    }
}

/// Builds a condition of a Job.
pub(super) fn job_condition(kind: &str, status: &str, reason: &str, message: &str, now: Timestamp) -> Value {
    json!({
        "type": kind, "status": status, "reason": reason, "message": message, "lastProbeTime": now,
        "lastTransitionTime": now,
    })
}

/// Decides whether the Job is to finish for another reason than reaching `spec.completions`, or keeps the finish that
/// is already announced. `counts` includes the Pods in `ended`.
pub(super) fn decide(
    job: typed::Job<'_>,
    spec: &Spec,
    pods: &[Arc<Object>],
    ended: &[Ended],
    counts: &Counts,
    now: Timestamp,
) -> Option<Finish> {
    if let Some(finish) = Finish::announced(job.json()) {
        return Some(finish);
    }

    let fatal = ended.iter().find_map(|ended| match &ended.end {
        End::Failure(Action::FailJob(message)) => Some(message),
        _ => None,
    });
    if let Some(message) = fatal {
        return Some(Finish::failed(POD_FAILURE_POLICY, message));
    }

    if counts.failed > spec.backoff_limit || restarts_too_often(job, spec, pods) {
        return Some(Finish::failed("BackoffLimitExceeded", "Job has reached the specified backoff limit"));
    }
    if deadline(job, spec).is_some_and(|deadline| deadline <= now) {
        return Some(Finish::failed("DeadlineExceeded", "Job was active longer than specified deadline"));
    }

    if !spec.is_indexed {
        return None;
    }

    let completions = spec.completions?;
    let failed = counts.failed_indexes.len();
    if spec.max_failed_indexes.is_some_and(|most| failed > most) {
        let message = "Job has exceeded the specified maximal number of failed indexes";
        return Some(Finish::failed("MaxFailedIndexesExceeded", message));
    }
    if failed > 0 && failed + counts.completed.len() >= completions {
        return Some(Finish::failed("FailedIndexes", "Job has failed indexes"));
    }

    let rule = policy::on_success(job.success_policy()?, completions, &counts.completed)?;
    let message = format!("Matched rules at index {rule}");
    Some(Finish { outcome: Outcome::Complete, reason: "SuccessPolicy".to_owned(), message })
}

/// Whether containers that are restarted in their Pods have failed too often.
fn restarts_too_often(job: typed::Job<'_>, spec: &Spec, pods: &[Arc<Object>]) -> bool {
    if job.template_restart_policy() != Some("OnFailure") {
        return false;
    }

    let unfinished = pods.iter().filter_map(|pod| pod.pod()).filter(|facts| facts.phase < Phase::Succeeded);
    let restarts = unfinished.map(|facts| facts.restarts).fold(0_u64, u64::saturating_add);
    restarts > 0 && i64::try_from(restarts).unwrap_or(i64::MAX) >= spec.backoff_limit
}

/// Returns when the Job exceeds its `activeDeadlineSeconds`.
pub(super) fn deadline(job: typed::Job<'_>, spec: &Spec) -> Option<Timestamp> {
    if spec.is_suspended {
        return None;
    }

    let allowed = job.active_deadline_seconds()?;
    let started = job.status_start_time().and_then(Timestamp::parse)?;
    Some(started.plus_secs(u64::try_from(allowed).unwrap_or_default()))
}

/// Returns when the Job has finished, if it has.
pub(super) fn finished_at(job: &Value) -> Option<Timestamp> {
    Outcome::ALL.into_iter().filter(|outcome| condition::is_true(job, outcome.condition())).find_map(|outcome| {
        let since = typed::Condition(condition::get(job, outcome.condition())?).last_transition_time();
        Some(since.and_then(Timestamp::parse).unwrap_or_default())
    })
}

/// Removes the finalizers of Pods that a finished Job did not count, and deletes the Job `ttlSecondsAfterFinished`
/// after its end.
pub(super) fn clean_up(
    plan: &mut Plan,
    view: &View<'_>,
    object: &Object,
    mut job: Loaded<kind::Job>,
    now: Timestamp,
) -> Result<(), LoadError> {
    for pod in view.cluster.pods_of(&object.uid).filter(|pod| is_tracked(pod)) {
        if is_managed_elsewhere(job.fields()) || plan.is_full() {
            break;
        }
        if let Some(loaded) = view.load_if_current(pod)? {
            remove_finalizer(plan, view.cluster, loaded, FINALIZER);
        }
    }

    if object.deletion.is_some() {
        return Ok(());
    }
    let ttl = job.fields().ttl_seconds_after_finished();
    let Some(ttl) = ttl.and_then(|ttl| u64::try_from(ttl).ok()) else { return Ok(()) };

    let due = finished_at(&job.value).unwrap_or_default().plus_secs(ttl);
    if due > now {
        plan.requeue(due);
        return Ok(());
    }

    let finalizers = ["metadata", "finalizers"];
    field::retain(&mut job.value, &finalizers, |held| held != "orphan" && held != "foregroundDeletion");
    field::push(&mut job.value, &finalizers, "foregroundDeletion");
    mark_deleted(&mut job.value, now, 0);
    plan.update(job);
    Ok(())
}
