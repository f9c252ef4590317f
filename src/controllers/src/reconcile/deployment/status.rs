//! The status of a Deployment: its counts and conditions. A *set* is one of the Deployment's ReplicaSets.

use quilt_values::timestamp::Timestamp;
use quilt_values::{condition, field};
use serde_json::{Value, json};

use super::{Rollout, Set};
use crate::reconcile::replicaset::REPLICA_FAILURE;
use crate::typed;

pub(super) const PROGRESSING: &str = "Progressing";
const COMPLETE: &str = "NewReplicaSetAvailable";
const PAUSED: &str = "DeploymentPaused";
const TIMED_OUT: &str = "ProgressDeadlineExceeded";

/// Sets a condition as Kubernetes does for Deployments: it is left alone, message included, while status and reason
/// stay the same. Otherwise it moves to the end of the list.
fn set_condition(deployment: &mut Value, kind: &str, status: &str, reason: &str, message: &str, now: Timestamp) {
    let known = condition::get(deployment, kind).map(typed::DeploymentCondition);
    if !known.is_some_and(|known| known.status() == status && known.reason() == reason) {
        renew_condition(deployment, kind, status, reason, message, now);
    }
}

/// Sets a condition with a new `lastUpdateTime`, from which the progress deadline counts.
fn renew_condition(deployment: &mut Value, kind: &str, status: &str, reason: &str, message: &str, now: Timestamp) {
    let mut renewed = json!({
        "type": kind, "status": status, "reason": reason, "message": message,
        "lastTransitionTime": now, "lastUpdateTime": now,
    });
    if let Some(known) = condition::get(deployment, kind) {
        condition::keep_transition_time(&mut renewed, known);
    }

    condition::remove(deployment, kind);
    condition::set(deployment, renewed);
}

