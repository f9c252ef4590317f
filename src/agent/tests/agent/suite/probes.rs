//! Tests probes by command, TCP, HTTP and gRPC, postStart hooks, and readiness gates.
//!
//! Each test runs a real agent against a fake control plane, `plane`. A *report* is the agent's message about the
//! status of a Pod. The agent has one of two container runtimes: `cri`, which uses containerd, or `process`, which runs
//! each container as a process of the host. `plane.isolates()` is true for `cri`. The tests in `every_real_runtime!`
//! run with both runtimes, and those in `on_runtimes!` only with `cri`.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};

use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Bytes, Incoming};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use quilt_agent::{AgentOptions, OnShutdown};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use crate::suite::{Plane, container, is_running_with, wait_until};
use crate::support::{Agent, State};

every_real_runtime!(
    command_probes_set_readiness_and_restart_containers,
    http_readiness_probes_have_thresholds,
    a_closed_port_restarts_a_container,
    an_unhealthy_container_does_not_succeed,
    other_probes_wait_for_the_startup_probe,
    readiness_depends_on_readiness_gates,
    the_hook_after_the_start_decides,
    failed_commands_are_events,
    grpc_probes_ask_for_their_service
);
on_runtimes!(probes_reach_the_address_of_the_pod:);
on_runtimes!(later_containers_wait_for_the_hook_after_the_start:);

/// An HTTP server that responds to every request with the status code in `status`.
struct WebServer {
    address: SocketAddr,
    status: Arc<AtomicU16>,
    /// The number of requests since the start, or since the status was last set.
    requests: Arc<AtomicUsize>,
    last_request: Arc<std::sync::Mutex<String>>,
    task: JoinHandle<()>,
}

impl WebServer {
    async fn start(plane: &Plane, status: u16) -> Self {
        let listener = TcpListener::bind((plane.node_address, 0)).await.expect("binds");
        let address = listener.local_addr().expect("an address");
        let status = Arc::new(AtomicU16::new(status));
        let requests = Arc::new(AtomicUsize::new(0));
        let last_request: Arc<std::sync::Mutex<String>> = Arc::default();

        let task_status = status.clone();
        let task_requests = requests.clone();
        let task_last_request = last_request.clone();
        let task = tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = vec![0; 4096];
                let read = stream.read(&mut request).await.unwrap_or(0);
                task_requests.fetch_add(1, Ordering::SeqCst);
                *task_last_request.lock().expect("lock") = String::from_utf8_lossy(&request[..read]).into_owned();

                let answer = format!("HTTP/1.1 {} X\r\ncontent-length: 0\r\n\r\n", task_status.load(Ordering::SeqCst));
                let _gone = stream.write_all(answer.as_bytes()).await;
            }
        });

        Self { address, status, requests, last_request, task }
    }

    fn set_status(&self, status: u16) {
        self.status.store(status, Ordering::SeqCst);
        self.requests.store(0, Ordering::SeqCst);
    }

    fn requests(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}

/// Returns the specification of a Pod with `hostNetwork`, whose only container sleeps. The container declares `port`
/// under the name "web". `probes` maps fields such as `livenessProbe` to probes.
fn spec(port: u16, probes: &Value) -> Value {
    let mut container = json!({
        "name": "main", "command": ["/bin/sleep", "1000"], "ports": [{"name": "web", "containerPort": port}],
    });
    for (name, probe) in probes.as_object().expect("probes by name") {
        container[name] = probe.clone();
    }
    json!({"terminationGracePeriodSeconds": 1, "hostNetwork": true, "containers": [container]})
}

/// Returns the error of the probe whose failure made the agent restart the container. `kind` is "Liveness" or
/// "Startup".
///
/// The `process` runtime puts the error into the container's termination message, which is in `report`. With the `cri`
/// runtime only the container itself writes that message, so the error is read from an Event.
async fn probe_failure(plane: &Plane, report: &Value, kind: &str) -> String {
    let strip_kind = |message: &Value, kind: &str| {
        let reason = message.as_str()?.strip_prefix(&format!("{kind} probe failed: "))?;
        Some(reason.to_owned())
    };

    if plane.isolates() {
        let find_reason =
            |state: &mut State| state.events.iter().rev().find_map(|event| strip_kind(&event["message"], kind));
        return plane.until(kind, find_reason).await;
    }

    let message = &container(report)["lastState"]["terminated"]["message"];
    strip_kind(message, &kind.to_lowercase()).expect("a termination message")
}

