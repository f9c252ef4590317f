//! Tests Pods from their start to their end: the order of containers, restarts, resource usage and logs.

use std::net::Ipv4Addr;
use std::time::Duration;

use ipnet::Ipv4Net;
use quilt_agent::RuntimeKind;
use serde_json::{Value, json};

use crate::suite::{Plane, container, is_running_with, output};
use crate::support::{Agent, FakeControlPlane, POD_SUBNET, State, content};

every_runtime!(
    a_running_container_is_reported,
    a_new_pod_waits_for_the_old_one_to_stop,
    containers_of_all_kinds_run_until_their_pod_ends
);
every_real_runtime!(
    heartbeats_report_usage,
    a_pod_ends_with_its_last_container,
    restart_policies_are_followed,
    init_containers_run_first,
    only_the_control_plane_can_read_logs,
    adoption_does_not_wait_for_a_sidecar
);

async fn a_running_container_is_reported(plane: &Plane) {
    let (scheme, exit_code, state, phase) = match plane.runtime {
        RuntimeKind::Process => ("process://", 143, "failed", "Failed"),
        RuntimeKind::Cri => ("containerd://", 143, "failed", "Failed"),
        RuntimeKind::Simulated => ("simulated://", 0, "stopped", "Succeeded"),
    };
    let agent = plane.start_agent();
    plane.place("p", "Always", &["/bin/sleep", "1000"]);

    let report = plane.report("p", "running", |report| report["state"] == "running").await;
    let status = &report["pod_status"];
    assert_eq!(status["phase"], "Running");
    assert_eq!(status["hostIP"], plane.node_address.to_string());
    if plane.isolates() {
        let address: Ipv4Addr = status["podIP"].as_str().and_then(|text| text.parse().ok()).expect("an address");
        assert!(POD_SUBNET.parse::<Ipv4Net>().expect("a subnet").contains(&address), "{address}");
    } else {
        assert_eq!(status["podIP"], "127.0.0.1");
    }

    assert_eq!(container(&report)["ready"], true);
    assert!(container(&report)["state"]["running"]["startedAt"].is_string());
    assert!(report["container_id"].as_str().is_some_and(|id| id.starts_with(scheme)));
    let ready = status["conditions"].as_array().expect("a list").iter().find(|condition| condition["type"] == "Ready");
    assert_eq!(ready.expect("there")["status"], "True");

    plane.terminate("p");
    let report = plane.report("p", "ended", |report| report["state"] == state).await;
    assert_eq!(container(&report)["state"]["terminated"]["exitCode"], exit_code);
    assert_eq!(report["pod_status"]["phase"], phase);
    agent.stop().await.expect("stops");
}

/// If a placement (the binding of a Pod to the node) gets a new Pod, the new Pod starts after the old one has stopped.
async fn a_new_pod_waits_for_the_old_one_to_stop(plane: &Plane) {
    let agent = plane.start_agent();
    plane.place("p", "Always", &["/bin/sh", "-c", "echo old; sleep 1000; exit"]);
    let old = plane.report("p", "running", |report| report["state"] == "running").await;

    plane.change(|state| {
        let entry = state.assignments.get_mut("p").expect("placed");
        entry["pod"]["metadata"]["uid"] = json!("uid-new");
        entry["pod"]["spec"]["containers"][0]["command"] = json!(["/bin/sh", "-c", "echo new; sleep 1000"]);
        state.reports.clear();
    });

    let is_new = |id: &str| if plane.isolates() { old["container_id"] != id } else { id.contains("uid-new") };
    let runs = |report: &Value| report["state"] == "running" && report["container_id"].as_str().is_some_and(is_new);
    plane.report("p", "the new pod runs", runs).await;
    if plane.isolates() {
        assert!(!is_running_with("echo old; sleep 1000; exit"));
    }
    agent.stop().await.expect("stops");
}

/// Heartbeats report the usage of the host and of the containers. A container's usage includes the processes that it
/// has started.
async fn heartbeats_report_usage(plane: &Plane) {
    let mut options = plane.agent_options();
    options.heartbeat = Duration::from_millis(500);
    let agent = Agent::start(options);
    plane.place("p", "Always", &["/bin/sh", "-c", "(while :; do :; done) & wait"]);

    let used = |state: &mut State| {
        let reported = state.heartbeats.iter().map(|beat| &beat["metrics"]);
        let mut busy = reported.filter(|metrics| {
            let pod = &metrics["pods"][0];
            pod["uid"] == "uid-p" && pod["containers"][0]["cpu_nano"].as_u64().is_some_and(|cpu| cpu > 10_000_000)
        });
        busy.next().cloned()
    };

    let metrics = plane.until("a busy container", used).await;
    assert!(metrics["pods"][0]["containers"][0]["memory_kib"].as_u64().is_some_and(|memory| memory > 0), "{metrics}");
    assert!(metrics["memory_kib"].as_u64() > metrics["pods"][0]["containers"][0]["memory_kib"].as_u64(), "{metrics}");
    assert!(metrics["window_ms"].as_u64().is_some_and(|window| window >= 1_000), "{metrics}");

    plane.terminate("p");
    plane.report("p", "ended", |report| matches!(report["state"].as_str(), Some("failed" | "stopped"))).await;
    agent.stop().await.expect("stops");
}

