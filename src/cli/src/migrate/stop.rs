//! The patches that stop a workload in the old cluster, and start it again.
//!
//! The patch that stops a workload also stores the former values in an annotation. So a move needs no state on the
//! user's machine, and no kill can lose the number of replicas.

use quilt_values::field;
use serde_json::{Value, json};

use super::inventory::{CRON_JOB, DAEMON_SET, DEPLOYMENT, Object, REPLICA_SET, STATEFUL_SET};

/// The resources of the workloads that are stopped, for kubectl.
pub(super) const RESOURCES: &str =
    "deployments.apps,statefulsets.apps,daemonsets.apps,replicasets.apps,replicationcontrollers,cronjobs.batch";

/// The annotation whose value is the merge patch that starts the workload again.
const START: [&str; 3] = ["metadata", "annotations", "migrate.quilt.sh/start"];

const REPLICAS: &[&str] = &["spec", "replicas"];
const WHEN_SCALED: &[&str] = &["spec", "persistentVolumeClaimRetentionPolicy", "whenScaled"];
const NO_NODE: &[&str] = &["spec", "template", "spec", "nodeSelector", "migrate.quilt.sh/stopped"];

/// The fields that stop a workload, with their values.
fn list_stopping_fields(object: &Object) -> Vec<(&'static [&'static str], Value)> {
    match object.kind() {
        // It follows its Deployment, from which it also copies the annotation.
        REPLICA_SET if object.owners().iter().any(|owner| owner["kind"] == "Deployment") => Vec::new(),
        // Without the second field, the StatefulSet would delete its claims.
        STATEFUL_SET if !object.text(WHEN_SCALED).is_empty() => {
            vec![(REPLICAS, json!(0)), (WHEN_SCALED, json!("Retain"))]
        }
        DEPLOYMENT | STATEFUL_SET | REPLICA_SET | "ReplicationController" => vec![(REPLICAS, json!(0))],
        DAEMON_SET => vec![(NO_NODE, json!("true"))],
        CRON_JOB => vec![(&["spec", "suspend"], json!(true))],
        _ => Vec::new(),
    }
}

fn read_start(object: &Object) -> Option<Value> {
    serde_json::from_str(object.text(&START)).ok().filter(Value::is_object)
}

/// Returns the merge patch that stops a workload, unless it is stopped.
pub(super) fn plan_stop(object: &Object) -> Option<Value> {
    let mut fields = list_stopping_fields(object);
    fields.retain(|(path, stopped)| field::at(&object.value, path) != stopped);
    if fields.is_empty() {
        return None;
    }

    let mut start = read_start(object).unwrap_or_else(|| json!({}));
    let mut patch = json!({});
    for (path, stopped) in fields {
        field::set(&mut start, path, field::at(&object.value, path).clone());
        field::set(&mut patch, path, stopped);
    }
    field::set(&mut patch, &START, start.to_string());
    Some(patch)
}

/// Returns the merge patch that starts a workload which a move has stopped.
pub(super) fn plan_start(object: &Object) -> Option<Value> {
    let mut patch = read_start(object).filter(|_| !list_stopping_fields(object).is_empty())?;
    field::set(&mut patch, &START, Value::Null);
    Some(patch)
}

/// Returns the object as it was before a move stopped it.
pub(super) fn as_before(object: &Object) -> Value {
    let mut value = object.value.clone();
    let Some(start) = read_start(object) else { return value };

    for (path, _) in list_stopping_fields(object) {
        match path.iter().try_fold(&start, |place, key| place.get(key)) {
            Some(Value::Null) => drop(field::remove(&mut value, path)),
            Some(former) => field::set(&mut value, path, former.clone()),
            None => {}
        }
    }
    field::remove(&mut value, &START);
    value
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migrate::inventory::Inventory;

    fn merge(target: &mut Value, patch: &Value) {
        let Value::Object(fields) = patch else { return *target = patch.clone() };
        for (key, value) in fields {
            match value {
                Value::Null => drop(field::remove(target, &[key])),
                _ => merge(&mut target[key], value),
            }
        }
    }

    #[test]
    fn a_stopped_workload_is_exported_and_started_as_it_was() {
        let workloads = Inventory::from_yaml(
            "
            - {is: apps/v1 Deployment a/a, metadata: &meta {annotations: {a: b}}, spec: {replicas: 3}}
            - {is: apps/v1 StatefulSet a/a, metadata: *meta, spec: {replicas: 2, persistentVolumeClaimRetentionPolicy: {whenScaled: Delete}}}
            - {is: apps/v1 ReplicaSet a/a, metadata: {annotations: {a: b}, ownerReferences: [{kind: Rollout}]}, spec: {replicas: 1}}
            - {is: apps/v1 DaemonSet a/a, metadata: *meta, spec: {template: {spec: {nodeSelector: {disk: ssd}}}}}
            - {is: batch/v1 CronJob a/a, metadata: *meta, spec: {suspend: false}}",
        );

        for workload in workloads.all() {
            let mut stopped = workload.clone();
            merge(&mut stopped.value, &plan_stop(workload).expect("it runs"));
            assert_ne!(stopped.value["spec"], workload.value["spec"]);
            assert_ne!(stopped.text(WHEN_SCALED), "Delete");
            assert_eq!(plan_stop(&stopped), None);
            assert_eq!(as_before(&stopped), workload.value);

            let start = plan_start(&stopped).expect("it is stopped");
            merge(&mut stopped.value, &start);
            assert_eq!(stopped.value, workload.value);
        }
    }
}