async fn command_probes_set_readiness_and_restart_containers(plane: &Plane) {
    let agent = plane.start_agent();
    let gate = plane.directory.path().join("gate");
    let probe = |words: Value| json!({"exec": {"command": words}, "periodSeconds": 1, "timeoutSeconds": 30, "failureThreshold": 1});
    plane.place_spec(
        "p",
        json!({
            "containers": [{
                "name": "main", "command": ["/bin/sleep", "1000"],
                "readinessProbe": probe(json!(["test", "-e", gate])),
            }],
        }),
        json!({}),
    );

    let report = plane.report("p", "running, not ready", |report| report["state"] == "running").await;
    assert_eq!(container(&report)["ready"], false);

    std::fs::write(&gate, "").expect("writes");
    plane.report("p", "ready", |report| container(report)["ready"] == true).await;

    let sick = json!({"name": "main", "command": ["/bin/sleep", "1000"], "livenessProbe": probe(json!(["false"]))});
    plane.place_spec("sick", json!({"terminationGracePeriodSeconds": 1, "containers": [sick]}), json!({}));
    let report =
        plane.report("sick", "restarted", |report| container(report)["restartCount"].as_u64() >= Some(1)).await;
    assert_eq!(probe_failure(plane, &report, "Liveness").await, "the command exited with code 1");
    agent.stop().await.expect("stops");
}

/// A container becomes ready after `successThreshold` successes, and not ready after `failureThreshold` failures. The
/// requests have the configured port, path and headers.
async fn http_readiness_probes_have_thresholds(plane: &Plane) {
    let agent = plane.start_agent();
    let web = WebServer::start(plane, 503).await;
    let probe = json!({
        "httpGet": {"path": "/ready?deep=1", "port": "web", "httpHeaders": [{"name": "X-Asks", "value": "probe"}]},
        "periodSeconds": 1, "successThreshold": 2, "failureThreshold": 3,
    });
    plane.place_spec("p", spec(web.address.port(), &json!({"readinessProbe": probe})), json!({}));

    let report = plane.report("p", "running", |report| report["state"] == "running").await;
    assert_eq!(container(&report)["ready"], false, "not ready before the first probe");

    web.set_status(399);
    plane.report("p", "ready", |report| container(report)["ready"] == true).await;
    assert!(web.requests() >= 2, "one success is not enough");

    let request = web.last_request.lock().expect("lock").clone();
    assert!(request.starts_with("GET /ready?deep=1 HTTP/1.1"), "{request}");
    for header in ["X-Asks: probe\r", "User-Agent: kube-probe/1.", "Accept: */*\r", "Connection: close\r"] {
        assert!(request.contains(header), "{request}");
    }

    plane.change(|state| state.reports.clear());
    web.set_status(400);
    let report = plane.report("p", "unready again", |report| container(report)["ready"] == false).await;
    assert!(web.requests() >= 3, "two failures are not enough");
    assert_eq!(container(&report)["restartCount"], 0, "readiness probes restart nothing");

    web.task.abort();
    plane.terminate("p");
    plane.report("p", "ended", |report| report["state"] == "failed").await;
    agent.stop().await.expect("stops");
}

/// With a TCP liveness probe, a container is restarted once its port is closed.
async fn a_closed_port_restarts_a_container(plane: &Plane) {
    let agent = plane.start_agent();
    let web = WebServer::start(plane, 200).await;
    let port = web.address.port();
    let probe = json!({"tcpSocket": {"port": port}, "periodSeconds": 1, "timeoutSeconds": 30, "failureThreshold": 2});
    plane.place_spec("p", spec(port, &json!({"livenessProbe": probe})), json!({}));

    plane.report("p", "running", |report| report["state"] == "running").await;
    let has_three_probes = |state: &mut State| web.requests() >= 3 && state.reports.contains_key("p");
    plane.until("three successful probes", |state| has_three_probes(state).then_some(())).await;
    let alive = plane.state(|state| state.reports["p"].iter().all(|report| container(report)["restartCount"] == 0));
    assert!(alive, "it was not restarted while the port was open");

    web.task.abort();
    let restarted = plane.report("p", "restarted", |report| container(report)["restartCount"] == 1).await;
    let refused = format!("dial tcp {}: connect: connection refused", web.address);
    assert_eq!(probe_failure(plane, &restarted, "Liveness").await, refused);

    plane.terminate("p");
    plane.report("p", "ended", |report| report["state"] == "failed").await;
    agent.stop().await.expect("stops");
}

