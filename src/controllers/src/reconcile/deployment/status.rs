//! The status of a Deployment: its counts and conditions.

use quilt_values::timestamp::Timestamp;
use quilt_values::{condition, field};
use serde_json::{Value, json};

use super::{Rollout, Set};
use crate::reconcile::replicaset::REPLICA_FAILURE;
use crate::typed;
use crate::view::ReconcileContext;

/// When a rollout that is in progress exceeds its deadline.
pub(super) fn progress_deadline(deployment: &Value, deadline: i64) -> Option<Timestamp> {
    let condition = condition::get(deployment, "Progressing")?;
    let in_progress = typed::DeploymentCondition(condition).status() == "True"
        && typed::DeploymentCondition(condition).reason() != "NewReplicaSetAvailable";
    let since = Timestamp::parse(typed::DeploymentCondition(condition).last_update_time())?;
    in_progress.then(|| since.plus_secs(u64::try_from(deadline).unwrap_or_default()))
}

pub(super) fn set_condition(
    deployment: &mut Value,
    kind: &str,
    status: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) {
    let condition =
        json!({ "type": kind, "status": status, "reason": reason, "message": message, "lastTransitionTime": now });
    if condition::set(deployment, condition) {
        set_update_time(deployment, kind, now);
    }
}

/// Conditions of Deployments also have the time of their last update, from which the progress deadline counts.
fn set_update_time(deployment: &mut Value, kind: &str, now: Timestamp) {
    if let Some(condition) = condition::get_mut(deployment, kind) {
        field::set(condition, &["lastUpdateTime"], now);
    }
}

impl Rollout<'_> {
    pub(super) fn status(&self, context: &ReconcileContext) -> Value {
        let now = context.now;
        let mut scratch = self.deployment.value.clone();
        let count = |field: &str| -> i64 { self.sets.iter().map(|set| set.count(field)).sum() };
        let (replicas, available) = (count("replicas"), count("availableReplicas"));
        let updated = self.new.map_or(0, |new| self.sets[new].count("replicas"));
        // Desired Pods that do not exist yet are unavailable too.
        let desired: i64 = self.sets.iter().map(Set::replicas).sum();
        let counts = [
            ("replicas", replicas),
            ("updatedReplicas", updated),
            ("readyReplicas", count("readyReplicas")),
            ("availableReplicas", available),
            ("unavailableReplicas", (desired - available).max(0)),
        ];
        for (name, count) in counts {
            field::set_or_remove(&mut scratch, &["status", name], (count > 0).then(|| json!(count)));
        }
        field::set(&mut scratch, &["status", "terminatingReplicas"], count("terminatingReplicas"));
        let generation = typed::Metadata(&scratch).generation_json().cloned();
        field::set_or_remove(&mut scratch, &["status", "observedGeneration"], generation);
        if available >= self.desired.min_available() {
            let message = "Deployment has minimum availability.";
            set_condition(&mut scratch, "Available", "True", "MinimumReplicasAvailable", message, now);
        } else {
            let message = "Deployment does not have minimum availability.";
            set_condition(&mut scratch, "Available", "False", "MinimumReplicasUnavailable", message, now);
        }
        let failure = self.new.and_then(|new| condition::get(&self.sets[new].loaded.value, REPLICA_FAILURE)).cloned();
        condition::remove(&mut scratch, REPLICA_FAILURE);
        if let Some(failure) = failure {
            condition::set(&mut scratch, failure);
        }
        self.progress(&mut scratch, now, (replicas, updated, available));
        scratch.get("status").cloned().unwrap_or_default()
    }

    fn progress(&self, scratch: &mut Value, now: Timestamp, (replicas, updated, available): (i64, i64, i64)) {
        let Some(deadline) =
            typed::Deployment(scratch).progress_deadline_seconds().filter(|secs| *secs < 2_147_483_647)
        else {
            condition::remove(scratch, "Progressing");
            return;
        };
        if typed::Deployment(scratch).paused() {
            set_condition(scratch, "Progressing", "Unknown", "DeploymentPaused", "Deployment is paused", now);
            return;
        }
        let Some(new) = self.new else { return };
        let name = self.sets[new].name();
        if self.is_complete() {
            let message = format!("ReplicaSet \"{name}\" has successfully progressed.");
            set_condition(scratch, "Progressing", "True", "NewReplicaSetAvailable", &message, now);
            return;
        }
        let progressed = updated > typed::Deployment(&self.before).status_updated_replicas().unwrap_or_default()
            || replicas - updated
                < typed::Deployment(&self.before).status_replicas().unwrap_or_default()
                    - typed::Deployment(&self.before).status_updated_replicas().unwrap_or_default()
            || available > typed::Deployment(&self.before).status_available_replicas().unwrap_or_default();
        if progressed {
            let message = format!("ReplicaSet \"{name}\" is progressing.");
            set_condition(scratch, "Progressing", "True", "ReplicaSetUpdated", &message, now);
            set_update_time(scratch, "Progressing", now);
            return;
        }
        let late = progress_deadline(scratch, deadline).is_some_and(|due| due <= now);
        if late {
            let message = format!("ReplicaSet \"{name}\" has timed out progressing.");
            set_condition(scratch, "Progressing", "False", "ProgressDeadlineExceeded", &message, now);
        }
    }
}
