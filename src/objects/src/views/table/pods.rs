//! The columns that `kubectl get pods` shows, including the status text that Kubernetes derives from the states of the
//! containers.

use quilt_values::{condition, field, phase};
use serde_json::Value;

use super::{AGE, NAME, Printer, age, cell_or, name, text, unix_seconds, wide};

pub(crate) static PODS: Printer = Printer {
    reads: "spec.containers.name spec.initContainers.name spec.initContainers.restartPolicy spec.nodeName \
        spec.readinessGates status.phase status.reason status.podIP status.podIPs status.nominatedNodeName \
        status.conditions.type status.conditions.status status.conditions.reason \
        status.containerStatuses.ready status.containerStatuses.restartCount \
        status.containerStatuses.state.running status.containerStatuses.state.waiting.reason \
        status.containerStatuses.state.terminated status.containerStatuses.lastState.terminated.finishedAt \
        status.initContainerStatuses.name status.initContainerStatuses.ready \
        status.initContainerStatuses.started status.initContainerStatuses.restartCount \
        status.initContainerStatuses.state status.initContainerStatuses.lastState.terminated.finishedAt",
    columns: &[
        NAME,
        text("Ready", "Ready containers of all containers."),
        text("Status", "Phase of the pod, or a more specific reason."),
        text("Restarts", "Number of container restarts, and time since the last one."),
        AGE,
        wide("IP", "Address of the pod."),
        wide("Node", "Node the pod is bound to."),
        wide("Nominated Node", "Node on which pods are preempted for this one."),
        wide("Readiness Gates", "Passed gates of all readiness gates."),
    ],
    cells,
};

fn cells(pod: &Value, now: i64) -> Vec<Value> {
    let summary = Summary::from_pod(pod);
    let restarts = match summary.last_restart {
        Some(then) if summary.restarts > 0 => {
            format!("{} ({} ago)", summary.restarts, super::duration_text(now.saturating_sub(then)))
        }
        _ => summary.restarts.to_string(),
    };

    let ip = field::items(pod, &["status", "podIPs"])
        .first()
        .and_then(|ip| field::text(ip, &["ip"]))
        .or_else(|| field::text(pod, &["status", "podIP"]))
        .filter(|ip| !ip.is_empty())
        .unwrap_or("<none>");

    vec![
        name(pod),
        format!("{}/{}", summary.ready, summary.total).into(),
        summary.reason.into(),
        restarts.into(),
        age(pod, now),
        ip.into(),
        cell_or(pod, &["spec", "nodeName"], "<none>"),
        cell_or(pod, &["status", "nominatedNodeName"], "<none>"),
        readiness_gates(pod).into(),
    ]
}

fn readiness_gates(pod: &Value) -> String {
    let gates = field::items(pod, &["spec", "readinessGates"]);
    if gates.is_empty() {
        return "<none>".to_owned();
    }
    let passed = gates.iter().filter(|gate| condition::is_true(pod, field::text_or_empty(gate, &["conditionType"])));
    format!("{}/{}", passed.count(), gates.len())
}

/// The values of the columns Ready, Status and Restarts.
#[derive(Debug, Default)]
struct Summary {
    reason: String,
    ready: usize,
    total: usize,
    restarts: i64,
    last_restart: Option<i64>,
}

impl Summary {
    fn from_pod(pod: &Value) -> Self {
        let phase = field::text(pod, &["status", "phase"]).unwrap_or("Unknown");
        let pod_reason = field::text_or_empty(pod, &["status", "reason"]);
        let mut summary = Self {
            reason: if pod_reason.is_empty() { phase } else { pod_reason }.to_owned(),
            total: field::items(pod, &["spec", "containers"]).len(),
            ..Self::default()
        };

        let scheduled = condition::get(pod, "PodScheduled");
        if scheduled.and_then(|scheduled| field::text(scheduled, &["reason"])) == Some("SchedulingGated") {
            "SchedulingGated".clone_into(&mut summary.reason);
        }

        let initializing = summary.add_init_containers(pod);
        if !initializing || condition::is_true(pod, "Initialized") {
            summary.add_containers(pod);
        }

        if field::get(pod, &["metadata", "deletionTimestamp"]).is_some() {
            if pod_reason == "NodeLost" {
                "Unknown".clone_into(&mut summary.reason);
            } else if phase::terminal(phase).is_none() {
                "Terminating".clone_into(&mut summary.reason);
            }
        }

        summary
    }