/// With the policy `OnFailure`, a container that fails its liveness probe is restarted, even if it exits with 0 when it
/// is stopped.
async fn an_unhealthy_container_does_not_succeed(plane: &Plane) {
    let agent = Agent::start(AgentOptions { on_shutdown: OnShutdown::StopPods, ..plane.agent_options() });
    let [hangs, again] = ["hangs", "again"].map(|name| plane.directory.path().join(name));
    let script = format!(
        "[ -e {1} ] && exit 0; trap 'rm {0}; exit 0' TERM; touch {1} {0}; while :; do sleep 0.05; done",
        hangs.display(),
        again.display()
    );
    let probe = json!({"exec": {"command": ["test", "!", "-e", hangs]}, "initialDelaySeconds": 1, "periodSeconds": 1,
        "timeoutSeconds": 30, "failureThreshold": 1});
    let main = json!({"name": "main", "command": ["/bin/sh", "-c", script], "livenessProbe": probe});
    plane.place_spec("p", json!({"restartPolicy": "OnFailure", "containers": [main]}), json!({}));

    let report = plane.report("p", "succeeded", |report| report["pod_status"]["phase"] == "Succeeded").await;
    assert_ne!(container(&report)["restartCount"], 0, "{report}");
    agent.stop().await.expect("stops");
}

/// The readiness and liveness probes wait until the startup probe succeeds. If the startup probe reaches its failure
/// threshold, the container is restarted.
async fn other_probes_wait_for_the_startup_probe(plane: &Plane) {
    let agent = plane.start_agent();
    let gate = WebServer::start(plane, 500).await;
    let other = WebServer::start(plane, 200).await;
    let by_http = |port: u16, failures: u16| json!({"httpGet": {"port": port}, "periodSeconds": 1, "timeoutSeconds": 30, "failureThreshold": failures});
    let probes = json!({
        "startupProbe": by_http(gate.address.port(), 60),
        "readinessProbe": by_http(other.address.port(), 1), "livenessProbe": by_http(other.address.port(), 1),
    });
    plane.place_spec("slow", spec(gate.address.port(), &probes), json!({}));

    plane.report("slow", "running", |report| report["state"] == "running").await;
    plane.until("two failures", |_| (gate.requests() >= 2).then_some(())).await;
    assert_eq!(other.requests(), 0, "no other probe runs before it has started");

    gate.set_status(200);
    let report = plane.report("slow", "ready", |report| container(report)["ready"] == true).await;
    assert_eq!(container(&report)["started"], true);
    assert_eq!(container(&report)["restartCount"], 0);

    let never = WebServer::start(plane, 500).await;
    plane.place_spec("never", spec(1, &json!({"startupProbe": by_http(never.address.port(), 2)})), json!({}));
    let report = plane.report("never", "restarted", |report| container(report)["restartCount"] == 1).await;
    assert_eq!(probe_failure(plane, &report, "Startup").await, "HTTP probe failed with statuscode: 500");
    assert!(never.requests() >= 2);

    for id in ["slow", "never"] {
        plane.terminate(id);
        plane.report(id, "ended", |report| report["state"] == "failed").await;
    }
    agent.stop().await.expect("stops");
}