/// A terminating pod is reported as ended only after its last container has exited.
async fn a_pod_ends_with_its_last_container(plane: &Plane) {
    let agent = plane.start_agent();
    let [up, gate] = ["up", "gate"].map(|name| plane.directory.path().join(name));
    let slow =
        format!("trap ':' TERM; echo up > {}; until [ -e {} ]; do sleep 0.05; done", up.display(), gate.display());
    plane.place_spec(
        "p",
        json!({"containers": [
            {"name": "main", "command": ["/bin/sleep", "1000"]},
            {"name": "slow", "command": ["/bin/sh", "-c", slow]},
        ]}),
        json!({}),
    );

    plane.report("p", "running", |report| report["state"] == "running").await;
    content(&up).await;

    plane.terminate("p");
    // The slow container still has its grace period, so the Pod is still reported as running.
    let ending = plane.report("p", "ending", |report| container(report)["state"]["terminated"].is_object()).await;
    assert_eq!(ending["state"], "running");
    assert_eq!(container(&ending)["ready"], false);

    std::fs::write(&gate, "").expect("writes");
    let report = plane.report("p", "ended", |report| report["state"] == "failed").await;
    let ended = report["pod_status"]["containerStatuses"].as_array().expect("a list");
    assert!(ended.iter().all(|container| container["state"]["terminated"].is_object()), "{report}");
    agent.stop().await.expect("stops");
}

/// Containers are restarted with a backoff, according to the restart policy of the pod.
async fn restart_policies_are_followed(plane: &Plane) {
    let agent = plane.start_agent();
    plane.place("never", "Never", &["/bin/sh", "-c", "exit 3"]);
    plane.place("done", "OnFailure", &["/bin/true"]);
    plane.place("crash", "OnFailure", &["/bin/sh", "-c", "echo run; exit 1"]);
    plane.place("always", "Always", &["/bin/true"]);
    plane.place("killed", "Never", &["/bin/sh", "-c", "kill -9 $$$$"]);

    let report = plane.report("never", "failed", |report| report["state"] == "failed").await;
    assert_eq!(report["pod_status"]["phase"], "Failed");
    assert_eq!(container(&report)["state"]["terminated"]["exitCode"], 3);

    let report = plane.report("done", "stopped", |report| report["state"] == "stopped").await;
    assert_eq!(report["pod_status"]["phase"], "Succeeded");

    let report = plane.report("killed", "failed", |report| report["state"] == "failed").await;
    assert_eq!(container(&report)["state"]["terminated"]["exitCode"], 137);
    // CRI reports only the exit code, not the signal.
    assert_eq!(container(&report)["state"]["terminated"]["signal"], json!((!plane.isolates()).then_some(9)));

    let backing_off = |report: &Value| {
        container(report)["state"]["waiting"]["reason"] == "CrashLoopBackOff"
            && container(report)["restartCount"].as_u64() >= Some(2)
    };
    let report = plane.report("crash", "backs off", backing_off).await;
    assert_eq!(report["state"], "failed");
    assert_eq!(report["pod_status"]["phase"], "Running");
    assert_eq!(container(&report)["lastState"]["terminated"]["exitCode"], 1);

    let report = plane.report("always", "backs off", backing_off).await;
    assert_eq!(report["state"], "stopped");

    let (status, text) = output(plane, "/containerLogs/default/crash/main?previous=true").await;
    assert_eq!(status, 200);
    assert_eq!(text, "run\n");
    agent.stop().await.expect("stops");
}

/// Init containers run one after the other, before the main containers. If an init container fails and is not
/// restarted, the Pod fails.
async fn init_containers_run_first(plane: &Plane) {
    let agent = plane.start_agent();
    let file = plane.directory.path().join("order");
    let step =
        |word: &str| json!({"name": word, "command": ["/bin/sh", "-c", format!("echo {word} >> {}", file.display())]});
    plane.place_spec(
        "p",
        json!({
            "restartPolicy": "Never",
            "initContainers": [step("one"), step("two")],
            "containers": [step("three")],
        }),
        json!({}),
    );

    plane.report("p", "done", |report| report["state"] == "stopped").await;
    assert_eq!(std::fs::read_to_string(&file).expect("there"), "one\ntwo\nthree\n");

    plane.place_spec(
        "bad",
        json!({
            "restartPolicy": "Never",
            "initContainers": [{"name": "init", "command": ["/bin/false"]}],
            "containers": [step("never")],
        }),
        json!({}),
    );
    let report = plane.report("bad", "failed", |report| report["state"] == "failed").await;
    assert_eq!(report["pod_status"]["phase"], "Failed");
    assert_eq!(std::fs::read_to_string(&file).expect("there"), "one\ntwo\nthree\n");
    agent.stop().await.expect("stops");
}

