//! Tests what only the simulated runtime does, which reports Pods as running without starting any program.

use quilt_agent::{AgentOptions, RuntimeKind};
use serde_json::json;

use crate::suite::{container, output};
use crate::support::{Agent, FakeControlPlane};

/// A pod is ready although its program and its Secret are missing and its probe would fail. It leaves nothing on the host.
#[tokio::test]
async fn the_simulated_runtime_runs_nothing() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(AgentOptions { runtime: RuntimeKind::Simulated, ..plane.options("data") });
    let on_host = plane.directory.path().join("on-host");
    let main = json!({"name": "main", "command": ["/no/such/program"], "readinessProbe": {"exec": {"command": ["false"]}},
        "lifecycle": {"preStop": {"sleep": {"seconds": 1000}}}});
    let volumes =
        json!([{"name": "a", "hostPath": {"path": on_host, "type": "DirectoryOrCreate"}}, {"name": "b", "secret": {}}]);

    plane.place_spec(
        "p",
        json!({"terminationGracePeriodSeconds": 1000, "containers": [main], "volumes": volumes}),
        json!({}),
    );
    plane.report("p", "ready", |report| report["state"] == "running" && container(report)["ready"] == true).await;

    assert_eq!(
        output(&plane, "/containerLogs/default/p/main").await,
        (404, "the simulated runtime has no logs".into())
    );
    assert!(!on_host.exists());
    assert!(!plane.directory.path().join("data/pods").exists());

    plane.terminate("p");
    plane.report("p", "stopped", |report| report["state"] == "stopped").await;
    assert!(plane.state(|state| state.events.is_empty()));
    agent.stop().await.expect("stops");
}

/// A Pod whose restart policy is not `Always` succeeds. The annotations `simulated.quilt.sh/exit-code` and
/// `simulated.quilt.sh/run-seconds` set how and when its containers exit.
#[tokio::test]
async fn simulated_pods_end() {
    let plane = FakeControlPlane::start(1).await;
    let pods = [
        ("never", "Never", json!({}), "/state/terminated/exitCode", json!(0)),
        ("again", "OnFailure", json!({}), "/state/terminated/reason", json!("Completed")),
        ("fails", "Never", json!({"exit-code": "3", "run-seconds": "1"}), "/state/terminated/exitCode", json!(3)),
        ("crashes", "Always", json!({"exit-code": "1"}), "/state/waiting/reason", json!("CrashLoopBackOff")),
        ("wrong", "Never", json!({"exit-code": "256"}), "/state/waiting/reason", json!("CreateContainerConfigError")),
        ("long", "Never", json!({"run-seconds": "1000"}), "/ready", json!(true)),
    ];

    for (id, policy, annotations, ..) in &pods {
        plane.place(id, policy, &[]);
        plane.change(|state| {
            let metadata = &mut state.assignments.get_mut(*id).expect("placed")["pod"]["metadata"];
            for (name, value) in annotations.as_object().expect("an object") {
                metadata["annotations"][format!("simulated.quilt.sh/{name}")] = value.clone();
            }
        });
    }

    let agent = Agent::start(AgentOptions { runtime: RuntimeKind::Simulated, ..plane.options("data") });
    for (id, _, _, field, expected) in &pods {
        plane.report(id, field, |report| container(report).pointer(field) == Some(expected)).await;
    }
    assert!(plane.state(|state| state.reports["long"].iter().all(|report| report["state"] != "stopped")));
    agent.stop().await.expect("stops");
}
