//! [`Daemon`]: finds, starts and stops the process of the agent's own containerd.
//!
//! containerd gets a locked file as its standard input, and so holds the lock as long as it runs. This rules out a
//! second containerd, at whatever moment an agent is killed. The PID of a running containerd comes from the peer
//! credentials of its socket.

use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use quilt_durable as durable;
use quilt_network::{find_program, search_path};
use rustix::fs::FlockOperation;
use rustix::process::{Pid, Signal};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use tracing::{info, warn};

use super::Paths;
use crate::error::AgentError;
use crate::runtime::cri::api::RuntimeStatusRequest;
use crate::runtime::cri::client::Client;
use crate::runtime::pidfd::Pidfd;

const STARTS_MAX: usize = 3;
/// The time limit for a start. It is long, because containerd loads all its containers before it answers.
const START_TIMEOUT: Duration = Duration::from_secs(180);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const LOG_BYTES_MAX: u64 = 10 * 1024 * 1024;

#[derive(Debug)]
pub(super) struct Daemon(Pidfd);

impl Daemon {
    fn open(pid: Option<i32>) -> io::Result<Self> {
        let pid = pid.and_then(Pid::from_raw).ok_or_else(|| io::Error::other("it is in another PID namespace"))?;
        Pidfd::open(pid).map(Self)
    }

    /// Finds the containerd that holds the lock, if any.
    async fn find(paths: &Paths) -> Result<Option<Self>, AgentError> {
        let deadline = Instant::now() + START_TIMEOUT;
        while paths.run.exists() && try_lock(paths)?.is_none() {
            let connected = UnixStream::connect(paths.socket()).await;
            match connected.and_then(|stream| Self::open(stream.peer_cred()?.pid())) {
                Ok(daemon) => return Ok(Some(daemon)),
                Err(error) if Instant::now() > deadline => {
                    return Err(failure(paths, &format!("runs, but cannot be reached ({error})")));
                }
                Err(_starting_or_ending) => sleep(POLL_INTERVAL).await,
            }
        }

        Ok(None)
    }

    /// Finds or starts containerd, and returns once it serves CRI. A containerd that ends before that may have been
    /// killed, and is started again.
    pub(super) async fn find_or_start(paths: &Paths) -> Result<Self, AgentError> {
        durable::private_directory(&paths.run).map_err(AgentError::file(&paths.run))?;

        for _ in 0..STARTS_MAX {
            if let Some(daemon) = Self::try_start(paths).await? {
                return Ok(daemon);
            }
        }

        Err(failure(paths, "has ended at its start"))
    }

    /// Makes one attempt to find or start containerd. Returns `None` if containerd has ended before it served CRI.
    async fn try_start(paths: &Paths) -> Result<Option<Self>, AgentError> {
        let daemon = loop {
            if let Some(daemon) = Self::find(paths).await? {
                break daemon;
            }
            if let Some(lock) = try_lock(paths)? {
                break Self::spawn(paths, lock).map_err(|error| failure(paths, &format!("cannot start ({error})")))?;
            }
        };

        let problem = tokio::select! {
            () = daemon.ended() => return Ok(None),
            serves = timeout(START_TIMEOUT, serves_cri(paths)) => match serves {
                Ok(true) => return Ok(Some(daemon)),
                Ok(false) => "does not serve CRI v1, which needs version 1.6 or later",
                Err(_elapsed) => "does not answer",
            },
        };

        let error = failure(paths, problem);
        daemon.stop().await;
        Err(error)
    }

    fn spawn(paths: &Paths, lock: File) -> io::Result<Self> {
        rotate_log(paths);
        let log = File::options().create(true).append(true).open(paths.log())?;

        let mut child = Command::new(find_program("containerd").ok_or(io::ErrorKind::NotFound)?)
            .arg("--config")
            .arg(paths.config())
            .env("PATH", std::env::join_paths(search_path()).map_err(io::Error::other)?)
            // If it inherited `NOTIFY_SOCKET`, containerd would report its state to systemd as that of the agent's
            // unit.
            .env_remove("NOTIFY_SOCKET")
            .current_dir("/")
            .stdin(lock)
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0)
            .spawn()?;

        let daemon = Self::open(child.id().map(u32::cast_signed))?;
        info!(pid = child.id(), socket = %paths.socket().display(), "started containerd");
        tokio::spawn(async move { child.wait().await });
        Ok(daemon)
    }

    pub(super) async fn ended(&self) {
        self.0.exited().await;
    }

    async fn stop(&self) {
        for signal in [Signal::TERM, Signal::KILL] {
            self.0.signal(signal);
            if timeout(STOP_TIMEOUT, self.ended()).await.is_ok() {
                return;
            }
        }
    }
}

/// Ends containerd, if it runs. Its containers keep running.
pub(super) async fn stop(paths: &Paths) -> Result<(), AgentError> {
    if let Some(daemon) = Daemon::find(paths).await? {
        daemon.stop().await;
        info!("stopped containerd");
    }
    Ok(())
}

