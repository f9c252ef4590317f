//! Defaults of Deployments, ReplicaSets, StatefulSets, DaemonSets and ReplicationControllers.

use quilt_values::field;
use serde_json::{Value, json};

use super::pod;

const TEMPLATE: [&str; 2] = ["spec", "template"];

pub(super) fn deployment_defaults(object: &mut Value) {
    pod::template(object, &TEMPLATE);
    let Some(spec) = field::get_mut(object, &["spec"]) else { return };

    field::fill(spec, "replicas", 1);
    field::fill(spec, "strategy", json!({}));
    field::fill(spec, "revisionHistoryLimit", 10);
    field::fill(spec, "progressDeadlineSeconds", 600);

    if let Some(strategy) = field::get_mut(spec, &["strategy"]) {
        field::fill_text(strategy, "type", "RollingUpdate");
        if field::text(strategy, &["type"]) == Some("RollingUpdate") {
            field::fill(strategy, "rollingUpdate", json!({}));
            if let Some(rolling) = field::get_mut(strategy, &["rollingUpdate"]) {
                field::fill(rolling, "maxUnavailable", "25%");
                field::fill(rolling, "maxSurge", "25%");
            }
        }
    }
}

pub(super) fn replica_set_defaults(object: &mut Value) {
    pod::template(object, &TEMPLATE);
    if let Some(spec) = field::get_mut(object, &["spec"]) {
        field::fill(spec, "replicas", 1);
    }
}

pub(super) fn replication_controller_defaults(object: &mut Value) {
    pod::template(object, &TEMPLATE);
    let labels = field::get(object, &["spec", "template", "metadata", "labels"]).cloned();

    if let Some(spec) = field::get_mut(object, &["spec"]) {
        field::fill(spec, "replicas", 1);
        if let Some(labels) = labels {
            field::fill(spec, "selector", labels.clone());
            if field::get(object, &["metadata", "labels"]).is_none() {
                field::set(object, &["metadata", "labels"], labels);
            }
        }
    }
}

pub(super) fn stateful_set_defaults(object: &mut Value) {
    pod::template(object, &TEMPLATE);
    let Some(spec) = field::get_mut(object, &["spec"]) else { return };

    field::fill(spec, "replicas", 1);
    field::fill(spec, "revisionHistoryLimit", 10);
    field::fill_text(spec, "podManagementPolicy", "OrderedReady");

    field::fill(spec, "updateStrategy", json!({}));
    if let Some(strategy) = field::get_mut(spec, &["updateStrategy"]) {
        if field::text_or_empty(strategy, &["type"]).is_empty() {
            field::set(strategy, &["type"], "RollingUpdate");
            field::fill(strategy, "rollingUpdate", json!({}));
        }
        if field::text(strategy, &["type"]) == Some("RollingUpdate")
            && let Some(rolling) = field::get_mut(strategy, &["rollingUpdate"])
        {
            field::fill(rolling, "partition", 0);
        }
    }

    field::fill(spec, "persistentVolumeClaimRetentionPolicy", json!({}));
    if let Some(policy) = field::get_mut(spec, &["persistentVolumeClaimRetentionPolicy"]) {
        field::fill_text(policy, "whenDeleted", "Retain");
        field::fill_text(policy, "whenScaled", "Retain");
    }

    for claim in field::items_mut(spec, &["volumeClaimTemplates"]) {
        field::fill_text(claim, "apiVersion", "v1");
        field::fill_text(claim, "kind", "PersistentVolumeClaim");
        super::core::claim_defaults(claim);
        field::set(claim, &["status", "phase"], "Pending");
    }
}

pub(super) fn daemon_set_defaults(object: &mut Value) {
    pod::template(object, &TEMPLATE);
    let Some(spec) = field::get_mut(object, &["spec"]) else { return };
    field::fill(spec, "revisionHistoryLimit", 10);

    field::fill(spec, "updateStrategy", json!({}));
    if let Some(strategy) = field::get_mut(spec, &["updateStrategy"]) {
        field::fill_text(strategy, "type", "RollingUpdate");
        if field::text(strategy, &["type"]) == Some("RollingUpdate") {
            field::fill(strategy, "rollingUpdate", json!({}));
            if let Some(rolling) = field::get_mut(strategy, &["rollingUpdate"]) {
                field::fill(rolling, "maxUnavailable", 1);
                field::fill(rolling, "maxSurge", 0);
            }
        }
    }
}

/// Returns the status of a new DaemonSet: the required fields, which must be present before a controller sets them.
pub(super) fn daemon_set_status(_: &Value) -> Value {
    json!({"currentNumberScheduled": 0, "numberMisscheduled": 0, "desiredNumberScheduled": 0, "numberReady": 0})
}
