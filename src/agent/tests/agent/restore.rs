//! Tests an agent whose control plane is restored from a backup, and so has lost what the agent has reported since the
//! backup.

use std::time::Duration;

use quilt_agent::AgentOptions;
use serde_json::{Value, json};

use crate::support::{Agent, FakeControlPlane, Fault, State, content};

fn has_succeeded(report: &Value) -> bool {
    report["pod_status"]["phase"] == "Succeeded"
}

/// A Pod that has finished is reported again and does not run again. This holds while the agent still has the Pod, and
/// also after the Pod was deleted and the agent has restarted.
#[tokio::test]
async fn a_finished_pod_is_reported_again() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(AgentOptions { heartbeat: Duration::from_millis(50), ..plane.options("data") });
    let runs = plane.directory.path().join("runs");
    plane.place("job", "Never", &["/bin/sh", "-c", &format!("echo run >> {}", runs.display())]);
    let mut backup = plane.state(|state| state.assignments["job"].clone());
    backup["pod"]["status"]["phase"] = json!("Running");
    let restore = |state: &mut State| {
        state.assignments.insert("job".to_owned(), backup.clone());
        state.reports.clear();
    };

    let first = plane.report("job", "its end", has_succeeded).await;
    plane.change(restore);
    let again = plane.report("job", "its end again", has_succeeded).await;
    assert_eq!(again, first);

    plane.terminate("job");
    plane.until("its deletion", |state| state.assignments.is_empty().then_some(())).await;
    let directory = plane.directory.path().join("data/pods/uid-job");
    plane.until("its files are gone", |_| (!directory.exists()).then_some(())).await;
    agent.stop().await.expect("stops");

    plane.change(restore);
    let agent = Agent::start(plane.options("data"));
    let again = plane.report("job", "its end after the deletion", has_succeeded).await;
    assert_eq!(again["pod_status"]["containerStatuses"], first["pod_status"]["containerStatuses"]);
    assert_eq!(content(&runs).await, "run\n");
    agent.stop().await.expect("stops");
}

/// A pod that was stopped because it was deleted starts again when the backup brings it back.
#[tokio::test]
async fn a_deleted_pod_that_had_not_finished_runs_again() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(plane.options("data"));

    for _ in 0..2 {
        plane.change(|state| state.reports.clear());
        plane.place("web", "Never", &["/bin/sleep", "1000"]);
        plane.report("web", "running", |report| report["state"] == "running").await;
        plane.terminate("web");
        plane.until("its deletion", |state| state.assignments.is_empty().then_some(())).await;
    }
    agent.stop().await.expect("stops");
}

/// After a lost response the agent sends its status reports again, and a *full* heartbeat, which has the fields that
/// the usual short one omits, such as the kubelet port. It does so because the control plane may have been restored
/// from a backup. That backup may have an older kubelet port, or a deleted Pod whose end the agent has already
/// reported.
#[tokio::test]
async fn an_interruption_makes_the_agent_report_again() {
    let plane = FakeControlPlane::start(1).await;
    plane.place("gone", "Never", &["/bin/true"]);
    plane.change(|state| {
        state.assignments.get_mut("gone").expect("placed")["pod"]["metadata"]["deletionTimestamp"] =
            json!("2030-01-01T00:00:00Z");
    });

    let agent = Agent::start(AgentOptions { heartbeat: Duration::from_millis(50), ..plane.options("data") });
    plane.report("gone", "its end", |report| report["state"] == "failed").await;
    let is_short = |beat: &Value| beat["kubelet_port"].is_null();
    plane.until("a short heartbeat", |state| state.heartbeats.last().filter(|beat| is_short(beat)).cloned()).await;

    plane.servers[0].set(Fault::LoseResponses);
    let before = plane.state(|state| state.heartbeats.len());
    plane.until("lost responses", |state| (state.heartbeats.len() > before + 1).then_some(())).await;
    plane.servers[0].set(Fault::None);

    plane.change(|state| {
        state.heartbeats.clear();
        state.reports.clear();
        state.assignments.get_mut("gone").expect("placed")["pod"]["status"]["phase"] = json!("Running");
    });
    plane.until("a full heartbeat", |state| state.heartbeats.iter().find(|beat| !is_short(beat)).cloned()).await;
    plane.report("gone", "its end again", |report| report["state"] == "failed").await;
    agent.stop().await.expect("stops");
}

/// The node's Kubernetes cluster is deleted from the control plane, so the agent stops the Pod and exits. Then the
/// deletion is undone, and the agent starts again.
#[tokio::test]
async fn a_pod_that_never_restarts_does_not_run_again_after_an_undelete() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(plane.options("data"));
    plane.place("job", "Never", &["/bin/sleep", "1000"]);
    plane.report("job", "running", |report| report["state"] == "running").await;

    plane.change(|state| state.removed = true);
    agent.result().await.expect_err("removed");

    plane.change(|state| {
        state.removed = false;
        state.reports.clear();
    });
    let agent = Agent::start(plane.options("data"));
    assert_eq!(plane.report("job", "any report", |_| true).await["state"], "failed");
    agent.stop().await.expect("stops");
}
