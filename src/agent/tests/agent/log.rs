//! Tests the lines that the agent writes into its own log.

use quilt_agent::{AgentOptions, OnShutdown};

use crate::support::{Agent, FakeControlPlane, Fault};

#[tokio::test]
async fn lines_name_their_pod_and_their_request() {
    let plane = FakeControlPlane::start(1).await;
    let path = plane.directory.path().join("log");
    let file = std::fs::File::create(&path).expect("a file");

    // While only one subscriber exists, `tracing` disables a log statement for all threads if the first thread to reach
    // it has no subscriber. A second subscriber prevents that.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let _default =
        tracing::subscriber::set_default(tracing_subscriber::fmt().with_ansi(false).with_writer(file).finish());

    let agent = Agent::start(AgentOptions { on_shutdown: OnShutdown::StopPods, ..plane.options("agent") });
    plane.place("p", "Always", &["sleep", "1000"]);
    plane.report("p", "running", |report| report["state"] == "running").await;

    plane.servers[0].set(Fault::Status(429));
    plane.terminate("p");
    plane.state(|state| state.requests.clear());
    let is_report = |request: &&(usize, http::Method, String)| request.2.ends_with("/report");
    plane.until("a repeated report", |state| state.requests.iter().filter(is_report).nth(1).cloned()).await;
    agent.stop().await.expect("stops");

    let log = std::fs::read_to_string(path).expect("the log");
    let lines_of_pod: String =
        log.lines().filter(|line| line.contains("pod{namespace=default pod=p uid=uid-p}")).collect();
    // The line `pod started` must have the fields `pod` and `namespace` itself, not only in its span, because quiltd
    // 0.4.0 logged them there and users query their logs by them.
    for expected in ["pod started pod=p namespace=default", "stopping a container", r#"status=429 request_id="r""#] {
        assert!(lines_of_pod.contains(expected), "{expected}: {log}");
    }
}
