//! Tests an agent whose data directory was moved, and an agent whose node got another name than the agent asked for.

use quilt_agent::AgentOptions;
use serde_json::json;

use crate::suite::container;
use crate::support::{Agent, FakeControlPlane, bound_claim, content};

/// The container keeps running during the move, and the agent learns its exit code. The container's next run has all
/// volumes.
#[tokio::test]
async fn the_data_directory_can_move() {
    let plane = FakeControlPlane::start(1).await;
    let [moved, result] = ["moved", "result"].map(|name| plane.directory.path().join(name));
    let script = format!(
        "if [ -e {moved} ]; then cat $QUILT_ROOT/data/inner/note > {result}; exit; fi; \
         echo kept > $QUILT_ROOT/data/inner/note; echo first > {result}; until [ -e {moved}/go ]; do sleep 0.02; done; exit 7",
        moved = moved.display(),
        result = result.display()
    );
    let mounts = json!([{"name": "inner", "mountPath": "/data/inner"}, {"name": "data", "mountPath": "/data"}]);
    let spec = json!({
        "nodeName": "node-a",
        "restartPolicy": "OnFailure",
        "containers": [{"name": "main", "command": ["/bin/sh", "-c", script], "volumeMounts": mounts}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "c"}}, {"name": "inner", "emptyDir": {}}],
    });

    let agent = Agent::start(plane.options("data"));
    plane.place_spec("p", spec, bound_claim("node-a"));
    plane.report("p", "running", |report| report["state"] == "running").await;
    assert_eq!(content(&result).await, "first\n");
    agent.stop().await.expect("stops");

    std::fs::rename(plane.directory.path().join("data"), &moved).expect("moved");
    std::fs::write(moved.join("go"), "").expect("a file");
    let agent = Agent::start(plane.options("moved"));

    let report = plane.report("p", "ended", |report| report["pod_status"]["phase"] == "Succeeded").await;
    assert_eq!(container(&report)["lastState"]["terminated"]["exitCode"], 7, "{report}");
    assert_eq!(content(&result).await, "kept\n");
    agent.stop().await.expect("stops");
}

#[tokio::test]
async fn pods_have_the_name_that_the_node_got() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(AgentOptions { name: Some("Edge-7".to_owned()), ..plane.options("data") });
    let result = plane.directory.path().join("result");
    let env = json!([{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}]);
    let command = json!(["/bin/sh", "-c", format!("echo $NODE > {}", result.display())]);
    let spec = json!({
        "nodeName": "edge-7",
        "restartPolicy": "Never",
        "containers": [{"name": "main", "command": command, "env": env}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "c"}}],
    });

    plane.place_spec("p", spec, bound_claim("edge-7"));
    assert_eq!(content(&result).await, "edge-7\n");
    agent.stop().await.expect("stops");
}

#[tokio::test]
async fn a_node_keeps_its_name() {
    let plane = FakeControlPlane::start(1).await;
    let named = |name: &str| AgentOptions { name: Some(name.to_owned()), ..plane.options("data") };
    for name in ["Edge_7", "Edge_7", "edge_7"] {
        let agent = Agent::start(named(name));
        plane.until("a heartbeat", |state| state.heartbeats.pop()).await;
        agent.stop().await.expect("stops");
    }

    let error = quilt_agent::run(named("edge-8"), std::future::pending()).await.expect_err("another name");
    assert!(error.to_string().contains("has joined as node \"Edge_7\""), "{error}");
}
