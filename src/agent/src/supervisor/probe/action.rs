//! Runs the action of a probe or a hook: a command, an HTTP or gRPC request, a TCP connection, or a sleep. Failures
//! have the same texts as with a kubelet.

use std::error::Error;
use std::io;
use std::time::Duration;

use quilt_streams::{Output, Streams, TerminalSize};
use serde_json::Value;
use tokio::io::{AsyncReadExt, DuplexStream, duplex};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::pod::{Action, Container};
use crate::runtime::rules::ActionFailure;
use crate::runtime::{Exec, Exit};
use crate::supervisor::RunningContainer;
use crate::supervisor::probe::{grpc, http};

/// How much of a command's stdout and of its stderr is kept. An Event holds no more.
const OUTPUT_BYTES_MAX: usize = 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Probe,
    Hook,
}

/// Runs an action with a time limit. A success may come with a warning.
pub(super) async fn run(
    action: &Action,
    running: &RunningContainer,
    purpose: Purpose,
    limit: Duration,
) -> Result<Option<String>, ActionFailure> {
    // The futures are boxed, so that the tasks of containers without probes stay small.
    let Some(exec) = &action.exec else {
        return Box::pin(request(action, running, purpose, limit)).await.map_err(ActionFailure::Failed);
    };
    let command = match purpose {
        Purpose::Probe => {
            let expanded = running.state.rules().expand_probe_command(&running.container, &exec.command);
            expanded.map_err(ActionFailure::Failed)?
        }
        // As with a kubelet, the command of a hook is not expanded.
        Purpose::Hook => exec.command.clone(),
    };
    Box::pin(execute(&command, running, limit)).await.map(|()| None)
}

/// Runs any action other than a command.
async fn request(
    action: &Action,
    running: &RunningContainer,
    purpose: Purpose,
    limit: Duration,
) -> Result<Option<String>, String> {
    let address = |host: &str, port: u16| {
        let host = if host.is_empty() { running.state.address().to_string() } else { host.to_owned() };
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    };

    if let Some(get) = &action.http_get {
        return http::get(get, &address(&get.host, port_number(&running.container, &get.port)?), purpose, limit).await;
    }

    if let Some(tcp) = &action.tcp_socket {
        let address = address(&tcp.host, port_number(&running.container, &tcp.port)?);
        return match timeout(limit, TcpStream::connect(&address)).await {
            Ok(Ok(_connection)) => Ok(None),
            Ok(Err(error)) => Err(describe_dial(&address, &error)),
            Err(_elapsed) => Err(format!("dial tcp {address}: i/o timeout")),
        };
    }

    if let Some(health) = &action.grpc {
        return grpc::check(&address("", health.port), &health.service, limit).await.map(|()| None);
    }

    let pause = action.sleep.as_ref().ok_or("this kind of probe is not supported by this agent")?;
    let slept = timeout(limit, sleep(Duration::from_secs(pause.seconds))).await;
    slept.map(|()| None).map_err(|_elapsed| format!("timeout after {} s", limit.as_secs()))
}

/// Resolves a port that is given by its number or by its name.
fn port_number(container: &Container, port: &Value) -> Result<u16, String> {
    let number = match port {
        Value::String(name) => {
            let named = container.ports.iter().find(|port| !name.is_empty() && port.name == *name);
            named.map(|port| port.container_port).or_else(|| name.parse().ok())
        }
        number => number.as_u64().and_then(|number| u16::try_from(number).ok()),
    };
    number.ok_or_else(|| format!("unknown port {port}"))
}

/// Returns the text of an error's root cause as Go would print it: an error of the operating system is in lower case,
/// and lacks its number.
pub(super) fn describe(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }

    let text = error.to_string();
    text.split_once(" (os error ").map(|(words, _)| words.to_lowercase()).unwrap_or(text)
}

pub(super) fn describe_dial(address: &str, error: &dyn Error) -> String {
    format!("dial tcp {address}: connect: {}", describe(error))
}

/// Runs a command in the container. The reason of a failure is the output of the command, if it has any.
async fn execute(arguments: &[String], running: &RunningContainer, limit: Duration) -> Result<(), ActionFailure> {
    let profile = running.state.profile();
    let config = running.config().map_err(|error| ActionFailure::Failed(error.message))?;

    let (stdout, output) = duplex(OUTPUT_BYTES_MAX);
    let (stderr, errors) = duplex(OUTPUT_BYTES_MAX);
    let stdout: Output = Box::new(stdout);
    let stderr: Output = Box::new(stderr);
    let size = watch::channel(TerminalSize::default()).1;
    let streams = Streams { stdin: None, stdout: Some(stdout), stderr: Some(stderr), size };

    let command = Exec { arguments, environment: &config.environment, terminal: false, timeout: Some(limit) };
    let exec = timeout(limit.saturating_add(profile.exec_start), running.run.exec(command, streams));
    let (exit, output, errors) = tokio::join!(exec, read_start(output), read_start(errors));

    let output = (output + &errors).trim_end().to_owned();
    Err(ActionFailure::Failed(match exit.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(Exit::Code(0)) => return Ok(()),
        Ok(_) if !output.is_empty() => output,
        Ok(Exit::Signal(signal)) => format!("the command was killed by signal {signal}"),
        Ok(Exit::Unknown) => "the exit code of the command is unknown".to_owned(),
        Ok(exit) => format!("the command exited with code {}", exit.code()),
        Err(error) if error.kind() == io::ErrorKind::TimedOut => {
            format!("command timed out: {:?} timed out after {}s", arguments.join(" "), limit.as_secs())
        }
        Err(error) => return Err(running.state.rules().classify_exec_error(&error)),
    }))
}

/// Reads the beginning of an output, and closes it. The runtime discards the rest.
async fn read_start(output: DuplexStream) -> String {
    let mut start = Vec::new();
    let _in_memory = output.take(OUTPUT_BYTES_MAX as u64).read_to_end(&mut start).await;
    String::from_utf8_lossy(&start).into_owned()
}