    /// Records the time of a container's last restart, and returns its restart count.
    fn add_restarts(&mut self, status: &Value) -> i64 {
        let finished = field::text(status, &["lastState", "terminated", "finishedAt"]).and_then(unix_seconds);
        self.last_restart = self.last_restart.max(finished);
        field::int(status, &["restartCount"]).unwrap_or(0)
    }

    /// Counts init containers. Returns whether some of them still have to finish.
    fn add_init_containers(&mut self, pod: &Value) -> bool {
        let containers = field::items(pod, &["spec", "initContainers"]);
        let is_sidecar = |name: &str| {
            let container = containers.iter().find(|container| field::text(container, &["name"]) == Some(name));
            container.is_some_and(|container| field::text(container, &["restartPolicy"]) == Some("Always"))
        };
        self.total += containers.iter().filter(|one| field::text(one, &["restartPolicy"]) == Some("Always")).count();

        let mut sidecar_restarts = 0;
        let mut initializing = false;
        for (index, status) in field::items(pod, &["status", "initContainerStatuses"]).iter().enumerate() {
            let restarts = self.add_restarts(status);
            let sidecar = is_sidecar(field::text_or_empty(status, &["name"]));
            self.restarts += restarts;
            if sidecar {
                sidecar_restarts += restarts;
            }

            let terminated = field::get(status, &["state", "terminated"]);
            if terminated.is_some_and(|state| field::int(state, &["exitCode"]).unwrap_or(0) == 0) {
                continue;
            }
            if sidecar && field::flag(status, &["started"]) {
                self.ready += usize::from(field::flag(status, &["ready"]));
                continue;
            }

            let waiting = field::text_or_empty(status, &["state", "waiting", "reason"]);
            self.reason = match terminated {
                Some(state) => format!("Init:{}", terminated_reason(state)),
                None if !waiting.is_empty() && waiting != "PodInitializing" => format!("Init:{waiting}"),
                None => format!("Init:{index}/{}", containers.len()),
            };
            initializing = true;
            break;
        }

        if !initializing || condition::is_true(pod, "Initialized") {
            // After initialization, only the restarts of sidecars count, not those of other init containers.
            self.restarts = sidecar_restarts;
        }
        initializing
    }

    fn add_containers(&mut self, pod: &Value) {
        let mut running = false;
        // The containers are visited in reverse, so that the first container's reason overwrites the others.
        for status in field::items(pod, &["status", "containerStatuses"]).iter().rev() {
            self.restarts += self.add_restarts(status);
            let waiting = field::text_or_empty(status, &["state", "waiting", "reason"]);
            if !waiting.is_empty() {
                waiting.clone_into(&mut self.reason);
            } else if let Some(state) = field::get(status, &["state", "terminated"]) {
                self.reason = terminated_reason(state);
            } else if field::flag(status, &["ready"]) && field::get(status, &["state", "running"]).is_some() {
                running = true;
                self.ready += 1;
            }
        }

        if self.reason == "Completed" && running {
            if condition::is_true(pod, "Ready") { "Running" } else { "NotReady" }.clone_into(&mut self.reason);
        }
    }
}

fn terminated_reason(state: &Value) -> String {
    let reason = field::text_or_empty(state, &["reason"]);
    let signal = field::int(state, &["signal"]).unwrap_or(0);
    match (reason.is_empty(), signal) {
        (false, _) => reason.to_owned(),
        (true, 0) => format!("ExitCode:{}", field::int(state, &["exitCode"]).unwrap_or(0)),
        (true, signal) => format!("Signal:{signal}"),
    }
}
