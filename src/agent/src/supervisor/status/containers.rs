//! Derives the statuses of a Pod's containers from the state that the agent has recorded for each of them.

use quilt_values::{field, phase};
use serde_json::{Value, json};

use super::{init_containers, list_incomplete};
use crate::pod::{Container, Pod, VolumeMount};
use crate::supervisor::observation::{ContainerRecord, ContainerState, Observation, Termination};

/// Adds the statuses of the main, init and ephemeral containers to the `status` of a Pod.
pub(super) fn add_statuses(status: &mut Value, pod: &Pod, seen: &Observation, phase: &str) {
    let has_ended = seen.has_sandbox && phase::terminal(phase).is_some();
    let never_starts = has_ended && list_incomplete(pod, seen).is_empty();

    let describe = |container: Option<&Container>, record: &ContainerRecord| {
        let mut status = describe_record(record);
        if seen.has_sandbox
            && let Some(container) = container
        {
            add_specification(&mut status, container, record, seen);
            // The Pod's image may have been changed while the container waits for its first start.
            if record.image_name.is_none() && record.container_id.is_none() {
                status["image"] = json!(container.image);
            }
        }

        if matches!(record.state, ContainerState::Waiting { .. }) {
            if seen.eviction.is_some() && phase == "Failed" {
                // The container gets no status. Otherwise kubectl would show why it waits, instead of why the Pod has
                // failed.
                return None;
            } else if has_ended && record.last.is_some() {
                status["state"] = std::mem::replace(&mut status["lastState"], json!({}));
            } else if never_starts {
                status["state"] = json!({"terminated": {"exitCode": 137, "reason": "ContainerStatusUnknown",
                    "message": "The container could not be located when the pod was terminated"}});
            }
        }
        Some(status)
    };

    let main = pod.spec.containers.iter().zip(&seen.containers);
    status["containerStatuses"] = main.filter_map(|(container, record)| describe(Some(container), record)).collect();

    if !seen.init.is_empty() {
        let statuses = init_containers(pod, seen).filter_map(|(container, record)| {
            let mut status = describe(Some(container), record)?;
            // As on a kubelet, an init container that has succeeded is ready.
            if seen.has_sandbox && !Pod::is_sidecar(container) {
                status["ready"] = json!(record.has_succeeded());
            }
            Some(status)
        });
        status["initContainerStatuses"] = statuses.collect();
    }

    if !seen.ephemeral.is_empty() {
        // As on a kubelet, ephemeral containers are never ready or started: nothing waits for them.
        let statuses = seen.ephemeral.iter().filter_map(|record| {
            let mut status = describe(pod.spec.find_container(&record.name), record)?;
            status["ready"] = json!(false);
            field::remove(&mut status, &["started"]);
            Some(status)
        });
        status["ephemeralContainerStatuses"] = statuses.collect();
    }
}

/// Adds the resources and the mounts that the container has got.
fn add_specification(status: &mut Value, container: &Container, record: &ContainerRecord, seen: &Observation) {
    let sizing = if record.is_running() { record.sizing.as_ref() } else { None };
    // Always set `resources`, because the API lets only those containers be resized whose status has this field.
    status["resources"] = json!(sizing.map_or(&container.resources, |sizing| &sizing.own));
    if !container.resources.requests.is_empty() {
        status["allocatedResources"] = json!(container.resources.requests);
    }

    for VolumeMount { name, mount_path, read_only, recursive_read_only, .. } in &container.volume_mounts {
        let mut mount = json!({"name": name, "mountPath": mount_path});
        if *read_only {
            let is_recursive = seen.has_recursive_mounts && matches!(&**recursive_read_only, "Enabled" | "IfPossible");
            mount["readOnly"] = json!(true);
            mount["recursiveReadOnly"] = json!(if is_recursive { "Enabled" } else { "Disabled" });
        }
        field::push(status, &["volumeMounts"], mount);
    }
}

fn describe_record(record: &ContainerRecord) -> Value {
    let state = match &record.state {
        ContainerState::Waiting { reason, message: None } => json!({"waiting": {"reason": reason}}),
        ContainerState::Waiting { reason, message } => json!({"waiting": {"reason": reason, "message": message}}),
        ContainerState::Running { started_at, .. } => json!({"running": {"startedAt": started_at}}),
        ContainerState::Terminated(termination) => describe_end(termination),
    };

    let mut status = json!({
        "name": record.name,
        "image": record.image_name.as_ref().unwrap_or(&record.image),
        "imageID": record.image_id,
        "ready": record.ready,
        "started": record.started,
        "restartCount": record.restart_count,
        "state": state,
        "lastState": record.last.as_ref().map_or_else(|| json!({}), describe_end),
    });

    field::set_or_remove(&mut status, &["containerID"], record.container_id.clone().map(Value::from));
    field::set_or_remove(&mut status, &["user"], record.user.clone());
    status
}

fn describe_end(termination: &Termination) -> Value {
    let Termination { exit_code, signal, reason, message, started_at, finished_at, container_id } = termination;

    let mut end = json!({"exitCode": exit_code, "reason": reason, "startedAt": started_at, "finishedAt": finished_at});
    for (name, value) in [("signal", json!(signal)), ("message", json!(message)), ("containerID", json!(container_id))]
    {
        field::set_or_remove(&mut end, &[name], Some(value).filter(|value| !value.is_null()));
    }
    json!({"terminated": end})
}
