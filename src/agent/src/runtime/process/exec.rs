//! [`PodCommands`]: runs the commands of clients in the containers of a pod.

use std::future::Future;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::pin::Pin;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, copy, sink};
use tokio::process::Child;
use tokio::time::timeout;

use crate::runtime::process::launch::{self, Launch};
use crate::runtime::process::record::PodState;
use crate::runtime::process::terminal::{Terminal, follow_size};
use crate::status::{ContainerState, Observation};
use crate::streaming::{Outcome, Streams};

/// How long a client may take to receive the rest of the output once the command has exited.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// A command that has started, and what copies its streams.
struct Started {
    child: Child,
    input: Copying,
    output: Copying,
}

type Copying = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct PodCommands {
    pub(super) state: Arc<PodState>,
}

impl PodCommands {
    pub(super) const fn new(state: Arc<PodState>) -> Self {
        Self { state }
    }

    /// Runs a command in a running container. It is killed if the future is dropped, or when the container ends.
    pub(crate) async fn exec(
        &self,
        container: &str,
        arguments: &[String],
        terminal: bool,
        streams: Streams,
    ) -> Outcome {
        let run = async {
            let launch = self.launch(container)?;
            let started = if terminal {
                self.start_in_terminal(&launch, arguments, streams)?
            } else {
                start(&launch, arguments, streams)?
            };
            self.supervise(container, started).await
        };
        match run.await {
            Ok(status) => {
                let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
                Outcome::Exited { code: code.unwrap_or(137), command: arguments.join(" ") }
            }
            Err(error) => Outcome::Failed(error.to_string()),
        }
    }

    /// How the container was started. After a restart of the agent this is worked out again.
    fn launch(&self, container: &str) -> io::Result<Launch> {
        if let Some(launch) = self.state.launch(container) {
            return Ok(launch);
        }
        let assignment = self.state.assignment();
        let spec = &assignment.pod.spec;
        let container = spec.all_containers().find(|it| it.name == container);
        let container = container.ok_or_else(|| io::Error::other("the pod has no such container"))?;
        launch::prepare(&self.state, &assignment, container)
            .map_err(|error| io::Error::other(error.message.unwrap_or_else(|| error.reason.to_owned())))
    }

    fn start_in_terminal(&self, launch: &Launch, arguments: &[String], streams: Streams) -> io::Result<Started> {
        let keeper = self.state.config.keeper.as_ref();
        let keeper = keeper.ok_or_else(|| io::Error::other("this agent has no keeper, which terminals need"))?;
        let (Terminal { input, output, control }, processes) = Terminal::open()?;
        let command = launch.exec_in_terminal(keeper, arguments, &processes)?;
        let mut command = command.ok_or_else(|| not_found(arguments))?;
        // The process makes its own session, which the leader of a group cannot.
        let child = command.kill_on_drop(true).spawn()?;
        let Streams { stdin, stdout, size, .. } = streams;
        let input = async move {
            tokio::join!(pass(stdin, Some(input)), follow_size(|| Some(&control), size));
        };
        // A terminal that nobody reads would stop its processes.
        let stdout = stdout.unwrap_or_else(|| Box::new(sink()));
        Ok(Started { child, input: Box::pin(input), output: Box::pin(pass(Some(output), Some(stdout))) })
    }

    /// Waits for the command and the rest of its output.
    async fn supervise(&self, container: &str, started: Started) -> io::Result<ExitStatus> {
        let Started { mut child, mut input, mut output } = started;
        let group = Group::of(&child);
        let mut seen = self.state.seen();
        let run = running(&seen.borrow(), container);
        let mut container_ends = std::pin::pin!(async {
            let ended = seen.wait_for(|seen| run.is_none() || running(seen, container) != run);
            drop(ended.await);
        });
        let (mut is_fed, mut is_read, mut is_killed) = (false, false, false);
        let status = loop {
            tokio::select! {
                status = child.wait() => break status?,
                () = &mut input, if !is_fed => is_fed = true,
                () = &mut output, if !is_read => is_read = true,
                () = &mut container_ends, if !is_killed => {
                    is_killed = true;
                    group.kill();
                    let _exited = child.start_kill();
                }
            }
        };
        // Kill the rest of the process group. Only then is the output complete. Later the id may be that of another one.
        drop(group);
        if !is_read {
            let _slow_client = timeout(DRAIN_TIMEOUT, output).await;
        }
        Ok(status)
    }
}

/// The id of the current run of a container.
pub(super) fn running(seen: &Observation, container: &str) -> Option<String> {
    let record =
        seen.records().find(|it| it.name == container && matches!(it.state, ContainerState::Running { .. }))?;
    record.container_id.clone()
}

/// Starts a command with a pipe for each stream that the client has.
fn start(launch: &Launch, arguments: &[String], streams: Streams) -> io::Result<Started> {
    let mut command = launch.exec(arguments).ok_or_else(|| not_found(arguments))?;
    let pipe = |is_wanted: bool| if is_wanted { Stdio::piped() } else { Stdio::null() };
    let Streams { stdin, stdout, stderr, .. } = streams;
    command.stdin(pipe(stdin.is_some())).stdout(pipe(stdout.is_some())).stderr(pipe(stderr.is_some()));
    let mut child = command.process_group(0).kill_on_drop(true).spawn()?;
    let (input, output, errors) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let output = async move {
        tokio::join!(pass(output, stdout), pass(errors, stderr));
    };
    Ok(Started { child, input: Box::pin(pass(stdin, input)), output: Box::pin(output) })
}

/// As a container runtime says it.
fn not_found(arguments: &[String]) -> io::Error {
    let name = arguments.first().map_or("", String::as_str);
    let place = if name.contains('/') { "no such file or directory" } else { "executable file not found in $PATH" };
    io::Error::other(format!("exec: {name:?}: {place}"))
}

/// Copies until either side has ended, and then closes both.
pub(super) async fn pass(from: Option<impl AsyncRead + Unpin>, to: Option<impl AsyncWrite + Unpin>) {
    if let (Some(mut from), Some(mut to)) = (from, to) {
        let _ended = copy(&mut from, &mut to).await;
        let _closed = to.shutdown().await;
    }
}

/// The process group of a command. Dropping it kills what is left.
struct Group(Option<Pid>);

impl Group {
    fn of(child: &Child) -> Self {
        Self(child.id().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw))
    }

    fn kill(&self) {
        if let Some(group) = self.0 {
            let _no_such_group = kill_process_group(group, Signal::KILL);
        }
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.kill();
    }
}
