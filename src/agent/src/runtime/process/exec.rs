//! Runs the commands of clients, probes and hooks in the environment and the directory of a container that is a
//! process.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use futures::future::BoxFuture;
use quilt_streams::{Output, Streams, closed};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy, sink};
use tokio::process::Child;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::runtime::process::child::{pid_of, signal_group};
use crate::runtime::process::launch::Launch;
use crate::runtime::process::output::{PART_BYTES, PIPE_BYTES_MAX};
use crate::runtime::process::run::ProcessRun;
use crate::runtime::process::terminal::{Terminal, follow_size};
use crate::runtime::{ContainerRun, Exec, Exit, Signal};

/// How long an output is read after the command has exited. Only a process that has left the command's process group
/// can keep the output open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How much output is discarded after its client has left. Then the pipe is closed, which ends commands such as `yes`.
const DISCARDED_BYTES_MAX: u64 = 1 << 30;
/// After a client has left, its terminal is hung up this long after the last input. The delay lets the command read
/// that input, because a hang-up discards unread input.
const HANG_UP_DELAY: Duration = Duration::from_secs(1);

/// A channel that is closed when the command has exited.
type Running = watch::Receiver<()>;

/// A command that has started.
struct Started {
    child: Child,
    /// Completes when the command has exited and its output is delivered, or when its terminal is hung up.
    copying: BoxFuture<'static, ()>,
}

/// Starts a command, and waits for it and the rest of its output.
pub(super) async fn run(container: &ProcessRun, command: Exec<'_>, streams: Streams) -> io::Result<Exit> {
    let Exec { arguments, environment, terminal, .. } = command;
    let launch = Launch::find(arguments, environment, &container.directory).ok_or_else(|| not_found(arguments))?;

    let (runs, running) = watch::channel(());
    let Started { mut child, copying } = if terminal {
        start_in_terminal(container, &launch, streams, running)?
    } else {
        start(&launch, streams, running)?
    };

    let group = Group(pid_of(&child)?);
    let wait = async move {
        let status = tokio::select! {
            status = child.wait() => status,
            _ = container.wait() => {
                signal_group(group.0, Signal::Kill);
                let _exited = child.start_kill();
                child.wait().await
            }
        };
        // Dropping `group` kills the rest of the process group, and only then is the output complete. The kill must
        // happen now, because later the group's ID may belong to another process group.
        drop((group, runs));
        status
    };

    Ok(tokio::join!(wait, copying).0?.into())
}

fn start_in_terminal(
    container: &ProcessRun,
    launch: &Launch<'_>,
    streams: Streams,
    running: Running,
) -> io::Result<Started> {
    let keeper = container.keeper.as_ref();
    let keeper = keeper.ok_or_else(|| io::Error::other("this agent has no keeper, which terminals need"))?;

    let (Terminal { input, output, control }, processes) = Terminal::open()?;
    // The process gets no group of its own here: it creates its own session, which the leader of a group cannot do.
    let child = launch.terminal_command(keeper, &processes)?.kill_on_drop(true).spawn()?;

    let Streams { stdin, stdout, size, .. } = streams;
    // The output is always read, because a full terminal would stop its processes.
    let stdout = stdout.unwrap_or_else(|| Box::new(sink()));
    let copying = async move {
        let until_hang_up = async {
            // The stream of terminal sizes ends when the client has left.
            tokio::join!(pass(stdin, Some(input)), follow_size(|| Some(&control), size));
            sleep(HANG_UP_DELAY).await;
        };
        tokio::select! {
            _ = async { tokio::join!(deliver(Some(output), Some(stdout), &running), closed(running.clone())) } => {}
            () = until_hang_up => {}
        }
    };

    Ok(Started { child, copying: Box::pin(copying) })
}

/// Starts a command with a pipe for each stream that the client has.
fn start(launch: &Launch<'_>, streams: Streams, running: Running) -> io::Result<Started> {
    let mut command = launch.command();
    let pipe = |is_wanted: bool| if is_wanted { Stdio::piped() } else { Stdio::null() };
    let Streams { stdin, stdout, stderr, .. } = streams;
    command.stdin(pipe(stdin.is_some())).stdout(pipe(stdout.is_some())).stderr(pipe(stderr.is_some()));

    let mut child = command.process_group(0).kill_on_drop(true).spawn()?;
    let input = child.stdin.take();
    let output = child.stdout.take();
    let errors = child.stderr.take();

    let copying = async move {
        let feed = async {
            tokio::select! {
                () = pass(stdin, input) => {}
                () = closed(running.clone()) => {}
            }
        };
        tokio::join!(feed, deliver(output, stdout, &running), deliver(errors, stderr, &running));
    };

    Ok(Started { child, copying: Box::pin(copying) })
}

/// Copies an output of the command to its client, however slowly that reads.
async fn deliver(from: Option<impl AsyncRead + Unpin>, to: Option<Output>, running: &Running) {
    let (Some(mut from), Some(mut to)) = (from, to) else { return };
    let mut buffer = Vec::with_capacity(PART_BYTES);
    loop {
        let count = tokio::select! {
            biased;
            () = closed(running.clone()) => break,
            count = from.read_buf(&mut buffer) => count.unwrap_or(0),
        };
        if count == 0 {
            return;
        }

        if to.write_all(&buffer).await.is_err() {
            // The client has left. The output is discarded, so that the command does not fail.
            let mut rest = from.take(DISCARDED_BYTES_MAX);
            let mut nowhere = sink();
            return tokio::select! {
                _ = copy(&mut rest, &mut nowhere) => {}
                () = closed(running.clone()) => {}
            };
        }
        buffer.clear();
    }

    // The command has exited, so all its output is in the pipe by now. Deliver that rest.
    let _kept_open = timeout(DRAIN_TIMEOUT, from.take(PIPE_BYTES_MAX as u64).read_to_end(&mut buffer)).await;
    let _client_left = to.write_all(&buffer).await;
}

/// Returns the error for a missing program, in the words of a container runtime.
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
struct Group(i32);

impl Drop for Group {
    fn drop(&mut self) {
        signal_group(self.0, Signal::Kill);
    }
}
