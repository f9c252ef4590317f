//! [`Restic`]: runs the host's backup program restic on one repository. restic 0.14 and later work.
//!
//! restic reaches the repository through the *relay*: an HTTP server of the agent that forwards requests to a replica
//! of the control plane.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt};
use http::Method;
use quilt_durable as durable;
use quilt_values::size::format_size;
use rustix::process::{Pid, setpriority_process};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::Command;
use tokio::task::JoinSet;

use super::complaints::Complaints;
use super::error::{Cause, RelayError, ResticError, TaskError};
use super::relay::Relay;
use super::room::check_room;
use super::{CACHE, Progress};
use crate::control_plane::session::RepositoryClient;

/// The nice value of restic, which gives it a tenth of the CPU weight of other processes.
const NICE: i32 = 10;
/// The exit code of a backup for which some files could not be read.
const INCOMPLETE: i32 = 3;

pub(super) struct Restic {
    pub(super) relay: Arc<Relay>,
    repository: String,
    password: String,
    cache: PathBuf,
    pub(super) scratch: PathBuf,
    /// Whether all locks on the repository, including those of other hosts, are removed when a lock blocks a command.
    /// Otherwise only the locks that restic considers stale are removed.
    pub(super) clears_locks: bool,
    _serving: JoinSet<()>,
}

impl Restic {
    /// Starts the relay and fetches the repository's password. `root` is the directory of all volumes.
    pub(super) async fn open(client: RepositoryClient, root: &Path, scratch: &Path) -> Result<Self, TaskError> {
        let mut serving = JoinSet::new();
        let started = Relay::start(client, &mut serving).await;
        let (relay, repository) = started.map_err(TaskError::io("listen for restic"))?;

        let password = relay.request(Method::GET, "password", Bytes::new()).await?;
        let password = String::from_utf8_lossy(&password.ok_or(TaskError::OutdatedServer)?).into_owned();

        durable::private_directory(scratch).map_err(TaskError::file(scratch))?;
        // The paths must be absolute, because restic runs in other working directories.
        let [cache, scratch] = [root, scratch].map(|path| path.canonicalize().map_err(TaskError::file(path)));
        Ok(Self {
            relay,
            repository,
            password,
            cache: cache?.join(CACHE),
            scratch: scratch?,
            clears_locks: false,
            _serving: serving,
        })
    }

    /// Creates the repository, unless it exists.
    pub(super) async fn initialize(&self) -> Result<(), TaskError> {
        if self.relay.request(Method::GET, "config", Bytes::new()).await?.is_some() {
            return Ok(());
        }
        if !self.relay.list("data").await?.is_empty() {
            return Err(TaskError::LostConfig);
        }

        // Delete the existing keys first. An interrupted `init` may have left a key with the same password, and restic
        // might choose that key.
        for key in self.relay.list("keys").await? {
            let file = format!("keys/{}", key.name);
            self.relay.request(Method::DELETE, &file, Bytes::new()).await?;
        }

        Ok(self.run(&["init"], &self.scratch, drop).await?)
    }

    /// Whether restic is at least of this release. `false` if its version cannot be determined.
    pub(super) async fn is_at_least(&self, release: [u32; 3]) -> bool {
        let Ok(output) = self.build_command(&["version"]).output().await else { return false };
        let text = String::from_utf8_lossy(&output.stdout);
        let numbers =
            text.split(' ').nth(1).unwrap_or_default().split(['.', '-']).map_while(|part| part.parse::<u32>().ok());
        numbers.ge(release)
    }

    /// Returns the last line of JSON that restic prints.
    pub(super) async fn query(&self, arguments: &[&str]) -> Result<Value, ResticError> {
        let mut answer = Value::Null;
        self.run(arguments, &self.scratch, |line| answer = line).await?;
        Ok(answer)
    }

