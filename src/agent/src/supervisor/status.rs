//! Derives the [`Report`] for the control plane from the [`Observation`] of a pod: its phase, conditions and container
//! statuses. Nothing here does I/O.

mod conditions;
mod containers;

use std::net::IpAddr;

use quilt_api_types::workloads::PlacementState;
use quilt_values::amounts::List;
use quilt_values::phase;
use quilt_values::well_known::FAILING_REASONS;
use serde_json::{Value, json};

pub(crate) use self::conditions::add_pending_resize;
use crate::pod::{AfterExit, Container, Pod, Resources};
use crate::supervisor::observation::{
    ContainerRecord, ContainerState, DEADLINE_EXCEEDED, Eviction, Observation, Progress,
};

/// The status of a pod as the agent sends it to the control plane.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Report {
    pub(crate) state: PlacementState,
    pub(crate) container_id: Option<String>,
    pub(crate) message: String,
    pub(crate) pod_status: Value,
}

impl Report {
    /// Whether `state` is `Stopped` or `Failed`. After such a report the control plane deletes a terminating pod.
    pub(crate) fn has_ended(&self) -> bool {
        self.state.is_end()
    }
}

/// The status that the control plane has. The next report must not contradict it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Reported {
    conditions: Vec<Value>,
    ended_phase: Option<&'static str>,
}

impl Reported {
    pub(crate) fn from_pod(pod: &Pod) -> Self {
        Self { conditions: pod.conditions.clone(), ended_phase: pod.ended_phase() }
    }

    pub(crate) fn update(&mut self, report: &Report) {
        self.conditions = report.pod_status["conditions"].as_array().cloned().unwrap_or_default();
        let ended = report.pod_status["phase"].as_str().and_then(phase::terminal);
        self.ended_phase = self.ended_phase.or(ended);
    }
}

/// Builds the next report. Conditions that differ from `reported` get `now` as their transition time. A pod that has
/// succeeded or failed never changes its phase.
pub(crate) fn report(pod: &Pod, seen: &Observation, node: IpAddr, reported: &Reported, now: &str) -> Report {
    let phase = reported.ended_phase.or_else(|| pod.ended_phase()).unwrap_or_else(|| phase(pod, seen));

    if let Some(Eviction { reason, message, is_rejection: true, .. }) = &seen.eviction {
        let message = format!("Pod was rejected: {message}");
        let pod_status = json!({"phase": phase, "reason": reason, "message": message, "startTime": seen.started_at,
            "observedGeneration": pod.metadata.generation});
        return Report { state: state(phase, seen), container_id: None, message, pod_status };
    }

    let mut status = json!({
        "phase": phase,
        "conditions": conditions::list(pod, seen, phase, reported, now),
        "hostIP": node,
        "startTime": seen.started_at,
    });
    containers::add_statuses(&mut status, pod, seen, phase);

    let shares_node_address = !seen.has_sandbox || pod.spec.host_network;
    let address = if shares_node_address { Some(seen.address.unwrap_or(node)) } else { seen.address };
    if let Some(address) = address {
        status["podIP"] = json!(address);
        status["podIPs"] = json!([{"ip": address}]);
    }

    if seen.has_sandbox {
        status["hostIPs"] = json!([{"ip": node}]);
        status["observedGeneration"] = json!(pod.metadata.generation);
        if pod.spec.resources != Resources::default() {
            status["allocatedResources"] = List::Requests.with_overhead(&pod.object["spec"]).to_value();
            if !is_resizing(pod, seen) {
                status["resources"] = json!(pod.spec.resources);
            }
        }
    }

    let failure = match (&seen.eviction, seen.progress) {
        _ if phase != "Failed" => None,
        (Some(Eviction { reason, message, .. }), _) => Some((reason.as_str(), message.as_str())),
        (None, Progress::DeadlineExceeded) => Some(("DeadlineExceeded", DEADLINE_EXCEEDED)),
        (None, _) => None,
    };
    let message = failure.map_or_else(|| message(pod, seen), |(_, message)| message.to_owned());
    // Set the message even if it is empty, because that clears an earlier message in the control plane. An absent
    // message would not.
    status["message"] = json!(message);
    if let Some((reason, _)) = failure {
        status["reason"] = json!(reason);
    }

    Report {
        state: state(phase, seen),
        container_id: status["containerStatuses"][0]["containerID"].as_str().map(str::to_owned),
        message,
        pod_status: status,
    }
}