/// Takes the lock. Returns `None` if a containerd holds it.
fn try_lock(paths: &Paths) -> Result<Option<File>, AgentError> {
    let path = paths.run.join("containerd.lock");
    let file = File::options().create(true).append(true).open(&path).map_err(AgentError::file(path))?;
    Ok(rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive).ok().map(|()| file))
}

/// Waits until containerd answers, and returns whether it serves CRI v1.
async fn serves_cri(paths: &Paths) -> bool {
    let client = Client::new(&paths.socket());
    loop {
        match client.runtime().status(RuntimeStatusRequest::default()).await {
            Ok(_status) => return true,
            Err(status) if status.code() == Code::Unimplemented => return false,
            Err(_starting) => sleep(POLL_INTERVAL).await,
        }
    }
}

fn failure(paths: &Paths, problem: &str) -> AgentError {
    let log = std::fs::read(paths.log()).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    let last = log.lines().last().map(|line| format!(": {line}")).unwrap_or_default();
    AgentError::Host { problem: format!("containerd {problem}{last}"), cure: format!("see {}", paths.log().display()) }
}

/// Rotates a long log by copying and truncating it, since containerd keeps the file open.
pub(super) fn rotate_log(paths: &Paths) {
    let log = paths.log();
    if log.metadata().is_ok_and(|file| file.len() > LOG_BYTES_MAX) {
        // Truncate the log even if the copy fails, because a full disk must not keep the log from being emptied.
        let copied = std::fs::copy(&log, log.with_added_extension("1"));
        if let Err(error) = File::create(&log).and(copied) {
            warn!(%error, "cannot rotate the log of containerd");
        }
    }
}

/// Kills the containers and shims that a stopped containerd has left.
pub(super) async fn kill_containers(paths: &Paths) {
    let root = paths.runc().join("k8s.io");
    if let Some(runc) = find_program("runc") {
        for container in root.read_dir().into_iter().flatten().flatten() {
            let mut command = Command::new(&runc);
            command.arg("--root").arg(&root).args(["delete", "--force"]).arg(container.file_name());
            if !command.stdin(Stdio::null()).status().await.is_ok_and(|status| status.success()) {
                warn!(id = ?container.file_name(), "cannot kill a container");
            }
        }
    }

    for shim in find_shims(paths) {
        shim.kill("its containerd is stopped").await;
    }
}

/// A shim: a process that containerd starts to watch a sandbox. A container that cannot reach the shim of its sandbox
/// gets a shim of its own.
pub(crate) struct Shim {
    /// The ID of that sandbox or container.
    pub(crate) id: String,
    process: Daemon,
}

impl Shim {
    pub(crate) async fn kill(&self, reason: &str) {
        info!(id = %self.id, reason, "killing a shim of containerd");
        self.process.0.signal(Signal::KILL);
        let _is_stuck = timeout(STOP_TIMEOUT, self.process.ended()).await;
    }
}

/// Finds the shims of this agent's containerd by their command lines.
pub(super) fn find_shims(paths: &Paths) -> Vec<Shim> {
    let Ok(run) = paths.run.metadata() else { return Vec::new() };
    let socket = paths.socket();

    let read_shim = |process: std::fs::DirEntry| {
        // The words stay bytes, because the path of the socket need not be UTF-8, which the `procfs` crate requires.
        let line = std::fs::read(process.path().join("cmdline")).ok()?;
        let mut words = line.split(|byte| *byte == 0);
        words.next().filter(|program| program.ends_with(b"containerd-shim-runc-v2"))?;
        words.clone().find(|word| *word == socket.as_os_str().as_bytes())?;
        let id = String::from_utf8_lossy(words.skip_while(|word| *word != b"-id").nth(1)?).into_owned();

        // Check that the shim sees the same run directory. In another mount namespace, the same socket path belongs to
        // another agent.
        let theirs = std::fs::metadata(format!("{}/root{}", process.path().display(), paths.run.display())).ok();
        theirs.filter(|theirs| (theirs.dev(), theirs.ino()) == (run.dev(), run.ino()))?;
        Some(Shim { id, process: Daemon::open(process.file_name().to_string_lossy().parse().ok()).ok()? })
    };

    Path::new("/proc").read_dir().into_iter().flatten().flatten().filter_map(read_shim).collect()
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn an_open_log_is_rotated_when_it_is_long() {
        let directory = tempfile::tempdir().expect("a directory");
        let paths = Paths::new(directory.path());
        std::fs::create_dir(&paths.data).expect("creates");
        let mut log = File::options().create(true).append(true).open(paths.log()).expect("opens");
        let length = |name: &str| paths.data.join(name).metadata().map(|file| file.len()).ok();

        log.set_len(LOG_BYTES_MAX).expect("grows");
        rotate_log(&paths);
        assert_eq!(length("containerd.log.1"), None);

        log.write_all(b"a").expect("writes");
        rotate_log(&paths);
        log.write_all(b"bc").expect("writes");
        assert_eq!(length("containerd.log"), Some(2));
        assert_eq!(length("containerd.log.1"), Some(LOG_BYTES_MAX + 1));
    }
}