impl Rollout<'_> {
    /// Returns `progressDeadlineSeconds`, or `None` for `i32::MAX`, which means that progress is not reported.
    fn deadline_secs(&self) -> Option<u64> {
        let secs = self.deployment.fields().progress_deadline_seconds()?;
        if secs >= i64::from(i32::MAX) {
            return None;
        }
        u64::try_from(secs).ok()
    }

    fn progress(&self) -> typed::DeploymentCondition<'_> {
        typed::DeploymentCondition(condition::get(&self.deployment.value, PROGRESSING).unwrap_or(&Value::Null))
    }

    pub(super) fn set_progress(&mut self, status: &str, reason: &str, message: &str) {
        if self.deadline_secs().is_some() {
            set_condition(&mut self.deployment.value, PROGRESSING, status, reason, message, self.context.now);
        }
    }

    /// Reports that the Deployment is paused or resumed, so that the time of the pause does not count towards the
    /// progress deadline. A pause does not hide that the deadline has passed.
    pub(super) fn report_pause(&mut self) {
        let is_paused = self.deployment.fields().paused();
        let reason = self.progress().reason();
        if is_paused && reason != TIMED_OUT {
            self.set_progress("Unknown", PAUSED, "Deployment is paused");
        } else if !is_paused && reason == PAUSED {
            self.set_progress("Unknown", "DeploymentResumed", "Deployment is resumed");
        }
    }

    /// Returns the sum of a field in the status of all sets.
    fn count(&self, field: &str) -> i64 {
        self.sets.iter().map(|set| set.count(field)).sum()
    }

    fn count_updated(&self) -> i64 {
        self.new_set().map_or(0, |set| set.count("replicas"))
    }

    pub(super) fn is_complete(&self) -> bool {
        [self.count_updated(), self.count("replicas"), self.count("availableReplicas")] == [self.desired.replicas; 3]
    }

    /// Writes the numbers of Pods, and whether enough are available.
    pub(super) fn report_counts(&mut self) {
        let available = self.count("availableReplicas");
        let terminating = self.count("terminatingReplicas");
        // Desired Pods that do not exist yet are unavailable too.
        let desired: i64 = self.sets.iter().map(Set::replicas).sum();
        let counts = [
            ("replicas", self.count("replicas")),
            ("updatedReplicas", self.count_updated()),
            ("readyReplicas", self.count("readyReplicas")),
            ("availableReplicas", available),
            ("unavailableReplicas", (desired - available).min(i32::MAX.into())),
        ];

        let deployment = &mut self.deployment.value;
        for (name, count) in counts {
            field::set_or_remove(deployment, &["status", name], (count > 0).then(|| json!(count)));
        }
        field::set(deployment, &["status", "terminatingReplicas"], terminating);
        let generation = typed::Metadata(deployment).generation_json().cloned();
        field::set_or_remove(deployment, &["status", "observedGeneration"], generation);

        let (status, reason, message) = if available >= self.desired.min_available() {
            ("True", "MinimumReplicasAvailable", "Deployment has minimum availability.")
        } else {
            ("False", "MinimumReplicasUnavailable", "Deployment does not have minimum availability.")
        };
        set_condition(deployment, "Available", status, reason, message, self.context.now);
    }

    /// Writes the whole status after a step of a rollout.
    pub(super) fn report_rollout(&mut self) {
        self.report_counts();
        self.report_progress();

        // Copy the condition `ReplicaFailure` from a set, preferring the set of the current template.
        let mut sets = self.new.map(|new| &self.sets[new]).into_iter().chain(&self.sets);
        let failure = sets.find_map(|set| condition::get(&set.loaded.value, REPLICA_FAILURE));
        let deployment = &mut self.deployment.value;
        let Some(failure) = failure.map(typed::Condition) else {
            return condition::remove(deployment, REPLICA_FAILURE);
        };

        let since = failure.last_transition_time().and_then(Timestamp::parse).unwrap_or(self.context.now);
        let status = failure.status().unwrap_or_default();
        set_condition(deployment, REPLICA_FAILURE, status, failure.reason(), failure.message(), since);
    }

    fn report_progress(&mut self) {
        if self.deadline_secs().is_none() {
            return condition::remove(&mut self.deployment.value, PROGRESSING);
        }

        // Leave the condition of a completed rollout as it is. Scaling and replacing lost Pods do not count as a
        // rollout, so they have no progress deadline.
        if self.progress().reason() == COMPLETE && self.count("replicas") == self.count_updated() {
            return;
        }

        let subject = match self.new_set() {
            Some(set) => format!("ReplicaSet \"{}\"", set.name()),
            None => format!("Deployment \"{}\"", self.reference.name),
        };
        let now = self.context.now;
        if self.is_complete() {
            self.set_progress("True", COMPLETE, &format!("{subject} has successfully progressed."));
        } else if self.has_progressed() {
            let message = format!("{subject} is progressing.");
            renew_condition(&mut self.deployment.value, PROGRESSING, "True", "ReplicaSetUpdated", &message, now);
        } else if self.find_deadline().is_some_and(|due| due <= now) {
            self.set_progress("False", TIMED_OUT, &format!("{subject} has timed out progressing."));
        }

        if let Some(due) = self.find_deadline() {
            self.plan.requeue(due);
        }
    }

    fn has_progressed(&self) -> bool {
        let before = self.before.fields();
        let updated_before = before.status_updated_replicas().unwrap_or_default();
        let old_before = before.status_replicas().unwrap_or_default() - updated_before;

        self.count_updated() > updated_before
            || self.count("replicas") - self.count_updated() < old_before
            || self.count("readyReplicas") > before.status_ready_replicas().unwrap_or_default()
            || self.count("availableReplicas") > before.status_available_replicas().unwrap_or_default()
    }

    /// Returns when the rollout that is in progress exceeds its deadline.
    fn find_deadline(&self) -> Option<Timestamp> {
        if matches!(self.progress().reason(), COMPLETE | TIMED_OUT) {
            return None;
        }

        // Add one second, because the stored time has lost its fraction of a second.
        let since = Timestamp::parse(self.progress().last_update_time())?;
        Some(since.plus_secs(self.deadline_secs()? + 1))
    }
}