/// Logs need a client certificate of the control plane's CA. `/healthz` needs none.
async fn only_the_control_plane_can_read_logs(plane: &Plane) {
    let stranger = FakeControlPlane::start(0).await;
    let agent = plane.start_agent();
    plane.place("p", "Always", &["/bin/sh", "-c", "echo secret; sleep 1000"]);
    plane.report("p", "running", |report| report["state"] == "running").await;
    let url = plane.log_url("/containerLogs/default/p/main").await;

    let anonymous = plane.log_client(None).get(&url).send().await.expect("a response");
    assert_eq!(anonymous.status().as_u16(), 401);
    let foreign = plane.log_client(Some(&stranger.authority)).get(&url).send().await;
    assert!(foreign.is_err(), "a certificate of another CA is refused");

    let health = plane.log_client(None).get(plane.log_url("/healthz").await).send().await.expect("a response");
    assert_eq!(health.text().await.expect("text"), "ok");

    let http2 = reqwest::Client::builder().no_proxy().http2_prior_knowledge().tls_danger_accept_invalid_certs(true);
    let probe = http2.build().expect("a client").head(plane.log_url("/healthz").await).send().await;
    assert_eq!(probe.expect("a response").text().await.expect("a clean end"), "");

    assert_eq!(output(plane, "/containerLogs/default/nobody/main").await.0, 404);
    assert_eq!(output(plane, "/containerLogs/default/p/main?tailLines=x").await.0, 400);

    plane.terminate("p");
    plane.report("p", "ended", |report| report["state"] == "failed").await;
    agent.stop().await.expect("stops");
}

/// Init containers end. Sidecars, main containers and ephemeral containers run until the Pod is stopped. A restart of
/// the agent changes none of that.
async fn containers_of_all_kinds_run_until_their_pod_ends(plane: &Plane) {
    let sleeps = |name: &str| json!({"name": name, "command": ["/bin/sleep", "1000"]});
    let mut side = sleeps("side");
    side["restartPolicy"] = json!("Always");
    let spec = json!({"initContainers": [{"name": "init", "command": ["/bin/true"]}, side],
        "containers": [sleeps("main")], "ephemeralContainers": [sleeps("debug")]});
    plane.place_spec("p", spec, json!({}));

    let runs = |report: &Value| {
        report["state"] == "running" && have_states(report, ["terminated", "running", "running", "running"])
    };

    let agent = plane.start_agent();
    let before = plane.report("p", "running", runs).await;

    agent.stop().await.expect("stops");
    plane.change(|state| state.reports.clear());
    let agent = plane.start_agent();
    assert_eq!(plane.report("p", "still running", runs).await["container_id"], before["container_id"]);

    plane.terminate("p");
    plane.report("p", "ended", |report| have_states(report, ["terminated"; 4])).await;
    agent.stop().await.expect("stops");
}

/// Returns whether the containers of a report are in the `expected` states and were never restarted. The order is
/// init containers, main containers, ephemeral containers.
fn have_states(report: &Value, expected: [&str; 4]) -> bool {
    let lists = ["initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses"].into_iter();
    let statuses: Vec<&Value> =
        lists.flat_map(|list| report["pod_status"][list].as_array().into_iter().flatten()).collect();
    if statuses.len() < expected.len() {
        return false;
    }

    statuses
        .iter()
        .zip(expected)
        .all(|(status, state)| status["state"][state].is_object() && status["restartCount"] == 0)
}

/// A restarted agent takes over the running main container, and can stop it, although a sidecar that comes before it no
/// longer starts.
async fn adoption_does_not_wait_for_a_sidecar(plane: &Plane) {
    let agent = plane.start_agent();
    let broken = plane.directory.path().join("broken");
    let probe = json!({"exec": {"command": ["test", "!", "-e", broken]}, "periodSeconds": 1, "timeoutSeconds": 30, "failureThreshold": 1});
    let side = json!({"name": "side", "restartPolicy": "Always", "command": ["/bin/sleep", "1000"],
        "startupProbe": probe, "livenessProbe": probe});
    let main = json!({"name": "main", "command": ["/bin/sleep", "1000"]});
    plane.place_spec("p", json!({"initContainers": [side], "containers": [main]}), json!({}));
    plane.report("p", "running", |report| report["state"] == "running").await;

    std::fs::write(&broken, "").expect("writes");
    let has_restarted_sidecar = |report: &Value| report["pod_status"]["initContainerStatuses"][0]["restartCount"] != 0;
    plane.report("p", "its sidecar fails", has_restarted_sidecar).await;

    agent.stop().await.expect("stops");
    let agent = plane.start_agent();
    plane.terminate("p");
    plane.report("p", "stopped", |report| container(report)["state"]["terminated"]["exitCode"] == 143).await;
    agent.stop().await.expect("stops");
}