/// A pod with a readiness gate is ready while the gate's condition is true. A restarted agent does not report the Pod
/// until the control plane has sent the Pod, with that condition, again.
async fn readiness_depends_on_readiness_gates(plane: &Plane) {
    let agent = plane.start_agent();
    plane.place_spec(
        "p",
        json!({
            "readinessGates": [{"conditionType": "example.com/lb"}],
            "containers": [{"name": "main", "command": ["/bin/sleep", "1000"]}],
        }),
        json!({}),
    );

    let ready = |report: &Value| {
        let mut conditions = report["pod_status"]["conditions"].as_array().expect("conditions").iter();
        let ready = conditions.find(|condition| condition["type"] == "Ready").expect("present");
        (ready["status"].as_str().expect("a text").to_owned(), ready["reason"].clone())
    };
    let gate = |status: &str| {
        plane.change(|state| {
            let entry = state.assignments.get_mut("p").expect("placed");
            entry["pod"]["status"]["conditions"] = json!([{"type": "example.com/lb", "status": status}]);
            state.reports.clear();
        });
    };

    let report = plane.report("p", "running", |report| report["state"] == "running").await;
    assert_eq!(ready(&report), ("False".into(), json!("ReadinessGatesNotReady")));
    assert_eq!(container(&report)["ready"], true);

    gate("True");
    plane.report("p", "ready", |report| ready(report).0 == "True").await;

    agent.stop().await.expect("stops");
    plane.change(|state| state.reports.clear());
    let agent = plane.start_agent();
    let first = plane.report("p", "reported again", |_| true).await;
    assert_eq!(ready(&first).0, "True", "not reported as unready before the condition is known");

    gate("False");
    plane.report("p", "unready", |report| ready(report).0 == "False").await;

    plane.terminate("p");
    plane.report("p", "ended", |report| report["state"] == "failed").await;
    agent.stop().await.expect("stops");
}

/// A container is ready only once its postStart hook has succeeded. If the hook fails, the container is stopped and
/// restarted.
async fn the_hook_after_the_start_decides(plane: &Plane) {
    let agent = plane.start_agent();
    let go = plane.directory.path().join("go");
    let hook = |script: String| json!({"postStart": {"exec": {"command": ["/bin/sh", "-c", script]}}});
    let waits_for_go = format!("until [ -e {} ]; do sleep 0.05; done", go.display());
    for (id, script) in [("good", waits_for_go), ("bad", "exit 3".into())] {
        plane.place_spec(
            id,
            json!({"terminationGracePeriodSeconds": 1,
                "containers": [{"name": "main", "command": ["/bin/sleep", "1000"], "lifecycle": hook(script)}]}),
            json!({}),
        );
    }

    let running = plane.report("good", "runs", |report| container(report)["state"]["running"].is_object()).await;
    assert_eq!(container(&running)["ready"], false);
    assert_eq!(container(&running)["started"], false);

    std::fs::write(&go, "").expect("written");
    plane.report("good", "is ready", |report| container(report)["ready"] == true).await;

    let report = plane.report("bad", "is restarted", |report| container(report)["restartCount"] != 0).await;
    wait_for_event(plane, "PostStartHook failed").await;
    if !plane.isolates() {
        assert_eq!(container(&report)["lastState"]["terminated"]["message"], "PostStartHook failed");
    }
    agent.stop().await.expect("stops");
}

async fn wait_for_event(plane: &Plane, message: &str) {
    plane.until(message, |state| state.events.iter().any(|event| event["message"] == message).then_some(())).await;
}

/// The Event of a failed probe has the output of the probe's command. A command that is too slow is killed.
async fn failed_commands_are_events(plane: &Plane) {
    let agent = Agent::start(AgentOptions { on_shutdown: OnShutdown::StopPods, ..plane.agent_options() });
    // Put the test's process id in the argument of `sleep`, so that no other process of the machine has that argument.
    let seconds = format!("1000.{}", std::process::id());
    let probe = |command: Value, limit: u8| json!({"exec": {"command": command}, "initialDelaySeconds": 1, "periodSeconds": 1000, "timeoutSeconds": limit});
    let probes = json!({
        "readinessProbe": probe(json!(["sh", "-c", "echo no database; echo at all >&2; exit 1"]), 30),
        "livenessProbe": probe(json!(["sleep", seconds]), 10),
    });
    plane.place_spec("p", spec(1, &probes), json!({}));

    wait_until("the command runs", || is_running_with(&seconds)).await;
    wait_for_event(plane, "Readiness probe failed: no database\nat all").await;
    let slow = format!("Liveness probe failed: command timed out: \"sleep {seconds}\" timed out after 10s");
    wait_for_event(plane, &slow).await;
    wait_until("the command is killed", || !is_running_with(&seconds)).await;
    agent.stop().await.expect("stops");
}

