//! Pods whose agent restarts while the control plane is down, or in the middle of their termination.

use serde_json::json;

use crate::suite::{Plane, container, wait_until};
use crate::support::{Fault, content};

on_runtimes!(a_container_restarts_while_the_control_plane_is_down:);
on_runtimes!(a_deleted_pod_is_not_restarted_while_the_control_plane_is_down:);

/// Its liveness probe fails after the restart of the agent. The next run has its Secret.
async fn a_container_restarts_while_the_control_plane_is_down(plane: &Plane) {
    let [runs, broken] = ["runs", "broken"].map(|name| plane.directory.path().join(name));
    let script = format!("rm -f {}; echo $KEY >> {}; exec sleep 1000", broken.display(), runs.display());
    let main = json!({"name": "main", "command": ["/bin/sh", "-c", script],
        "env": [{"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}}],
        "livenessProbe": {"exec": {"command": ["test", "!", "-e", broken]}, "periodSeconds": 1, "timeoutSeconds": 60,
            "failureThreshold": 2}});
    let agent = plane.start_agent();
    plane.place_spec("p", json!({"containers": [main]}), json!({"env": {"main": {"KEY": "secret"}}}));
    plane.report("p", "running", |report| report["state"] == "running").await;
    assert_eq!(content(&runs).await, "secret\n");
    agent.stop().await.expect("stops");

    plane.servers[0].set(Fault::Status(503));
    std::fs::write(&broken, "").expect("writes");
    let agent = plane.start_agent();
    wait_until("it runs again", || std::fs::read_to_string(&runs).is_ok_and(|runs| runs == "secret\nsecret\n")).await;
    agent.stop().await.expect("stops");
}

async fn a_deleted_pod_is_not_restarted_while_the_control_plane_is_down(plane: &Plane) {
    let [signals, go] = ["signals", "go"].map(|name| plane.directory.path().join(name));
    let script = format!(
        "trap 'echo TERM >> {0}' TERM; echo up >> {0}; until [ -e {1} ]; do sleep 0.05; done",
        signals.display(),
        go.display()
    );
    let agent = plane.start_agent();
    let main = json!({"name": "main", "command": ["/bin/sh", "-c", script]});
    plane.place_spec("p", json!({"terminationGracePeriodSeconds": 1000, "containers": [main]}), json!({}));
    content(&signals).await;
    plane.report("p", "running", |report| container(report)["ready"] == true).await;
    // As after a deletion by force, nothing in the Pod says that it was deleted.
    plane.change(|state| state.assignments.clear());
    wait_until("it gets the signal", || std::fs::read_to_string(&signals).is_ok_and(|all| all.contains("TERM"))).await;
    agent.stop().await.expect("stops");

    plane.servers[0].set(Fault::Status(503));
    std::fs::write(&go, "").expect("writes");
    let (directory, agent) = (plane.agent_options().data_dir.join("pods/uid-p"), plane.start_agent());
    wait_until("the pod is deleted", || !directory.exists()).await;
    assert_eq!(content(&signals).await.matches("up").count(), 1);
    agent.stop().await.expect("stops");
}
