//! Tests that the agent does not treat a Pod as gone when it cannot parse the Pod's spec, or cannot read its own record
//! of the Pod on disk.

use quilt_agent::{AgentError, AgentOptions, OnShutdown};
use serde_json::json;

use crate::support::{Agent, FakeControlPlane};

#[tokio::test]
async fn a_pod_outlives_a_version_that_cannot_be_read() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(AgentOptions { on_shutdown: OnShutdown::StopPods, ..plane.options("data") });
    plane.place("p", "Always", &["sleep", "1000"]);
    plane.report("p", "running", |report| report["state"] == "running").await;

    plane.change(|state| state.assignments.get_mut("p").expect("placed")["pod"]["spec"]["containers"] = json!(7));
    plane.place("later", "Always", &["sleep", "1000"]);
    plane.report("later", "running", |report| report["state"] == "running").await;
    assert_eq!(plane.state(|state| state.reports["p"].last().expect("a report")["state"].clone()), "running");

    plane.terminate("p");
    plane.until("the Pod has ended", |state| (!state.assignments.contains_key("p")).then_some(())).await;
    agent.stop().await.expect("stops");
}

#[tokio::test]
async fn the_agent_does_not_start_without_the_record_of_a_pod() {
    let plane = FakeControlPlane::start(1).await;
    let pods = plane.directory.path().join("data/pods");
    std::fs::create_dir_all(&pods).expect("a directory");
    // Make the Pod's directory unreadable by making it a link to itself, through which not even root can read.
    std::os::unix::fs::symlink("uid-p", pods.join("uid-p")).expect("a link");

    let error = Agent::start(plane.options("data")).result().await.expect_err("an error");
    assert!(matches!(&error, AgentError::File { path, .. } if path.iter().any(|part| part == "uid-p")), "{error}");
    assert!(error.hint().is_some_and(|hint| hint.contains("record of a Pod")));
}
