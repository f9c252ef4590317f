//! Tests ephemeral containers, which users add to a running Pod.

use serde_json::{Value, json};

use crate::suite::Plane;

every_real_runtime!(ephemeral_containers_join_a_running_pod);

/// Returns the status of the ephemeral container `name` in the agent's report about a Pod, or null if the report has
/// none.
fn ephemeral_status(report: &Value, name: &str) -> Value {
    let mut statuses = report["pod_status"]["ephemeralContainerStatuses"].as_array().into_iter().flatten();
    statuses.find(|status| status["name"] == name).cloned().unwrap_or_default()
}

/// An ephemeral container starts beside the Pod's other containers and is not restarted, whatever the Pod's restart
/// policy. It has a log, and it ends with the Pod, also after a restart of the agent.
async fn ephemeral_containers_join_a_running_pod(plane: &Plane) {
    let agent = plane.start_agent();
    let place = |ephemeral: Value| {
        let main = json!({"name": "main", "command": ["/bin/sleep", "1000"]});
        plane.place_spec("p", json!({"containers": [main], "ephemeralContainers": ephemeral}), json!({}));
    };
    place(json!([]));
    plane.report("p", "running", |report| report["state"] == "running").await;

    let short = json!({"name": "short", "command": ["/bin/sh", "-c", "echo $$0 looks; exit 3", "short"]});
    let long = json!({"name": "long", "command": ["/bin/sleep", "1000"]});
    place(json!([short]));
    let has_exited = |report: &Value| ephemeral_status(report, "short")["state"]["terminated"]["exitCode"] == 3;
    plane.report("p", "the short one has exited", has_exited).await;

    // The control plane may send the ephemeral containers in another order than before.
    place(json!([long, short]));
    let runs = |report: &Value| ephemeral_status(report, "long")["state"]["running"].is_object();
    let report = plane.report("p", "the long one runs", runs).await;
    assert!(has_exited(&report), "{report}");
    assert_eq!(ephemeral_status(&report, "long")["ready"], false, "{report}");
    assert_eq!(report["state"], "running");
    assert_eq!(ephemeral_status(&report, "short")["restartCount"], 0);

    let client = plane.log_client(Some(&plane.authority));
    let log = client.get(plane.log_url("/containerLogs/default/p/short").await).send().await.expect("a response");
    assert_eq!(log.text().await.expect("text"), "short looks\n");

    agent.stop().await.expect("stops");
    let agent = plane.start_agent();
    plane.terminate("p");
    let ended = plane.report("p", "ended", |report| report["state"] == "failed").await;

    let before = ephemeral_status(&report, "long");
    let after = ephemeral_status(&ended, "long");
    assert!(after["state"]["terminated"].is_object(), "{ended}");
    assert_eq!(after["containerID"], before["containerID"]);
    assert_eq!(after["restartCount"], 0);
    agent.stop().await.expect("stops");
}