/// Answers a gRPC health check. The service `up` is serving, and every other service is not.
async fn check_health(
    request: Request<Incoming>,
) -> Result<Response<impl Body<Data = Bytes, Error = Infallible>>, Infallible> {
    assert_eq!(request.uri().path(), "/grpc.health.v1.Health/Check");
    let message = request.into_body().collect().await.expect("a body").to_bytes();

    // In the health protocol, 1 is `SERVING` and 2 is `NOT_SERVING`.
    let state = if message[..] == *b"\0\0\0\0\x04\x0a\x02up" { 1 } else { 2 };
    let trailers = HeaderMap::from_iter([("grpc-status".parse().expect("a name"), 0.into())]);
    let body = Full::new(Bytes::from(vec![0, 0, 0, 0, 2, 8, state])).with_trailers(async { Some(Ok(trailers)) });
    Ok(Response::builder().header("content-type", "application/grpc").body(body).expect("valid"))
}

async fn grpc_probes_ask_for_their_service(plane: &Plane) {
    let agent = Agent::start(AgentOptions { on_shutdown: OnShutdown::StopPods, ..plane.agent_options() });
    let listener = TcpListener::bind((plane.node_address, 0)).await.expect("binds");
    let port = listener.local_addr().expect("an address").port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let server = http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service_fn(check_health)));
        }
    });

    let probe = |service: &str| json!({"grpc": {"port": port, "service": service}, "periodSeconds": 1, "failureThreshold": 100});
    plane.place_spec(
        "p",
        spec(port, &json!({"readinessProbe": probe("up"), "livenessProbe": probe("down")})),
        json!({}),
    );
    plane.report("p", "ready", |report| container(report)["ready"] == true).await;
    wait_for_event(plane, "Liveness probe failed: service unhealthy (responded with \"NOT_SERVING\")").await;
    agent.stop().await.expect("stops");
}

/// Probes connect to the Pod's IP address and not to the node's: the HTTP server listens only inside the Pod. The
/// server is process 1 of its container, so it ignores SIGTERM and is killed when the Pod is deleted.
async fn probes_reach_the_address_of_the_pod(plane: &Plane) {
    let agent = plane.start_agent();
    let main = json!({"name": "main", "command": ["httpd", "-f", "-p", "80", "-h", "/bin"],
        "readinessProbe": {"httpGet": {"path": "/missing", "port": 80}, "periodSeconds": 1},
        "startupProbe": {"tcpSocket": {"port": 80}, "periodSeconds": 1, "failureThreshold": 100},
        "livenessProbe": {"httpGet": {"port": 81}, "periodSeconds": 1, "failureThreshold": 100}});
    let spec = json!({"shareProcessNamespace": false, "terminationGracePeriodSeconds": 1, "containers": [main]});
    plane.place_spec("p", spec, json!({}));

    let report = plane.report("p", "started", |report| container(report)["started"] == true).await;
    let address = report["pod_status"]["podIP"].as_str().expect("an address");
    wait_for_event(plane, "Readiness probe failed: HTTP probe failed with statuscode: 404").await;
    let refused = format!("Get \"http://{address}:81/\": dial tcp {address}:81: connect: connection refused");
    wait_for_event(plane, &format!("Liveness probe failed: {refused}")).await;

    plane.terminate("p");
    plane.report("p", "killed", |report| container(report)["state"]["terminated"]["exitCode"] == 137).await;
    agent.stop().await.expect("stops");
}

async fn later_containers_wait_for_the_hook_after_the_start(plane: &Plane) {
    let agent = Agent::start(AgentOptions { on_shutdown: OnShutdown::StopPods, ..plane.agent_options() });
    let file = plane.directory.path().join("order");
    let hook = json!({"exec": {"command": ["/bin/sh", "-c", format!("sleep 1; echo hook >> {}", file.display())]}});
    let proxy = json!({"name": "proxy", "command": ["/bin/sleep", "1000"], "lifecycle": {"postStart": hook}});
    let script = format!("echo main >> {}; exec sleep 1000", file.display());
    let main = json!({"name": "main", "command": ["/bin/sh", "-c", script]});
    plane.place_spec("p", json!({"terminationGracePeriodSeconds": 1, "containers": [proxy, main]}), json!({}));

    let order = || std::fs::read_to_string(&file).unwrap_or_default();
    wait_until("both have written", || order().lines().count() == 2).await;
    assert_eq!(order(), "hook\nmain\n");
    agent.stop().await.expect("stops");
}
