//! Tests Pods whose agent restarts while the control plane is down, and Pods that cannot start.

use serde_json::json;
use tokio::net::TcpListener;

use crate::suite::{Plane, container, wait_until};
use crate::support::{Fault, LIMIT, content};

on_runtimes!(a_container_restarts_while_the_control_plane_is_down:);
on_runtimes!(a_deleted_pod_is_not_restarted_while_the_control_plane_is_down:);
on_runtimes!(pods_that_cannot_start_end:);

/// The container's liveness probe fails after the restart of the agent. The container's next run still gets its Secret.
async fn a_container_restarts_while_the_control_plane_is_down(plane: &Plane) {
    let [runs, broken] = ["runs", "broken"].map(|name| plane.directory.path().join(name));
    let script = format!("rm -f {}; echo $KEY >> {}; exec sleep 1000", broken.display(), runs.display());
    let main = json!({"name": "main", "command": ["/bin/sh", "-c", script],
        "env": [{"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}}],
        "livenessProbe": {"exec": {"command": ["test", "!", "-e", broken]}, "periodSeconds": 1, "timeoutSeconds": 60,
            "failureThreshold": 2}});

    let agent = plane.start_agent();
    plane.place_spec("p", json!({"containers": [main]}), json!({"secrets/default/s": {"data": {"k": "c2VjcmV0"}}}));
    plane.report("p", "running", |report| report["state"] == "running").await;
    assert_eq!(content(&runs).await, "secret\n");
    agent.stop().await.expect("stops");

    plane.servers[0].set(Fault::Status(503));
    std::fs::write(&broken, "").expect("writes");
    let agent = plane.start_agent();
    wait_until("it runs again", || std::fs::read_to_string(&runs).is_ok_and(|runs| runs == "secret\nsecret\n")).await;
    agent.stop().await.expect("stops");
}

/// The container of a deleted Pod exits while the agent is stopped. The restarted agent cannot reach the control plane,
/// but still removes that Pod without restarting it, and leaves another Pod running.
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
    plane.place("other", "Always", &["/bin/sleep", "1000"]);
    let other = plane.report("other", "running", |report| report["state"] == "running").await;
    content(&signals).await;
    plane.report("p", "running", |report| container(report)["ready"] == true).await;

    // The Pod just disappears from the control plane's list of this node's Pods, as after a forced deletion: nothing in
    // the Pod says that it was deleted.
    plane.change(|state| {
        state.assignments.remove("p");
    });
    wait_until("it gets the signal", || std::fs::read_to_string(&signals).is_ok_and(|all| all.contains("TERM"))).await;
    agent.stop().await.expect("stops");

    plane.servers[0].set(Fault::Status(503));
    std::fs::write(&go, "").expect("writes");
    let directory = plane.agent_options().data_dir.join("pods/uid-p");
    let agent = plane.start_agent();
    wait_until("the pod is deleted", || !directory.exists()).await;
    assert_eq!(content(&signals).await.matches("up").count(), 1);

    plane.change(|state| state.reports.clear());
    plane.servers[0].set(Fault::None);
    let report = plane.report("other", "is reported", |_| true).await;
    assert_eq!(container(&report), container(&other));
    agent.stop().await.expect("stops");
}

/// One Pod is rejected because of an unsafe sysctl. Another Pod is deleted while its registry does not answer.
async fn pods_that_cannot_start_end(plane: &Plane) {
    let registry = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let image = format!("{}/silent:1", registry.local_addr().expect("an address"));
    plane.place("pulls", "Always", &["/bin/true"]);
    plane.change(|state| {
        state.assignments.get_mut("pulls").expect("placed")["pod"]["spec"]["containers"][0]["image"] = json!(image);
    });

    let context = json!({"sysctls": [{"name": "kernel.msgmax", "value": "65536"}]});
    plane.place_spec("unsafe", json!({"securityContext": context, "containers": [{"name": "main"}]}), json!({}));

    let agent = plane.start_agent();
    let report = plane.report("unsafe", "rejected", |report| report["pod_status"]["phase"] == "Failed").await;
    assert_eq!(report["pod_status"]["reason"], "SysctlForbidden");

    let _pull = tokio::time::timeout(LIMIT, registry.accept()).await.expect("a pull").expect("accepts");
    plane.terminate("pulls");
    let report = plane.report("pulls", "ended", |report| report["pod_status"]["phase"] == "Failed").await;
    assert_eq!(container(&report)["state"]["terminated"]["reason"], "ContainerStatusUnknown", "the pull has not ended");
    agent.stop().await.expect("stops");
}
