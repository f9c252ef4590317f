//! Converts between the status of a Pod and the state of its *placement*, the Quilt API's view of that Pod.
//! [`derive_state`] derives the state from a Pod, and [`Report`] writes an agent's report into a Pod.

use quilt_api_types::workloads::PlacementState;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::StoredObject;
use quilt_shares::allowance;
use quilt_values::timestamp::Timestamp;
use quilt_values::{condition, field, phase, well_known};
use serde_json::{Map, Value, json};

use crate::response::refuse;

/// Parses the state in a report.
///
/// # Errors
/// 400 for an unknown state.
pub(crate) fn parse_state(word: &str) -> Result<PlacementState, Problem> {
    PlacementState::parse(word).ok_or_else(|| refuse::unknown_word("state", PlacementState::NAMES, word))
}

/// Returns the state in the form of a condition's `reason`.
const fn condition_reason(state: PlacementState) -> &'static str {
    match state {
        PlacementState::Pending => "Pending",
        PlacementState::Assigned => "Assigned",
        PlacementState::Starting => "Starting",
        PlacementState::Running => "Running",
        PlacementState::Stopped => "Stopped",
        PlacementState::Failed => "Failed",
    }
}

/// Derives the state of a Pod's placement. A Pod's status may not distinguish the states before `running`, so a
/// condition of the Pod can store the state that the agent has reported.
pub(crate) fn derive_state(pod: &Value) -> PlacementState {
    if field::text_or_empty(pod, &["spec", "nodeName"]).is_empty() {
        return PlacementState::Pending;
    }

    let reported = condition::get(pod, well_known::PLACEMENT_STATE);
    let reported = reported.and_then(|condition| {
        PlacementState::parse(&field::text_or_empty(condition, &["reason"]).to_ascii_lowercase())
    });

    match (state_of_status(&pod["status"]), reported) {
        (derived, Some(reported)) if derived.is_before_running() && reported.is_before_running() => reported,
        (derived, _) => derived,
    }
}

fn has_running_container(status: &Value) -> bool {
    let lists = ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"];
    let mut containers = lists.into_iter().flat_map(|list| field::items(status, &[list]));
    containers.any(|container| container["state"]["running"].is_object())
}

fn state_of_status(status: &Value) -> PlacementState {
    match field::text_or_empty(status, &["phase"]) {
        "Succeeded" => return PlacementState::Stopped,
        "Failed" => return PlacementState::Failed,
        _ => {}
    }

    let containers: Vec<&Value> = field::items(status, &["containerStatuses"]).iter().collect();
    let exit_code = |container: &Value| {
        field::get(container, &["state", "terminated"]).map(|end| end["exitCode"].as_i64().unwrap_or(1))
    };
    let waiting_reason = |container: &Value| {
        field::get(container, &["state", "waiting"]).map(|wait| field::text_or_empty(wait, &["reason"]).to_owned())
    };
    let is_failing = |container: &&Value| {
        exit_code(container).is_some_and(|exit_code| exit_code != 0)
            || waiting_reason(container).is_some_and(|reason| well_known::FAILING_REASONS.contains(&reason.as_str()))
    };

    if containers.iter().any(is_failing) {
        return PlacementState::Failed;
    }

    if field::text_or_empty(status, &["phase"]) == "Running" {
        if !containers.is_empty() && containers.iter().all(|container| exit_code(container) == Some(0)) {
            return PlacementState::Stopped;
        }
        let waiting = containers.iter().any(|container| waiting_reason(container).is_some());
        return if waiting { PlacementState::Starting } else { PlacementState::Running };
    }

    let mut reasons = containers.iter().filter_map(|container| waiting_reason(container)).peekable();
    match reasons.peek().map(String::as_str) {
        None if containers.is_empty() => PlacementState::Assigned,
        None | Some("ContainerCreating" | "PodInitializing") => PlacementState::Starting,
        Some(_) => PlacementState::Pending,
    }
}