/// Whether a container that runs does not have its new requests and limits yet.
pub(super) fn is_resizing(pod: &Pod, seen: &Observation) -> bool {
    let mut running = seen.records().filter(|record| record.is_running());
    running.any(|record| record.sizing.as_ref().is_some_and(|sizing| *sizing != pod.sizing_of(&record.name)))
}

/// The phase as a kubelet determines it: Pending until all containers have started, Running while any of them runs or
/// will be restarted, then Succeeded or Failed. A running sidecar keeps the Pod Running, but its exit code does not
/// matter.
fn phase(pod: &Pod, seen: &Observation) -> &'static str {
    let failed = |record: &ContainerRecord| record.termination().is_none_or(|end| end.exit_code != 0);
    let is_evicted = seen.eviction.is_some();
    let has_ended = seen.progress != Progress::Active || seen.eviction.as_ref().is_some_and(|it| it.is_rejection);

    if seen.progress == Progress::DeadlineExceeded || (is_evicted && has_ended) {
        return "Failed";
    }
    if seen.progress == Progress::Stopped {
        return if seen.containers.iter().any(failed) { "Failed" } else { "Succeeded" };
    }

    if !list_incomplete(pod, seen).is_empty() {
        let init_failed = seen.progress == Progress::Done
            && init_containers(pod, seen).any(|(container, record)| {
                let ended_badly = matches!(&record.state, ContainerState::Terminated(end) if end.exit_code != 0);
                ended_badly && !Pod::is_sidecar(container)
            });
        return if init_failed { "Failed" } else { "Pending" };
    }

    let mut ended = 0;
    for record in &seen.containers {
        match record.state {
            ContainerState::Running { .. } => {}
            ContainerState::Terminated(_) => ended += 1,
            // The container will be restarted.
            ContainerState::Waiting { .. } if record.last.is_some() => {}
            ContainerState::Waiting { .. } => return "Pending",
        }
    }

    let sidecars_run = seen.init.iter().any(ContainerRecord::is_running);
    let restarts = |record: &ContainerRecord| {
        record.termination().is_some_and(|end| pod.after_exit(&record.name, end.exit_code) == AfterExit::Restart)
    };
    if ended < seen.containers.len()
        || sidecars_run
        || is_evicted
        || seen.is_restarting
        || seen.containers.iter().any(restarts)
    {
        return "Running";
    }
    if seen.containers.iter().any(failed) { "Failed" } else { "Succeeded" }
}

fn init_containers<'a>(
    pod: &'a Pod,
    seen: &'a Observation,
) -> impl Iterator<Item = (&'a Container, &'a ContainerRecord)> {
    pod.spec.init_containers.iter().zip(&seen.init)
}

/// Returns the state of the pod's *placement*, which is the object that stands for a pod in quiltd's own REST API.
///
/// A container that waits for a restart is `failed` or `stopped`, depending on its last exit code. A container that
/// this host cannot run is `pending`.
fn state(phase: &str, seen: &Observation) -> PlacementState {
    let containers = &seen.containers;
    let waits_after_error =
        |record: &ContainerRecord| waiting_reason(record).is_some_and(|reason| FAILING_REASONS.contains(&reason));
    let failed =
        |record: &ContainerRecord| matches!(&record.state, ContainerState::Terminated(end) if end.exit_code != 0);
    let succeeded = |record: &ContainerRecord| record.termination().is_some_and(|end| end.exit_code == 0);

    match phase {
        "Succeeded" => PlacementState::Stopped,
        "Failed" => PlacementState::Failed,
        "Running" if containers.iter().all(succeeded) => PlacementState::Stopped,
        _ if containers.iter().any(|record| waits_after_error(record) || failed(record)) => PlacementState::Failed,
        "Running" if containers.iter().any(|record| matches!(record.state, ContainerState::Waiting { .. })) => {
            PlacementState::Starting
        }
        "Running" => PlacementState::Running,
        _ => {
            let creating = |reason: &str| reason == "ContainerCreating" || reason == "PodInitializing";
            let waits_for_host =
                |record: &ContainerRecord| waiting_reason(record).is_some_and(|reason| !creating(reason));
            if seen.init.iter().chain(containers).any(waits_for_host) {
                PlacementState::Pending
            } else {
                PlacementState::Starting
            }
        }
    }
}

