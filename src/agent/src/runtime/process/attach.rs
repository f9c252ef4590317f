//! Attaches clients to running containers: to their output from now on, and to their standard input if they have one.
//!
//! A container here is a process of the host. Its input is a named pipe in the directory of its log. With `stdinOnce`
//! only the agent keeps that pipe open for writing, so that the input ends when the first client leaves or the agent
//! exits. Otherwise the container itself keeps the pipe open.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::PoisonError;

use quilt_durable as durable;
use quilt_streams::{Output, Streams};
use rustix::fs::{CWD, FileType, Mode, OFlags, mknodat};
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;

use crate::logs::ContainerLog;
use crate::logs::write::Stream;
use crate::pod::Container;
use crate::runtime::ContainerRun;
use crate::runtime::process::exec::pass;
use crate::runtime::process::live::LiveOutput;
use crate::runtime::process::run::ProcessRun;
use crate::runtime::process::terminal::follow_size;

/// The named pipe of a container's standard input.
pub(super) fn input_pipe(log: &ContainerLog) -> PathBuf {
    log.directory.join("stdin")
}

/// Creates the input pipe of a new container. With `stdinOnce`, returns the file that keeps it open until the first
/// client has left.
pub(super) fn create_input(log: &ContainerLog, container: &Container) -> io::Result<Option<File>> {
    if !container.stdin {
        return Ok(None);
    }

    let path = input_pipe(log);
    durable::remove_optional(&path)?;
    mknodat(CWD, &path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
    if container.stdin_once { OpenOptions::new().read(true).write(true).open(path).map(Some) } else { Ok(None) }
}

/// Lets the input of a container with `stdinOnce` end when the client leaves.
struct OnlyClient<'a>(&'a ProcessRun);

impl Drop for OnlyClient<'_> {
    fn drop(&mut self) {
        *self.0.input.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

/// Attaches a client. Returns when the container has ended and its output is delivered, or when the client has left and
/// its input is delivered.
pub(super) async fn connect(container: &ProcessRun, streams: Streams) {
    let live = container.live.subscribe();
    let client_left = streams.client_left();
    let Streams { stdin, stdout, stderr, size } = streams;

    let input = async {
        if stdin.is_some() {
            let client = OnlyClient(container);
            // This fails if the container has no input, or does not read it any more.
            if let Ok(to) = pipe::OpenOptions::new().open_sender(input_pipe(&container.log)) {
                pass(stdin, Some(to)).await;
            }
            drop(client);
        }
    };

    let resize = async {
        if let Some(terminal) = terminal_of(container.process.pid) {
            // The terminal is opened anew for each change. If it stayed open, the output of the container would not
            // end.
            follow_size(|| open_terminal(&terminal).ok(), size).await;
        }
    };

    tokio::select! {
        _ = async { tokio::join!(show(live, stdout, stderr), container.wait()) } => {}
        _ = async { tokio::join!(input, resize, client_left) } => {}
    }
}

/// Sends the output to the client, until the output ends or the client leaves.
async fn show(mut live: LiveOutput, mut stdout: Option<Output>, mut stderr: Option<Output>) {
    while let Some(part) = live.recv().await {
        let to = match part.stream {
            Stream::Stdout => &mut stdout,
            Stream::Stderr => &mut stderr,
        };
        if let Some(to) = to
            && to.write_all(&part.bytes).await.is_err()
        {
            return;
        }
    }
}

/// Returns the terminal of a container's process, if its standard input is one.
fn terminal_of(pid: i32) -> Option<PathBuf> {
    let path = std::fs::read_link(format!("/proc/{pid}/fd/0")).ok()?;
    path.starts_with("/dev/pts").then_some(path)
}

fn open_terminal(path: &Path) -> io::Result<File> {
    let flags = i32::try_from((OFlags::NOCTTY | OFlags::NONBLOCK).bits()).map_err(io::Error::other)?;
    OpenOptions::new().read(true).write(true).custom_flags(flags).open(path)
}
