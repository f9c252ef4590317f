//! [`Output`]: copies the output of a container from two named pipes to its log.
//!
//! The container has its pipes open for reading as well, so it gets no SIGPIPE when the agent stops. Its output stays
//! in the pipes until the agent has restarted and reads it.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;
use std::sync::Arc;

use quilt_durable as durable;
use rustix::fs::{CWD, FileType, Mode, mknodat};
use tokio::net::unix::pipe;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tracing::{Instrument, warn};

use crate::logs::ContainerLog;
use crate::logs::write::{LogWriter, Stream};
use crate::runtime::process::live::{Live, Room};

/// How much output is read at a time.
pub(super) const PART_BYTES: usize = 16 * 1024;
/// The most that a pipe holds, if its writer has enlarged it.
pub(super) const PIPE_BYTES_MAX: usize = 1 << 20;

/// The container's ends of its pipes.
#[derive(Debug)]
pub(super) struct ContainerPipes {
    pub(super) stdout: File,
    pub(super) stderr: File,
}

/// The task that copies the output of one run of a container. When it is dropped, the pipes stay for a restarted agent.
#[derive(Debug)]
pub(super) struct Output {
    pub(super) live: Arc<Live>,
    finish: Option<oneshot::Sender<()>>,
    task: JoinHandle<()>,
}

impl Output {
    /// Creates the pipes of a new container.
    pub(super) fn create(log: &Arc<ContainerLog>, run: u32, bytes_max: u64) -> io::Result<(Self, ContainerPipes)> {
        durable::private_directory(&log.directory)?;
        for name in ["stdout", "stderr"] {
            let path = log.directory.join(name);
            durable::remove_optional(&path)?;
            mknodat(CWD, &path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
        }

        let output = Self::adopt(log, run, bytes_max)?;
        let pipes = ContainerPipes {
            stdout: open_read_write(&log.directory.join("stdout"))?,
            stderr: open_read_write(&log.directory.join("stderr"))?,
        };
        Ok((output, pipes))
    }

    /// Opens the pipes of a running container.
    pub(super) fn adopt(log: &Arc<ContainerLog>, run: u32, bytes_max: u64) -> io::Result<Self> {
        let writer = LogWriter::open(log.clone(), run, bytes_max)?;
        let live = Arc::new(Live::new());
        let open = |name: &str| pipe::OpenOptions::new().read_write(true).open_receiver(log.directory.join(name));

        let (finish, finished) = oneshot::channel();
        let copying = copy(open("stdout")?, open("stderr")?, writer, Arc::clone(&live), finished);
        let task = tokio::spawn(copying.in_current_span());
        Ok(Self { live, finish: Some(finish), task })
    }

    /// Copies the rest of the output. Call it after all processes of the container have exited.
    pub(super) async fn finish(mut self) {
        if let Some(finish) = self.finish.take() {
            let _task_ended = finish.send(());
        }
        let _ended = (&mut self.task).await;
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        // This has no effect after `finish`.
        self.task.abort();
    }
}

fn open_read_write(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).open(path)
}

async fn copy(
    stdout: pipe::Receiver,
    stderr: pipe::Receiver,
    mut writer: LogWriter,
    live: Arc<Live>,
    mut finished: oneshot::Receiver<()>,
) {
    let mut buffer = vec![0_u8; PART_BYTES];
    let pipes = [(Stream::Stdout, &stdout), (Stream::Stderr, &stderr)];
    let mut pass_on = |stream: Stream, bytes: &[u8], room: &Room| {
        live.send(stream, bytes, room);
        if let Err(error) = writer.write(stream, bytes) {
            // The output is lost, but a full disk must not block or stop the container.
            warn!(%error, "cannot write the log of a container");
        }
    };

    loop {
        let readable = async {
            let room = live.reserve().await;
            tokio::select! {
                _ = stdout.readable() => room,
                _ = stderr.readable() => room,
            }
        };

        let room = tokio::select! {
            room = readable => room,
            result = &mut finished => match result {
                Ok(()) => break,
                // The agent stops, and the container keeps running.
                Err(_dropped) => return,
            },
        };

        // Read each pipe only once in each pass of the loop, so that a busy stream delays neither the other stream nor
        // the check of `finished`.
        for (stream, pipe) in pipes {
            if let Ok(count @ 1..) = pipe.try_read(&mut buffer) {
                pass_on(stream, &buffer[..count], &room);
            }
        }
    }

    // Drain the pipes without waiting for clients. Read them with the plain system call, because Tokio may not have
    // noticed yet that the last output has made them readable.
    for (stream, pipe) in pipes {
        for _ in 0..PIPE_BYTES_MAX / PART_BYTES {
            let Ok(count @ 1..) = rustix::io::read(pipe, &mut buffer[..]) else { break };
            pass_on(stream, &buffer[..count], &None);
        }
    }

    live.end();
}
