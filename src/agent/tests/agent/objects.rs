//! How an agent gets its Pods and what they refer to.

use quilt_agent::{AgentOptions, OnShutdown};
use serde_json::{Value, json};

use crate::support::{Agent, FakeControlPlane};

fn mount(paths: usize) -> Value {
    let items: Vec<Value> = (0..paths).map(|at| json!({"key": "k", "path": format!("f{at}")})).collect();
    json!({
        "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "main", "command": ["sleep", "1000"]}],
        "volumes": [{"name": "v", "configMap": {"name": "large", "items": items}}],
    })
}

/// An object is read once for all Pods and all replicas. A Pod that names it too often waits, and the others run.
#[tokio::test]
async fn each_object_is_read_once() {
    let plane = FakeControlPlane::start(2).await;
    let agent = Agent::start(AgentOptions { on_shutdown: OnShutdown::StopPods, ..plane.options("agent") });
    let large = json!({"configmaps/default/large": {"data": {"k": "x".repeat(100 << 10)}}});
    plane.place_spec("greedy", mount(1_000), large.clone());
    plane.place_spec("first", mount(2), large.clone());
    plane.report("first", "running", |report| report["state"] == "running").await;
    plane.report("greedy", "waiting", |report| report.to_string().contains("exceed 32 MiB")).await;
    plane.servers[0].kill();
    plane.place_spec("second", mount(2), large);
    plane.report("second", "running", |report| report["state"] == "running").await;
    let mut fetched = plane.state(|state| state.fetched.clone());
    fetched.sort();
    assert_eq!(
        fetched,
        ["configmaps/default/large", "pods/default/first", "pods/default/greedy", "pods/default/second"]
    );
    agent.stop().await.expect("stops");
}

/// With replicas of 0.3.0 it keeps its Pods, and it goes on when they are upgraded.
#[tokio::test]
async fn an_agent_waits_for_the_upgrade_of_a_replica() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(plane.options("agent"));
    plane.place("p", "Always", &["sleep", "1000"]);
    let first = plane.report("p", "running", |report| report["state"] == "running").await;
    agent.stop().await.expect("stops");

    plane.change(|state| (state.is_outdated, state.requests) = (true, Vec::new()));
    let agent = Agent::start(AgentOptions { on_shutdown: OnShutdown::StopPods, ..plane.options("agent") });
    let polls =
        |state: &mut crate::support::State| state.requests.iter().filter(|it| it.2.ends_with("/revisions")).count();
    plane.until("it asks again", |state| (polls(state) > 2).then_some(())).await;
    plane.change(|state| state.is_outdated = false);
    plane.place("next", "Always", &["sleep", "1000"]);
    plane.report("next", "running", |report| report["state"] == "running").await;
    let last = plane.state(|state| state.reports["p"].last().cloned()).expect("a report");
    assert_eq!((&last["state"], &last["container_id"]), (&first["state"], &first["container_id"]));
    agent.stop().await.expect("stops");
}
