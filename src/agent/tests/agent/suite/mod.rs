//! The tests that every container runtime of the agent must pass: `cri`, which uses containerd, `process`, which runs
//! processes of the host, and `simulated`, which runs nothing. Each test is written once, and runs as
//! `suite::FILE::TEST::RUNTIME`.
//!
//! In the command of a Pod, `$$` means `$`. So the pid of a shell, `$$`, is written as `$$$$`.

/// Runs these functions as tests of every runtime.
macro_rules! every_runtime {
    ($($test:ident),+) => { $(on_runtimes!($test: process = Process, simulated = Simulated);)+ };
}

/// Runs these functions as tests of every runtime except the simulated one. For tests whose containers must run their
/// programs.
macro_rules! every_real_runtime {
    ($($test:ident),+) => { $(on_runtimes!($test: process = Process);)+ };
}

/// Runs a function as a test of the `cri` runtime, and of each runtime that is named after the colon.
macro_rules! on_runtimes {
    ($test:ident: $($name:ident = $kind:ident),*) => {
        mod $test {
            $(#[tokio::test]
            async fn $name() {
                super::$test(&crate::suite::Plane::start(quilt_agent::RuntimeKind::$kind).await).await;
            })*

            #[tokio::test]
            #[ignore = "needs root, nodes"]
            async fn cri() {
                if crate::suite::host::is_inside() {
                    super::$test(&crate::suite::Plane::start(quilt_agent::RuntimeKind::Cri).await).await;
                } else {
                    crate::suite::host::run(module_path!());
                }
            }
        }
    };
}

mod ending;
mod ephemeral;
mod host;
mod life;
mod logs;
mod probes;
mod recovery;
mod spdy;
mod streaming;

use std::fmt::Display;
use std::ops::Deref;
use std::time::{Duration, Instant};

use quilt_agent::{AgentOptions, OnShutdown, RuntimeKind};
use serde_json::{Value, json};

use crate::support::{Agent, FakeControlPlane, LIMIT};

/// A control plane whose agent has the runtime under test.
struct Plane {
    control: FakeControlPlane,
    runtime: RuntimeKind,
}

impl Plane {
    async fn start(runtime: RuntimeKind) -> Self {
        let mut control = FakeControlPlane::start(1).await;
        if runtime == RuntimeKind::Cri {
            tracing_subscriber::fmt().with_ansi(false).init();
            let image = host::serve_image().await;
            let directory = control.directory.path().to_owned();
            control.node_address = host::ADDRESS.parse().expect("an address");
            control.adapt = Box::new(move |spec| host::adapt(spec, &image, &directory));
        }
        Self { control, runtime }
    }

    /// Returns whether the runtime runs containers in namespaces of their own.
    fn isolates(&self) -> bool {
        self.runtime == RuntimeKind::Cri
    }

    fn agent_options(&self) -> AgentOptions {
        // The `cri` tests run in Linux namespaces that imitate a host (see `host`). There the test's directory cannot
        // hold the overlay mounts of containers, so the agent gets another data directory.
        let data = if self.isolates() { "/var/lib/agent" } else { "data" };
        AgentOptions { runtime: self.runtime, ..self.control.options(data) }
    }

    fn start_agent(&self) -> Agent {
        Agent::start(self.agent_options())
    }

    /// Starts an agent with the running Pod `p`, which sleeps until the agent stops.
    async fn start_agent_with_pod(&self) -> Agent {
        let agent = Agent::start(AgentOptions { on_shutdown: OnShutdown::StopPods, ..self.agent_options() });
        let main = json!({"name": "main", "command": ["/bin/sleep", "1000"], "env": [{"name": "GREETING", "value": "good day"}]});
        self.place_spec("p", json!({"terminationGracePeriodSeconds": 1, "containers": [main]}), json!({}));
        self.report("p", "running", |report| report["state"] == "running").await;
        agent
    }
}

impl Deref for Plane {
    type Target = FakeControlPlane;

    fn deref(&self) -> &FakeControlPlane {
        &self.control
    }
}

/// Returns the status of the first main container in a report, which is the agent's message about the status of a Pod.
pub(crate) fn container(report: &Value) -> &Value {
    &report["pod_status"]["containerStatuses"][0]
}

/// Sends a GET request for the path `tail` to the kubelet endpoint. Returns the status and the body of the response.
pub(crate) async fn output(plane: &FakeControlPlane, tail: &str) -> (u16, String) {
    let client = plane.log_client(Some(&plane.authority));
    let answer = client.get(plane.log_url(tail).await).send().await.expect("a response");
    (answer.status().as_u16(), answer.text().await.expect("text"))
}

/// Returns whether a process exists and is not a zombie.
pub(crate) fn is_alive(pid: impl Display) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

/// Returns whether a process of the host, or of a container on the host, has this argument.
fn is_running_with(argument: &str) -> bool {
    let processes = std::fs::read_dir("/proc").expect("processes").flatten();
    let mut lines = processes.filter_map(|process| std::fs::read_to_string(process.path().join("cmdline")).ok());
    lines.any(|line| line.split('\0').any(|word| word == argument))
}

/// Polls until `is_true` holds. This is for changes on the host, which the control plane does not learn about.
pub(crate) async fn wait_until(what: &str, is_true: impl Fn() -> bool) {
    let deadline = Instant::now() + LIMIT;
    while !is_true() {
        assert!(Instant::now() < deadline, "not within {LIMIT:?}: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
