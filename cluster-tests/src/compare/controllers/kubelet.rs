//! [`Kubelets`]: a script that stands in for the kubelets of a run. It reports the status of Pods, and removes them.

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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProgramState {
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
    /// The Pods by their UIDs.
    pub pods: BTreeMap<String, ScriptedPod>,
    /// Whether a request is due or under way.
    pub is_busy: bool,
    addresses: usize,
}

#[derive(Debug, Default)]
pub(super) struct ScriptedPod {
    /// What a step has ordered. Otherwise the image decides.
    pub state: Option<ProgramState>,
    pub restarts: u32,
    pub is_released: bool,
    pub reported: Option<PodReport>,
    is_removed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PodReport {
    state: ProgramState,
    restarts: u32,
    are_gates_open: bool,
}

enum Duty {
    Report(Value),
    Remove(Value),
}

/// Runs the kubelets of a scene until a request fails.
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
    fn find_duty(&mut self, pod: &Value) -> Option<Duty> {
        if !self.nodes.contains(pod["spec"]["nodeName"].as_str()?) {
            return None;
        }
        let metadata = &pod["metadata"];
        let script = self.pods.entry(text(&metadata["uid"])).or_default();
        let image = text(&pod["spec"]["containers"][0]["image"]);
        let mut state = script.state.unwrap_or_else(|| read_state(&image));

        if is_terminating(pod) && (script.is_released || !image.contains("linger")) {
            // Without a finalizer the last status would be visible for an instant, and controllers would race for it.
            if has_ended(pod) || metadata["finalizers"][0].is_null() {
                if std::mem::replace(&mut script.is_removed, true) {
                    return None;
                }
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

fn read_state(image: &str) -> ProgramState {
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