/// Returns the message of the agent's last report. If there is none, returns why the placement was moved from another
/// node, or why it is not scheduled yet.
pub(crate) fn message(pod: &Value) -> Option<String> {
    let status = &pod["status"];
    let containers = field::items(status, &["containerStatuses"]).iter();
    let of_containers = containers
        .flat_map(|container| {
            ["waiting", "terminated"].map(|state| field::text_or_empty(container, &["state", state, "message"]))
        })
        .find(|message| !message.is_empty());
    let own = Some(field::text_or_empty(status, &["message"])).filter(|message| !message.is_empty());
    if let Some(reported) = own.or(of_containers) {
        return Some(reported.to_owned());
    }

    let moved = field::text(pod, &["metadata", "annotations", well_known::MESSAGE]);
    let found: Vec<&str> = [moved, unscheduled(pod)].into_iter().flatten().filter(|text| !text.is_empty()).collect();
    (!found.is_empty()).then(|| found.join("; "))
}

/// Returns why the Pod cannot be scheduled.
fn unscheduled(pod: &Value) -> Option<&str> {
    let scheduled = condition::get(pod, "PodScheduled")?;
    (scheduled["status"] == "False").then(|| field::text_or_empty(scheduled, &["message"]))
}

/// Returns the first container id in the status of a Pod.
pub(crate) fn container_id(pod: &Value) -> Option<&str> {
    let containers = field::items(pod, &["status", "containerStatuses"]);
    containers.iter().map(|container| field::text_or_empty(container, &["containerID"])).find(|id| !id.is_empty())
}

/// Returns the ids of the GPUs that were assigned to a bound Pod.
pub(crate) fn gpu_ids(pod: &Value) -> Vec<String> {
    let ids = field::text(pod, &["metadata", "annotations", well_known::GPU_IDS]).unwrap_or_default();
    ids.split(',').filter(|id| !id.is_empty()).map(str::to_owned).collect()
}

/// Returns the time of the last visible change of the placement, in Unix seconds.
pub(crate) fn updated_at(pod: &StoredObject) -> u64 {
    let conditions = field::items(&pod.value, &["status", "conditions"]).iter();
    let containers = field::items(&pod.value, &["status", "containerStatuses"]).iter();

    let transitions = conditions.map(|condition| field::text_or_empty(condition, &["lastTransitionTime"]));
    let starts_and_ends = containers.flat_map(|container| {
        [["running", "startedAt"], ["terminated", "finishedAt"]]
            .map(|[state, time]| field::text_or_empty(container, &["state", state, time]))
    });

    let times = transitions.chain(starts_and_ends).filter_map(Timestamp::parse).map(Timestamp::unix_secs);

    times.chain([pod.created_at()]).max().unwrap_or(0)
}

/// A report of an agent about one Pod.
#[derive(Debug)]
pub(crate) struct Report<'a> {
    pub(crate) state: PlacementState,
    /// `None` keeps the old id.
    pub(crate) container_id: Option<&'a str>,
    /// `None` keeps the old message.
    pub(crate) message: Option<&'a str>,
    /// The status of the Pod, from agents that report it.
    pub(crate) pod_status: Option<&'a Map<String, Value>>,
}

/// The fields of a reported status that replace the same fields of the Pod.
const STATUS_FIELDS: [&str; 14] = [
    "observedGeneration",
    "allocatedResources",
    "resources",
    "phase",
    "podIP",
    "podIPs",
    "hostIP",
    "hostIPs",
    "startTime",
    "containerStatuses",
    "initContainerStatuses",
    "ephemeralContainerStatuses",
    "reason",
    "message",
];

