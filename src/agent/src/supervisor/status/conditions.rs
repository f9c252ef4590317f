//! Derives the conditions of a Pod, such as `Initialized` and `Ready`, from its observed state.

use quilt_values::condition::keep_transition_time;
use serde_json::{Value, json};

use super::{Report, Reported, init_containers, is_resizing, list_incomplete};
use crate::pod::{Pod, Refusal};
use crate::supervisor::observation::{EVICTED, Observation, Progress, TERMINATED};

/// A condition's type, whether it is true, its reason and its message.
type Condition = (&'static str, bool, String, String);

pub(super) fn list(pod: &Pod, seen: &Observation, phase: &str, reported: &Reported, now: &str) -> Vec<Value> {
    let mut all = Vec::new();
    let mut add = |kind, is_true, reason: &str, message: String| all.push((kind, is_true, reason.to_owned(), message));

    let incomplete = list_incomplete(pod, seen);
    if incomplete.is_empty() {
        add("Initialized", true, if phase == "Succeeded" { "PodCompleted" } else { "" }, String::new());
    } else {
        let message = format!("containers with incomplete status: [{}]", incomplete.join(" "));
        add("Initialized", false, "ContainersNotInitialized", message);
    }

    let sidecars = init_containers(pod, seen).filter(|(container, _)| seen.has_sandbox && Pod::is_sidecar(container));
    let awaited = sidecars.map(|(_, record)| record).chain(&seen.containers);
    let unready: Vec<&str> = awaited.filter(|record| !record.ready).map(|record| record.name.as_str()).collect();
    let is_active = seen.progress == Progress::Active;
    let (is_ready, reason, message) = match phase {
        "Succeeded" => (false, "PodCompleted", String::new()),
        "Failed" => (false, "PodFailed", String::new()),
        "Running" if incomplete.is_empty() && unready.is_empty() && is_active => (true, "", String::new()),
        _ => (false, "ContainersNotReady", format!("containers with unready status: [{}]", unready.join(" "))),
    };
    add("ContainersReady", is_ready, reason, message.clone());
    let closed_gates = if is_ready { describe_closed_gates(pod) } else { None };
    match closed_gates {
        Some(gates) => add("Ready", false, "ReadinessGatesNotReady", gates),
        None => add("Ready", is_ready, reason, message),
    }

    if seen.has_sandbox {
        add("PodReadyToStartContainers", seen.sandbox.is_some() && is_active, "", String::new());
    }

    if let Some(eviction) = seen.eviction.as_ref().filter(|eviction| [EVICTED, TERMINATED].contains(&&*eviction.reason))
    {
        add("DisruptionTarget", true, "TerminationByKubelet", eviction.message.clone());
    }

    if is_active && (seen.resize_error.is_some() || is_resizing(pod, seen)) {
        let reason = if seen.resize_error.is_some() { "Error" } else { "" };
        add("PodResizeInProgress", true, reason, seen.resize_error.clone().unwrap_or_default());
    }

    if seen.is_restarting && is_active {
        add(
            "AllContainersRestarting",
            true,
            "RestartAllContainersStarted",
            "container exited with restart policy rule".into(),
        );
    } else if reported.conditions.iter().any(|known| known["type"] == "AllContainersRestarting") {
        add("AllContainersRestarting", false, "", String::new());
    }

    // The agent sets `PodScheduled` too, because no scheduler has seen a Pod that was created with a `nodeName`.
    add("PodScheduled", true, "", String::new());

    let generation = seen.has_sandbox.then_some(pod.metadata.generation);
    all.into_iter().map(|condition| to_value(condition, generation, reported, now)).collect()
}

/// Adds the condition that says why the node has not accepted a resize of the Pod.
pub(crate) fn add_pending_resize(report: &mut Report, pod: &Pod, refusal: &Refusal, reported: &Reported, now: &str) {
    let condition = ("PodResizePending", true, refusal.reason.clone(), refusal.message.clone());
    let mut condition = to_value(condition, Some(pod.metadata.generation), reported, now);
    condition["lastProbeTime"] = condition["lastTransitionTime"].clone();
    quilt_values::field::push(&mut report.pod_status, &["conditions"], condition);
}

/// Describes the readiness gates of the Pod that are not true, if there are any.
fn describe_closed_gates(pod: &Pod) -> Option<String> {
    let closed = pod.spec.readiness_gates.iter().map(|gate| &gate.condition_type).filter_map(|kind| {
        match pod.find_condition(kind) {
            Some("True") => None,
            Some(status) => Some(format!("the status of pod readiness gate {kind:?} is not \"True\", but {status}")),
            None => Some(format!("corresponding condition of pod readiness gate {kind:?} does not exist.")),
        }
    });
    Some(closed.collect::<Vec<_>>().join(", ")).filter(|message| !message.is_empty())
}

/// Encodes a condition. It keeps its transition time from `reported` if its status has not changed.
fn to_value(condition: Condition, generation: Option<i64>, reported: &Reported, now: &str) -> Value {
    let (kind, is_true, reason, message) = condition;
    let mut condition =
        json!({"type": kind, "status": if is_true { "True" } else { "False" }, "lastTransitionTime": now});
    for (field, text) in [("reason", reason), ("message", message)].into_iter().filter(|(_, text)| !text.is_empty()) {
        condition[field] = text.into();
    }

    if let Some(generation) = generation {
        condition["observedGeneration"] = generation.into();
    }

    if let Some(previous) = reported.conditions.iter().find(|previous| previous["type"] == kind) {
        keep_transition_time(&mut condition, previous);
    }
    condition
}
