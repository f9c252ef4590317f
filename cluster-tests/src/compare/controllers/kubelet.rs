//! [`Kubelets`]: stands in for the kubelets while a scenario is played in the comparison of quiltd's controllers with
//! those of Kubernetes.
//!
//! No container runs. The scripted kubelets only report the status of Pods, and remove Pods that are terminating. A
//! Pod's state follows from words in its image's name, unless a step of the scenario sets it.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::manifest::format_now;
use super::scene::{STRATEGIC_PATCH, Scene};
use super::way::{find_true_condition, has_ended, is_terminating};
use crate::cluster::{elements, text};

/// The exit code of a program that SIGTERM has ended.
const TERMINATED: i32 = 143;

/// The state that a kubelet reports for a Pod's containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProgramState {
    /// The containers have not started, and the kubelet reports nothing.
    Waiting,
    Unready,
    Ready,
    Exited(i32),
}

#[derive(Debug, Default)]
pub(super) struct Kubelets {
    /// The nodes whose kubelets run.
    pub nodes: BTreeSet<String>,
    /// The names of the Pods whose first status the scenario writes itself.
    pub preset: BTreeSet<String>,
    /// The scripts of the Pods, by the Pods' UIDs.
    pub pods: BTreeMap<String, ScriptedPod>,
    /// Whether a request is due or under way.
    pub is_busy: bool,
    /// The number of Pod addresses that have been given out.
    addresses: usize,
}

/// What the kubelet is to do with one Pod, and what it has done.
#[derive(Debug, Default)]
pub(super) struct ScriptedPod {
    /// The state that a step has set. Without one, the name of the image decides.
    pub state: Option<ProgramState>,
    pub restarts: u32,
    /// Whether a step has allowed the removal of the Pod. A Pod with `linger` in its image's name stays terminating
    /// until then.
    pub is_released: bool,
    /// The last report, which is not repeated.
    pub reported: Option<PodReport>,
    is_removed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PodReport {
    state: ProgramState,
    restarts: u32,
    /// Whether the conditions of all of the Pod's readiness gates are true.
    are_gates_open: bool,
}

/// A request that a kubelet has to send.
enum Duty {
    /// Patch the Pod's status with this patch.
    Report(Value),
    /// Delete the Pod with these options.
    Remove(Value),
}

/// Runs the kubelets for one play of a scenario, until a request fails.
pub(super) async fn serve(scene: &Scene) -> Result<Infallible> {
    loop {
        let duties = list_duties(scene);
        scene.kubelets.borrow_mut().is_busy = !duties.is_empty();
        if duties.is_empty() {
            scene.changed.notify_waiters();
            scene.changed.notified().await;
        }

        for (path, duty) in duties {
            let reply = match duty {
                Duty::Report(patch) => scene.patch(&format!("{path}/status"), STRATEGIC_PATCH, &patch).await?,
                Duty::Remove(options) => scene.delete(&path, &options).await?,
            };
            let is_gone =
                matches!(reply.status.as_u16(), 404 | 409) || text(&reply.body["message"]).contains("metadata.uid");
            ensure!(reply.status.is_success() || is_gone, "a kubelet's request for {path} has failed: {}", reply.body);
        }
    }
}

/// Returns the requests that are due, with the paths of their Pods.
fn list_duties(scene: &Scene) -> Vec<(String, Duty)> {
    let mut kubelets = scene.kubelets.borrow_mut();

    let mut duties = Vec::new();
    for pod in scene.mirror.borrow().list("Pod") {
        if let Some(duty) = kubelets.find_duty(pod) {
            let metadata = &pod["metadata"];
            duties.push((
                format!("/api/v1/namespaces/{}/pods/{}", text(&metadata["namespace"]), text(&metadata["name"])),
                duty,
            ));
        }
    }

    duties.sort_by(|left, right| left.0.cmp(&right.0));
    duties
}

impl Kubelets {
    /// Returns the request that is due for a Pod, if any, and notes it as sent.
    fn find_duty(&mut self, pod: &Value) -> Option<Duty> {
        if !self.nodes.contains(pod["spec"]["nodeName"].as_str()?) {
            return None;
        }

        let metadata = &pod["metadata"];
        let script = self.pods.entry(text(&metadata["uid"])).or_default();
        let image = text(&pod["spec"]["containers"][0]["image"]);
        let mut state = script.state.unwrap_or_else(|| state_for_image(&image));

        if is_terminating(pod) && (script.is_released || !image.contains("linger")) {
            // A Pod without a finalizer is removed without a last status. That status would be visible only for an
            // instant, and controllers would race to see it.
            if has_ended(pod) || metadata["finalizers"][0].is_null() {
                if script.is_removed {
                    return None;
                }
                script.is_removed = true;
                return Some(Duty::Remove(json!({"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}})));
            }
            if !matches!(state, ProgramState::Exited(_)) {
                state = ProgramState::Exited(TERMINATED);
            }
        } else if script.state.is_none() && self.preset.contains(&text(&metadata["name"])) {
            return None;
        }

        let is_open = |gate: &Value| find_true_condition(pod, &text(&gate["conditionType"])).is_some();
        let are_gates_open = elements(&pod["spec"]["readinessGates"]).all(is_open);
        let report = PodReport { state, restarts: script.restarts, are_gates_open };
        if has_ended(pod) || state == ProgramState::Waiting || script.reported == Some(report) {
            return None;
        }
        script.reported = Some(report);

        let mut status = build_status(pod, report);
        if pod["status"]["podIP"].is_null() {
            self.addresses += 1;
            let address = format!("10.42.250.{}", self.addresses % 250 + 1);
            json_patch::merge(
                &mut status,
                &json!({"podIP": address, "podIPs": [{"ip": address}], "startTime": format_now()}),
            );
        }
        Some(Duty::Report(json!({"metadata": {"uid": metadata["uid"]}, "status": status})))
    }
}

/// Returns the state that the words in an image's name ask for.
fn state_for_image(image: &str) -> ProgramState {
    let words = [
        ("unready", ProgramState::Unready),
        ("pending", ProgramState::Waiting),
        ("succeed", ProgramState::Exited(0)),
        ("fail", ProgramState::Exited(1)),
    ];
    words.into_iter().find(|(word, _)| image.contains(word)).map_or(ProgramState::Ready, |(_, state)| state)
}

fn build_status(pod: &Value, report: PodReport) -> Value {
    let now = format_now();
    let (phase, state) = match report.state {
        ProgramState::Exited(code) => (
            if code == 0 { "Succeeded" } else { "Failed" },
            json!({"terminated": {"exitCode": code, "startedAt": now, "finishedAt": now}}),
        ),
        _ => ("Running", json!({"running": {"startedAt": now}})),
    };

    let is_ready = report.state == ProgramState::Ready;
    let describe = |container: &Value| {
        json!({"name": container["name"], "image": container["image"], "imageID": "", "ready": is_ready,
            "restartCount": report.restarts, "state": state})
    };
    let containers: Value = elements(&pod["spec"]["containers"]).map(describe).collect();

    let mut conditions = Vec::new();
    for (name, holds) in [("ContainersReady", is_ready), ("Ready", is_ready && report.are_gates_open)] {
        let since = match find_true_condition(pod, name) {
            Some(condition) if holds => condition["lastTransitionTime"].clone(),
            _ => json!(now),
        };
        let status = if holds { "True" } else { "False" };
        conditions.push(
            json!({"type": name, "status": status, "lastTransitionTime": since, "reason": null, "message": null}),
        );
    }

    json!({"phase": phase, "conditions": conditions, "containerStatuses": containers})
}