impl Report<'_> {
    /// Checks that `state` and `pod_status` do not contradict each other.
    ///
    /// # Errors
    /// 400 with both states.
    pub(crate) fn check(&self, is_terminating: bool) -> Result<(), Problem> {
        let Some(status) = self.pod_status else { return Ok(()) };

        for (field, has_right_type) in [
            ("conditions", Value::is_array as fn(&Value) -> bool),
            ("observedGeneration", Value::is_u64),
            ("allocatedResources", Value::is_object),
            ("resources", Value::is_object),
            ("phase", Value::is_string),
            ("podIP", Value::is_string),
            ("podIPs", Value::is_array),
            ("hostIP", Value::is_string),
            ("hostIPs", Value::is_array),
            ("startTime", Value::is_string),
            ("containerStatuses", Value::is_array),
            ("initContainerStatuses", Value::is_array),
            ("ephemeralContainerStatuses", Value::is_array),
            ("reason", Value::is_string),
            ("message", Value::is_string),
        ] {
            if let Some(value) = status.get(field).filter(|value| !value.is_null())
                && !has_right_type(value)
            {
                let message = format!("pod_status.{field} has the wrong type");
                return Err(refuse::invalid(&format!("pod_status.{field}"), message, &["a v1 PodStatus"], Value::Null));
            }
        }

        let phase = status.get("phase").and_then(Value::as_str).unwrap_or_default();
        if phase.is_empty() {
            return Ok(());
        }

        let status = Value::Object(status.clone());
        let derived = state_of_status(&status);
        let is_consistent = derived == self.state
            || (derived.is_before_running() && self.state.is_before_running())
            // While a container waits for a restart, the phase is `Running`, but the agent may report `stopped` or
            // `failed` for the container's last run.
            || (self.state.is_end() && phase == "Running" && derived != PlacementState::Running)
            // One container of a terminating Pod may have failed while another still runs, and the status then means
            // `failed`. But a report of `stopped` or `failed` removes a terminating Pod, which must not happen before
            // its last container has stopped. So `running` is accepted while any container runs.
            || (is_terminating && self.state == PlacementState::Running && phase == "Running" && has_running_container(&status));
        if is_consistent {
            return Ok(());
        }

        let message = format!("state '{}' contradicts pod_status, which means '{}'", self.state.name(), derived.name());
        Err(refuse::invalid("state", message, &[derived.name()], self.state.name()))
    }

    /// Applies the report to the Pod. Once a Pod has succeeded or failed, its phase does not change any more.
    pub(crate) fn apply(&self, pod: &mut Value, now: &str) {
        let ended = phase::terminal(field::text_or_empty(pod, &["status", "phase"]));
        match self.pod_status {
            Some(status) if status.get("phase").is_some_and(Value::is_string) => self.copy_status(pod, status),
            Some(status) => {
                self.derive_status(pod, now);
                self.copy_status(pod, status);
            }
            None => self.derive_status(pod, now),
        }

        if let Some(phase) = ended {
            field::set(pod, &["status", "phase"], phase);
        }
        match self.message {
            None => {}
            // An empty message removes the old one.
            Some("") => drop(field::remove(pod, &["status", "message"])),
            Some(message) => field::set(pod, &["status", "message"], message),
        }

        if let Some(id) = self.container_id {
            let container = field::items(pod, &["spec", "containers"]).first().cloned().unwrap_or_default();
            if let Some(statuses) = field::ensure_items(pod, &["status", "containerStatuses"]) {
                if statuses.is_empty() {
                    statuses.push(json!({"name": field::text_or_empty(&container, &["name"]),
                        "image": field::text_or_empty(&container, &["image"]), "imageID": "", "ready": false,
                        "restartCount": 0, "state": {"waiting": {"reason": "ContainerCreating"}}}));
                }
                statuses[0]["containerID"] = json!(id);
            }
        }

        // The status may not distinguish the states before `running`. In that case a condition stores the reported
        // state.
        if condition::get(pod, well_known::PLACEMENT_STATE)
            .is_some_and(|condition| condition["reason"] != condition_reason(self.state))
        {
            condition::remove(pod, well_known::PLACEMENT_STATE);
        }
        if ended.is_none() && self.state != PlacementState::Running && derive_state(pod) != self.state {
            let condition = json!({"type": well_known::PLACEMENT_STATE, "status": "True", "reason": condition_reason(self.state), "lastTransitionTime": now});
            condition::set(pod, condition);
        }
    }

    /// Copies the fields and conditions of a reported status into the Pod.
    fn copy_status(&self, pod: &mut Value, reported: &Map<String, Value>) {
        for field in STATUS_FIELDS {
            if let Some(value) = reported.get(field).filter(|value| !value.is_null()) {
                field::set(pod, &["status", field], value.clone());
            }
        }

        let conditions = reported.get("conditions").and_then(Value::as_array);
        // Remove a resize condition that the report lacks, because these two exist only while they are true. Other
        // conditions that it lacks stay, because they may be from other writers.
        for kind in ["PodResizePending", "PodResizeInProgress"] {
            if conditions.is_some_and(|all| all.iter().all(|condition| condition["type"] != kind)) {
                condition::remove(pod, kind);
            }
        }

        for condition in conditions.into_iter().flatten() {
            // Setting a condition compares it with all others, so check that the request has CPU time left. If it has
            // none, the request fails and the report is not stored.
            if allowance::charge().is_err() {
                return;
            }
            if condition["type"].is_string() {
                condition::set(pod, condition.clone());
            }
        }
    }

    /// Derives a status from `state`, for agents that do not report one.
    fn derive_status(&self, pod: &mut Value, now: &str) {
        let restarts = matches!(field::text_or_empty(pod, &["spec", "restartPolicy"]), "" | "Always");
        let (phase, ready) = match self.state {
            PlacementState::Running => ("Running", true),
            PlacementState::Stopped if !restarts => ("Succeeded", false),
            PlacementState::Failed if !restarts => ("Failed", false),
            PlacementState::Stopped | PlacementState::Failed => ("Running", false),
            _ => ("Pending", false),
        };

        let message = self.message.unwrap_or_default();
        let started = field::items(pod, &["status", "containerStatuses"]).first();
        let started = started.and_then(|status| field::text(status, &["state", "running", "startedAt"]));
        let started = started.unwrap_or(now).to_owned();
        let state = match self.state {
            PlacementState::Pending => json!({"waiting": {"reason": "AgentWaiting", "message": message}}),
            PlacementState::Assigned | PlacementState::Starting => {
                json!({"waiting": {"reason": "ContainerCreating", "message": message}})
            }
            PlacementState::Running => json!({"running": {"startedAt": started}}),
            PlacementState::Stopped => {
                json!({"terminated": {"exitCode": 0, "reason": "Completed", "message": message, "startedAt": started, "finishedAt": now}})
            }
            PlacementState::Failed if restarts => {
                json!({"waiting": {"reason": "CrashLoopBackOff", "message": message}})
            }
            PlacementState::Failed => {
                json!({"terminated": {"exitCode": 1, "reason": "Error", "message": message, "startedAt": started, "finishedAt": now}})
            }
        };

        let containers: Vec<Value> = field::items(pod, &["spec", "containers"]).to_vec();
        let old: Vec<Value> = field::items(pod, &["status", "containerStatuses"]).to_vec();
        let statuses: Vec<Value> = containers
            .iter()
            .map(|container| {
                let old = old.iter().find(|old| old["name"] == container["name"]);
                let mut status = json!({"name": container["name"], "image": field::text_or_empty(container, &["image"]), "imageID": "",
                    "ready": ready, "started": ready,
                    "restartCount": old.and_then(|old| old["restartCount"].as_u64()).unwrap_or(0), "state": state});
                if let Some(id) = old.and_then(|old| old.get("containerID")) {
                    status["containerID"] = id.clone();
                }
                status
            })
            .collect();

        let met = if ready { "True" } else { "False" };
        let transition = |kind: &str| json!({"type": kind, "status": met, "lastTransitionTime": now});

        field::set(pod, &["status", "phase"], phase);
        field::set(pod, &["status", "containerStatuses"], statuses);
        if !self.state.is_before_running() && field::get(pod, &["status", "startTime"]).is_none() {
            field::set(pod, &["status", "startTime"], now);
        }

        if !self.state.is_before_running() {
            condition::set(pod, json!({"type": "Initialized", "status": "True", "lastTransitionTime": now}));
        }
        condition::set(pod, transition("Ready"));
        condition::set(pod, transition("ContainersReady"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(policy: &str) -> Value {
        json!({"metadata": {}, "spec": {"nodeName": "n", "restartPolicy": policy, "containers": [{"name": "main", "image": "i"}]},
               "status": {"phase": "Pending", "conditions": [{"type": "PodScheduled", "status": "True"}]}})
    }

    /// Clients see the state that the agent reported, with any restart policy. Later reports without a message or
    /// container id keep the old ones.
    #[test]
    fn reported_states_round_trip() {
        for policy in ["Always", "OnFailure", "Never"] {
            for word in PlacementState::NAMES {
                let state = PlacementState::parse(word).expect("word");
                let mut pod = pod(policy);
                let report = Report { state, container_id: Some("ctr-1"), message: Some("m"), pod_status: None };
                report.apply(&mut pod, "2026-01-01T00:00:00Z");

                assert_eq!(derive_state(&pod), state, "{word} under {policy}: {}", pod["status"]);
                assert_eq!(container_id(&pod), Some("ctr-1"));
                assert_eq!(message(&pod).as_deref(), Some("m"));

                let again = Report { state, container_id: None, message: None, pod_status: None };
                again.apply(&mut pod, "2026-01-01T00:00:09Z");
                assert_eq!(container_id(&pod), Some("ctr-1"), "{word}");
                assert_eq!(message(&pod).as_deref(), Some("m"), "{word}");
                assert_eq!(pod["status"]["conditions"][0]["type"], "PodScheduled");
            }
        }

        assert_eq!(derive_state(&pod("Always")), PlacementState::Assigned);
        assert_eq!(derive_state(&json!({"spec": {}})), PlacementState::Pending);
    }

    #[test]
    fn a_terminal_phase_is_final() {
        for (before, word, status) in [
            ("Succeeded", "failed", json!({"phase": "Failed"})),
            ("Failed", "running", json!({"phase": "Running"})),
            ("Succeeded", "failed", json!({})),
        ] {
            let mut pod = pod("Never");
            pod["status"]["phase"] = json!(before);
            let state = PlacementState::parse(word).expect("word");
            let status = status.as_object().cloned().expect("object");

            Report { state, container_id: None, message: None, pod_status: Some(&status) }.apply(&mut pod, "now");
            assert_eq!(pod["status"]["phase"], before);
        }
    }

    #[test]
    fn a_terminating_pod_may_be_reported_as_running_until_its_last_container_stops() {
        let exited = json!({"state": {"terminated": {"exitCode": 143}}});
        let running = json!({"state": {"running": {}}});
        let is_accepted = |other: &Value, is_terminating| {
            let status = json!({"phase": "Running", "containerStatuses": [exited, other]});
            let state = PlacementState::Running;
            let report = Report { state, container_id: None, message: None, pod_status: status.as_object() };
            report.check(is_terminating).is_ok()
        };

        assert!(is_accepted(&running, true));
        assert!(!is_accepted(&running, false));
        assert!(!is_accepted(&exited, true));
    }

    /// A status that contradicts the state is refused, but it may be less specific.
    #[test]
    fn state_and_status_must_not_contradict() {
        let check = |word: &str, status: Value| {
            let state = PlacementState::parse(word).expect("word");
            let status = status.as_object().cloned().expect("object");
            Report { state, container_id: None, message: None, pod_status: Some(&status) }.check(false).is_ok()
        };

        assert!(check("running", json!({"phase": "Running"})));
        assert!(check("starting", json!({"phase": "Pending"})));
        assert!(check("stopped", json!({"phase": "Succeeded"})));
        assert!(!check("stopped", json!({"phase": "Failed"})));
        assert!(!check("running", json!({"phase": "Pending"})));
        assert!(!check("failed", json!({"phase": "Running", "containerStatuses": [{"state": {"running": {}}}]})));
        let crash =
            json!({"phase": "Running", "containerStatuses": [{"state": {"waiting": {"reason": "CrashLoopBackOff"}}}]});
        assert!(check("failed", crash));
        assert!(!check("running", json!({"phase": 3})));
    }
}