fn waiting_reason(record: &ContainerRecord) -> Option<&str> {
    match &record.state {
        ContainerState::Waiting { reason, .. } => Some(reason),
        _ => None,
    }
}

/// Lists the init containers that are not done. A Pod stays initialized once its main containers have started, even if
/// a sidecar exits. It is not initialized while its other init containers run again.
fn list_incomplete<'a>(pod: &'a Pod, seen: &'a Observation) -> Vec<&'a str> {
    let has_started =
        |record: &ContainerRecord| record.last.is_some() || !matches!(record.state, ContainerState::Waiting { .. });
    let has_started = seen.containers.iter().any(has_started);

    let is_done = |(container, record): &(&Container, &ContainerRecord)| {
        if Pod::is_sidecar(container) { record.started || has_started } else { record.has_succeeded() }
    };
    init_containers(pod, seen).filter(|one| !is_done(one)).map(|(_, record)| record.name.as_str()).collect()
}

/// Describes the first container with a problem; empty if there is none.
fn message(pod: &Pod, seen: &Observation) -> String {
    // A sidecar that has exited is no problem: it was stopped, or will be restarted.
    let exited_sidecar = |(container, record): &(&Container, &ContainerRecord)| {
        Pod::is_sidecar(container) && matches!(record.state, ContainerState::Terminated(_))
    };
    let init = init_containers(pod, seen).filter(|one| !exited_sidecar(one)).map(|(_, record)| record);

    for record in init.chain(&seen.containers) {
        match &record.state {
            ContainerState::Waiting { reason, message }
                if reason != "PodInitializing" && reason != "ContainerCreating" =>
            {
                return match message {
                    Some(message) => format!("container \"{}\": {reason}: {message}", record.name),
                    None => format!("container \"{}\": {reason}", record.name),
                };
            }
            ContainerState::Terminated(end) if end.exit_code != 0 => {
                let detail = end.message.as_deref().unwrap_or(&end.reason);
                return format!("container \"{}\" exited with code {}: {detail}", record.name, end.exit_code);
            }
            _ => {}
        }
    }
    String::new()
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use serde_json::json;

    use super::{Reported, report};
    use crate::pod::Pod;
    use crate::supervisor::observation::{
        ContainerRecord, ContainerState, Eviction, Observation, Progress, Termination,
    };

    const NODE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    fn pod(policy: &str) -> Pod {
        Pod::parse(&json!({
            "metadata": {"namespace": "default", "name": "web", "uid": "u-1"},
            "spec": {"restartPolicy": policy, "containers": [{"name": "main", "image": "i"}]},
        }))
        .expect("a pod")
    }

    fn exited(exit_code: i32) -> Termination {
        Termination {
            exit_code,
            signal: None,
            reason: "Error".into(),
            message: None,
            started_at: "2026-01-08T10:00:00Z".into(),
            finished_at: "2026-01-08T10:00:01Z".into(),
            container_id: None,
        }
    }

    fn check(policy: &str, state: ContainerState, last: Option<Termination>, expect: (&str, &str)) {
        let pod = pod(policy);
        let mut record = ContainerRecord::waiting(&pod.spec.containers[0], "ContainerCreating");
        record.ready = matches!(state, ContainerState::Running { .. });
        record.state = state;
        record.last = last;
        let seen = Observation { containers: vec![record], progress: Progress::Active, ..Observation::default() };

        let report = report(&pod, &seen, NODE, &Reported::default(), "2026-01-08T10:00:02Z");
        let phase = report.pod_status["phase"].as_str().expect("a phase");
        assert_eq!((phase, report.state.name()), expect, "{policy}");
    }

    /// The phase of the Pod and the state of the placement, for each state of a container and each restart policy.
    #[test]
    fn phase_and_state_follow_the_containers() {
        let waiting = |reason: &str| ContainerState::Waiting { reason: reason.into(), message: None };
        let running = ContainerState::Running { started_at: "2026-01-08T10:00:00Z".into(), process: None };

        check("Always", waiting("ContainerCreating"), None, ("Pending", "starting"));
        check("Always", waiting("ImageNotRunnable"), None, ("Pending", "pending"));
        check("Always", waiting("CreateContainerConfigError"), None, ("Pending", "failed"));
        check("Always", running, Some(exited(1)), ("Running", "running"));
        check("Always", waiting("CrashLoopBackOff"), Some(exited(1)), ("Running", "failed"));
        check("Always", waiting("CrashLoopBackOff"), Some(exited(0)), ("Running", "stopped"));
        check("Never", ContainerState::Terminated(exited(0)), None, ("Succeeded", "stopped"));
        check("Never", ContainerState::Terminated(exited(3)), None, ("Failed", "failed"));
        check("OnFailure", ContainerState::Terminated(exited(0)), None, ("Succeeded", "stopped"));
        check("OnFailure", waiting("CrashLoopBackOff"), Some(exited(3)), ("Running", "failed"));
    }

    /// A container that is replaced because its image has changed does not end its Pod.
    #[test]
    fn a_container_that_waits_for_its_next_run_keeps_the_pod_running() {
        let waiting = |reason: &str| ContainerState::Waiting { reason: reason.into(), message: None };
        check("Never", waiting("ContainerCreating"), Some(exited(143)), ("Running", "starting"));
        check("OnFailure", waiting("ErrImagePull"), Some(exited(143)), ("Running", "failed"));
    }

    #[test]
    fn a_pod_has_no_address_before_its_sandbox() {
        let pod = pod("Always");
        let mut seen = crate::supervisor::record::not_started(&pod, true);
        let status = |seen: &Observation| {
            let status = report(&pod, seen, NODE, &Reported::default(), "2026-01-08T10:00:00Z").pod_status;
            json!([status["podIP"], status["podIPs"], status["conditions"][3]["status"]])
        };

        assert_eq!(status(&seen), json!([null, null, "False"]));

        seen.sandbox = Some("s".into());
        seen.address = "10.42.0.2".parse().ok();
        assert_eq!(status(&seen), json!(["10.42.0.2", [{"ip": "10.42.0.2"}], "True"]));
    }

    /// An evicted pod fails even if its container exits with 0 at the signal.
    #[test]
    fn an_evicted_pod_fails() {
        let pod = pod("Never");
        let mut seen = crate::supervisor::record::not_started(&pod, true);
        seen.eviction = Some(Eviction { reason: "Evicted".into(), message: "low".into(), ..Eviction::default() });
        seen.containers[0].state = ContainerState::Terminated(exited(0));

        let status = |seen: &Observation| {
            let status = report(&pod, seen, NODE, &Reported::default(), "2026-01-08T10:00:00Z").pod_status;
            json!([status["phase"], status["reason"], status["message"], status["conditions"][4]["type"]])
        };

        assert_eq!(status(&seen), json!(["Running", null, "", "DisruptionTarget"]));
        seen.progress = Progress::Done;
        assert_eq!(status(&seen), json!(["Failed", "Evicted", "low", "DisruptionTarget"]));
    }

    /// While a sidecar runs, the Pod stays Running. After that its phase depends only on the main container, and never
    /// changes again.
    #[test]
    fn exit_codes_of_sidecars_do_not_affect_the_phase() {
        let running = || ContainerState::Running { started_at: "2026-01-08T10:00:00Z".into(), process: None };
        let done = |code| ContainerState::Terminated(exited(code));
        for (policy, code, expected) in [
            ("Never", 0, ("Succeeded", "stopped")),
            ("Never", 3, ("Failed", "failed")),
            ("OnFailure", 0, ("Succeeded", "stopped")),
            ("OnFailure", 3, ("Running", "failed")),
        ] {
            let pod = Pod::parse(&json!({
                "metadata": {"namespace": "default", "name": "web", "uid": "u-1"},
                "spec": {"restartPolicy": policy, "containers": [{"name": "main"}],
                    "initContainers": [{"name": "side", "restartPolicy": "Always"}]},
            }))
            .expect("a pod");

            let mut side = ContainerRecord::waiting(&pod.spec.init_containers[0], "PodInitializing");
            let mut main = ContainerRecord::waiting(&pod.spec.containers[0], "PodInitializing");
            side.state = running();
            side.started = true;
            main.state = done(code);
            let mut seen = Observation { init: vec![side], containers: vec![main], ..Observation::default() };

            let mut reported = Reported::default();
            let mut next = |seen: &Observation| {
                let report = report(&pod, seen, NODE, &reported, "2026-01-08T10:00:02Z");
                reported.update(&report);
                let initialized = report.pod_status["conditions"][0].clone();
                assert_eq!((&initialized["type"], &initialized["status"]), (&json!("Initialized"), &json!("True")));
                (report.pod_status["phase"].as_str().expect("a phase").to_owned(), report.state.name(), report.message)
            };

            assert_eq!(next(&seen).0, "Running", "{policy} {code}: the sidecar still runs");

            seen.init[0].state = done(143);
            seen.init[0].started = false;
            for progress in [Progress::Active, Progress::Done] {
                seen.progress = progress;
                let (phase, state, message) = next(&seen);
                assert_eq!((phase.as_str(), state), expected, "{policy} {code}");
                assert!(!message.contains("side"), "{message}");
            }
            if expected.0 != "Running" {
                // Later observations do not change the phase.
                seen.containers[0].state = done(3 - code);
                seen.progress = Progress::Stopped;
                assert_eq!(next(&seen).0, expected.0);
            }
        }
    }

    /// A Pod is ready if its containers are, and if the conditions of all readiness gates are present and true.
    #[test]
    fn a_pod_is_not_ready_before_its_readiness_gates() {
        let gates = json!([{"conditionType": "example.com/lb"}, {"conditionType": "example.com/dns"}]);
        let open = |kind: &str| json!({"type": kind, "status": "True"});
        let closed = |kind: &str| json!({"type": kind, "status": "False"});
        let lb = "example.com/lb";
        let dns = "example.com/dns";

        for (containers, conditions, expected) in [
            (true, json!([]), ("True", "False", json!("ReadinessGatesNotReady"))),
            (true, json!([open(lb)]), ("True", "False", json!("ReadinessGatesNotReady"))),
            (true, json!([open(lb), closed(dns)]), ("True", "False", json!("ReadinessGatesNotReady"))),
            (true, json!([open(lb), open(dns)]), ("True", "True", json!(null))),
            (false, json!([open(lb), open(dns)]), ("False", "False", json!("ContainersNotReady"))),
        ] {
            let pod = Pod::parse(&json!({
                "metadata": {"namespace": "default", "name": "web", "uid": "u-1"},
                "spec": {"readinessGates": gates, "containers": [{"name": "main", "image": "i"}]},
                "status": {"conditions": conditions},
            }))
            .expect("a pod");

            let mut record = ContainerRecord::waiting(&pod.spec.containers[0], "ContainerCreating");
            record.ready = containers;
            record.state = ContainerState::Running { started_at: "2026-01-08T10:00:00Z".into(), process: None };
            let seen = Observation { containers: vec![record], ..Observation::default() };

            let status = report(&pod, &seen, NODE, &Reported::default(), "2026-01-08T10:00:02Z").pod_status;
            let condition = |condition_type: &str| {
                let all = status["conditions"].as_array().expect("a list").iter();
                all.clone().find(|condition| condition["type"] == condition_type).expect("present").clone()
            };

            let all = condition("ContainersReady");
            let ready = condition("Ready");
            let value = |condition: &serde_json::Value| condition["status"].as_str().expect("a text").to_owned();
            assert_eq!((value(&all).as_str(), value(&ready).as_str(), ready["reason"].clone()), expected, "{status}");
        }
    }

    #[test]
    fn unchanged_conditions_keep_their_transition_time() {
        let pod = pod("Always");
        let seen = Observation {
            containers: vec![ContainerRecord::waiting(&pod.spec.containers[0], "ContainerCreating")],
            ..Observation::default()
        };

        let first = report(&pod, &seen, NODE, &Reported::default(), "2026-01-08T10:00:00Z");
        let mut reported = Reported::default();
        reported.update(&first);
        let second = report(&pod, &seen, NODE, &reported, "2026-01-08T11:00:00Z");

        assert_eq!(first.pod_status, second.pod_status);
    }

    /// `kubectl logs --previous` shows the run that has crashed last, also before the first restart.
    #[test]
    fn the_previous_run_is_the_last_one_that_has_ended() {
        let mut record = ContainerRecord::waiting(&pod("Always").spec.containers[0], "ContainerCreating");
        assert_eq!(record.previous_run(), None);

        for run in 0..3 {
            record.enter(ContainerState::Running { started_at: String::new(), process: None });
            record.restart_count = run;
            assert_eq!(record.previous_run(), run.checked_sub(1));
            record.enter(ContainerState::Terminated(exited(1)));
            record.enter(ContainerState::Waiting { reason: "CrashLoopBackOff".into(), message: None });
            assert_eq!(record.previous_run(), Some(run));
        }
    }
}
