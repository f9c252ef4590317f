//! Gives the cgroups of a pod the requests and limits that the node has accepted in a resize.

use std::future::pending;
use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use crate::control_plane::events::EventType;
use crate::pod::{Container, Pod, Resources};
use crate::runtime::{Resize, ResourceControl};
use crate::supervisor::record::{PodState, Slot};
use crate::supervisor::{changed, status};

/// The delay after a failed resize, for example to a limit below the memory in use.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Whether the `resizePolicy` of a running container demands a restart for its new resources.
pub(super) fn needs_restart(state: &PodState, slot: Slot, container: &Container) -> bool {
    if container.resize_policy.is_empty() {
        return false;
    }

    let Some(current) = state.container(slot).sizing else { return false };
    current.needs_restart(&state.pod().sizing_of(&container.name), container)
}

/// Applies each resize of the pod, and retries while it fails. Never completes.
pub(super) async fn follow(state: &PodState) {
    let Some(control) = state.pods.runtime.resource_control() else { return pending().await };

    let mut assignment = state.assignment.clone();
    let mut seen = state.seen();
    let mut applied = state.pod();
    let mut refused = None;

    loop {
        let pod = assignment.borrow_and_update().pod.clone();
        let is_due = {
            let seen = seen.borrow_and_update();
            seen.resize_error.is_some() || status::is_resizing(&pod, &seen) || !pod.has_resources_of(&applied)
        };

        if is_due {
            let result = Box::pin(apply(state, control, &pod)).await;
            if let Err(error) = result {
                // The error is recorded only once for each resize. Its message has the current resource usage, so every
                // retry would otherwise change the pod's state and write it again.
                let refused_before = refused.replace(pod.clone());
                if refused_before.is_none_or(|before| !pod.has_resources_of(&before)) {
                    state.change(|seen| seen.resize_error = Some(error));
                }
                sleep(RETRY_INTERVAL).await;
                continue;
            }

            refused = None;
            state.change(|seen| seen.resize_error = None);
            if result == Ok(true) {
                state.report_event(EventType::Normal, "ResizeCompleted", &describe(&pod));
                applied = pod;
            }
        } else {
            applied = pod;
        }

        tokio::select! {
            () = changed(&mut assignment) => {}
            () = changed(&mut seen) => {}
        }
    }
}

/// Resizes the pod and its running containers. Returns `false` if the resize still waits for the restart of a
/// container.
async fn apply(state: &PodState, control: &dyn ResourceControl, pod: &Pod) -> Result<bool, String> {
    state.sandbox.resize(pod, Resize::Raise).await?;
    for container in pod.spec.all_containers() {
        let Some(running) = state.running(&container.name) else { continue };
        let sizing = control.compute_sizing(pod, &container.name);

        let is_outdated = state.container(running.slot).sizing.is_some_and(|known| known != sizing);
        if is_outdated && (pod.spec.is_step(&container.name) || !needs_restart(state, running.slot, container)) {
            running.run.resize(pod).await?;
            // Record the new values only for the run that was resized: the container may have been restarted meanwhile.
            let id = Some(running.run.id().container_id);
            state.update(running.slot, |record| {
                if record.container_id == id {
                    record.sizing = Some(sizing);
                }
            });
        }
    }

    if status::is_resizing(pod, &state.seen().borrow()) {
        return Ok(false);
    }
    state.sandbox.resize(pod, Resize::Set).await?;
    Ok(true)
}

/// Returns the message of the Event `ResizeCompleted`, in the form of a kubelet.
fn describe(pod: &Pod) -> String {
    let lists = [("initContainers", &pod.spec.init_containers), ("containers", &pod.spec.containers)];
    let lists = lists.into_iter().filter(|(_, containers)| !containers.is_empty()).map(|(list, containers)| {
        let containers = containers.iter().map(|it| json!({"name": it.name, "resources": it.resources}));
        format!("\"{list}\":{}", json!(containers.collect::<Vec<_>>()))
    });

    let own =
        (pod.spec.resources != Resources::default()).then(|| format!("\"resources\":{}", json!(pod.spec.resources)));
    format!("Pod resize completed: {{{}}}", lists.chain(own).collect::<Vec<_>>().join(","))
}