    /// Runs restic in the scratch directory, and shows as `progress` how much it has downloaded.
    pub(super) async fn run_reading(
        &self,
        arguments: &[&str],
        what: &str,
        progress: &Progress,
    ) -> Result<(), ResticError> {
        let show = async {
            loop {
                let bytes = self.relay.downloaded_bytes.load(Ordering::Relaxed);
                progress.send_replace(format!("{what}: downloaded {}", format_size(bytes)));
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            ran = self.run(arguments, &self.scratch, drop) => ran,
            never = show => never,
        }
    }

    /// Runs restic in `directory`, and passes each line of JSON to `read`. If the lock of a restic that no longer runs
    /// is in the way, removes it and tries again.
    pub(super) async fn run(
        &self,
        arguments: &[&str],
        directory: &Path,
        mut read: impl FnMut(Value),
    ) -> Result<(), ResticError> {
        match self.run_once(arguments, directory, &mut read).await {
            Err(failure) if failure.cause == Cause::Locked => {
                let unlock: &[&str] = if self.clears_locks { &["unlock", "--remove-all"] } else { &["unlock"] };
                self.run_once(unlock, directory, &mut drop).await.map_err(|_| failure)?;
                self.run_once(arguments, directory, &mut read).await
            }
            // A restic that was killed has left its lock in the repository, so remove that lock.
            Err(failure) if failure.cause == Cause::Interrupted && !arguments.contains(&"--no-lock") => {
                let _removed_later = self.run_once(&["unlock"], directory, &mut drop).await;
                Err(failure)
            }
            ran => ran,
        }
    }

    async fn run_once(
        &self,
        arguments: &[&str],
        directory: &Path,
        read: &mut impl FnMut(Value),
    ) -> Result<(), ResticError> {
        let fail = |message| ResticError { cause: Cause::Interrupted, message };
        self.relay.failure.send_replace(None);
        let mut child = self.build_command(arguments).current_dir(directory).spawn().map_err(|error| {
            fail(if error.kind() == io::ErrorKind::NotFound {
                "restic is not installed on the node: install it there, as with apt-get install restic".to_owned()
            } else {
                format!("cannot run restic: {error}")
            })
        })?;

        if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            let _only_competes = setpriority_process(Some(pid), NICE);
        }

        let results = split_lines(child.stdout.take()).map(|line| (line, Output::Results));
        let errors = split_lines(child.stderr.take()).map(|line| (line, Output::Errors));
        let mut complaints = Complaints::default();
        let mut failure = self.relay.failure.subscribe();
        let ending = async {
            let mut lines = std::pin::pin!(stream::select(results, errors));
            while let Some((line, output)) = lines.next().await {
                // restic begins some lines with an escape sequence for terminals.
                let line = line.trim_start_matches("\r\x1b[2K").trim();
                match serde_json::from_str::<Value>(line) {
                    Ok(value) if value["message_type"] == "exit_error" => {
                        value["message"].as_str().unwrap_or_default().lines().for_each(|line| complaints.add(line));
                    }
                    Ok(value) => read(value),
                    Err(_) if output == Output::Errors => complaints.add(line),
                    Err(_) => {}
                }
            }
            child.wait().await
        };

        // Stop restic when a request is refused for good, because restic would repeat that request for minutes.
        let refused = async {
            let last = failure.wait_for(|last| last.as_ref().is_some_and(RelayError::is_final)).await;
            last.map(|last| last.clone())
        };
        let status = tokio::select! {
            status = ending => status.map_err(|error| fail(format!("cannot wait for restic: {error}")))?,
            Ok(Some(error)) = refused => {
                // Kill restic and wait for its end, because its repository lock counts as stale only when its process
                // is gone.
                let _has_ended = child.kill().await;
                return Err(fail(error.to_string()));
            }
        };

        if status.success() {
            return Ok(());
        }

        let transfer = self.relay.failure.borrow().as_ref().map(|error| format!(" (the last error was: {error})"));
        let cause = match status.code() {
            None => Cause::Interrupted,
            Some(INCOMPLETE) if arguments.first() == Some(&"backup") => Cause::Incomplete,
            Some(_) if transfer.is_some() => Cause::Transfer,
            Some(_) if complaints.is_locked => Cause::Locked,
            Some(_) => Cause::Content,
        };

        let verb = arguments.first().unwrap_or(&"");
        let message = format!("restic {verb} has failed{}: {}", transfer.unwrap_or_default(), complaints.join());
        Err(ResticError { cause, message: self.relay.hide_secret(&message) })
    }

    fn build_command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("restic");
        // Disable the cache if the disk has no room, because restic repeats a download for minutes if it cannot write
        // the file to its cache.
        let cache = if check_room(&self.scratch, 1).is_ok() { "--cleanup-cache" } else { "--no-cache" };

        command.args([cache, "--option", "rest.connections=2"]).args(arguments);
        command.env("RESTIC_REPOSITORY", &self.repository).env("RESTIC_PASSWORD", &self.password);
        command.env("RESTIC_CACHE_DIR", &self.cache).env("TMPDIR", &self.scratch);
        command.env("RESTIC_PROGRESS_FPS", "1").env("TZ", "UTC");
        for name in ["RESTIC_REPOSITORY_FILE", "RESTIC_PASSWORD_FILE", "RESTIC_PASSWORD_COMMAND"] {
            command.env_remove(name);
        }

        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        command
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Output {
    Results,
    Errors,
}

/// Splits an output into lines. They are decoded lossily, because the names of files need not be UTF-8.
fn split_lines(output: Option<impl AsyncRead + Unpin>) -> impl Stream<Item = String> {
    stream::unfold(output.map(|output| BufReader::new(output).split(b'\n')), |lines| async {
        let mut lines = lines?;
        let line = lines.next_segment().await.ok()??;
        Some((String::from_utf8_lossy(&line).into_owned(), Some(lines)))
    })
}
