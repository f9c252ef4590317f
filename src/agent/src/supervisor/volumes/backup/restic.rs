//! [`Restic`]: runs the restic of the host on one repository. Releases from 0.14 on work.

use std::collections::VecDeque;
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

use super::relay::Relay;
use super::{CACHE, Progress, describe};
use crate::session::RepositoryClient;

/// The last lines of its output that an error has.
const LINES_KEPT: usize = 3;
/// A tenth of the weight of other processes.
const NICE: i32 = 10;
/// The exit code of a backup for which some files could not be read.
pub(super) const INCOMPLETE: i32 = 3;

pub(super) struct Restic {
    pub(super) relay: Arc<Relay>,
    repository: String,
    password: String,
    cache: PathBuf,
    pub(super) scratch: PathBuf,
    _serving: JoinSet<()>,
}

pub(super) struct Failure {
    pub(super) code: Option<i32>,
    pub(super) message: String,
}

impl From<Failure> for String {
    fn from(failure: Failure) -> Self {
        failure.message
    }
}

impl Restic {
    /// `root` is the directory of all volumes.
    pub(super) async fn open(client: RepositoryClient, root: &Path, scratch: &Path) -> Result<Self, String> {
        let mut serving = JoinSet::new();
        let started = Relay::start(client, &mut serving).await;
        let (relay, repository) = started.map_err(|error| format!("cannot listen for restic: {error}"))?;
        let password = relay.request(Method::GET, "password", Bytes::new()).await?;
        let password = String::from_utf8_lossy(&password.ok_or("the server is of an earlier release")?).into_owned();
        durable::private_directory(scratch).map_err(describe(scratch))?;
        // restic runs in other directories.
        let [cache, scratch] = [root, scratch].map(|path| path.canonicalize().map_err(describe(path)));
        Ok(Self { relay, repository, password, cache: cache?.join(CACHE), scratch: scratch?, _serving: serving })
    }

    /// Creates the repository, unless it exists.
    pub(super) async fn initialize(&self) -> Result<(), String> {
        if self.relay.request(Method::GET, "config", Bytes::new()).await?.is_some() {
            return Ok(());
        }
        if !self.list("data/").await?.is_empty() {
            return Err("the repository has data, but has lost its file config".to_owned());
        }
        // The key of an interrupted attempt has the same password, and restic might choose it.
        for key in self.list("keys/").await? {
            let file = format!("keys/{}", key["name"].as_str().unwrap_or_default());
            self.relay.request(Method::DELETE, &file, Bytes::new()).await?;
        }
        Ok(self.run(&["init"], &self.scratch, drop).await?)
    }

    async fn list(&self, kind: &str) -> Result<Vec<Value>, String> {
        let listed = self.relay.request(Method::GET, kind, Bytes::new()).await?.unwrap_or_default();
        serde_json::from_slice(&listed).map_err(|error| format!("the list of {kind} is invalid: {error}"))
    }

    /// As [`Restic::run`], and shows how much has been downloaded.
    pub(super) async fn run_reading(&self, arguments: &[&str], what: &str, progress: &Progress) -> Result<(), String> {
        let show = async {
            loop {
                let bytes = self.relay.downloaded_bytes.load(Ordering::Relaxed);
                progress.send_replace(format!("{what}: downloaded {}", format_size(bytes)));
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            ran = self.run(arguments, &self.scratch, drop) => Ok(ran?),
            never = show => never,
        }
    }

    /// `read` gets each line that is JSON. Locks of a restic that no longer runs are removed if they are in the way.
    pub(super) async fn run(
        &self,
        arguments: &[&str],
        directory: &Path,
        mut read: impl FnMut(Value),
    ) -> Result<(), Failure> {
        match self.run_once(arguments, directory, &mut read).await {
            Err(failure) if failure.message.contains("lock") && failure.code.is_some_and(|code| code != INCOMPLETE) => {
                self.run_once(&["unlock"], directory, &mut drop).await.map_err(|_| failure)?;
                self.run_once(arguments, directory, &mut read).await
            }
            // A restic that was killed has left its lock.
            Err(failure) if failure.code.is_none() && !arguments.contains(&"--no-lock") => {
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
    ) -> Result<(), Failure> {
        let fail = |message| Failure { code: None, message };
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
        let lines = stream::select(split_lines(child.stdout.take()), split_lines(child.stderr.take()));
        let (mut last, mut failure) = (VecDeque::new(), self.relay.failure.subscribe());
        let ending = async {
            let mut lines = std::pin::pin!(lines);
            while let Some(line) = lines.next().await {
                // restic begins some lines with a sequence for terminals.
                let line = line.trim_start_matches("\r\x1b[2K").trim();
                match serde_json::from_str::<Value>(line) {
                    Ok(value) if value["message_type"] == "exit_error" => last.push_back(value["message"].to_string()),
                    Ok(value) => read(value),
                    Err(_) => last.extend((!line.is_empty()).then(|| line.to_owned())),
                }
                last.drain(..last.len().saturating_sub(LINES_KEPT));
            }
            child.wait().await
        };
        // restic would repeat a refused request for minutes.
        let refused = async { failure.wait_for(|it| it.as_ref().is_some_and(|it| it.1)).await.map(|it| it.clone()) };
        let status = tokio::select! {
            status = ending => status.map_err(|error| fail(format!("cannot wait for restic: {error}")))?,
            Ok(Some((error, _))) = refused => {
                // Its lock counts as stale only when the process is gone.
                let _has_ended = child.kill().await;
                return Err(fail(error));
            }
        };
        if status.success() {
            return Ok(());
        }
        let cause = self.relay.failure.borrow().as_ref().map(|(error, _)| format!(" (the last error was: {error})"));
        let (verb, output) = (arguments.first().unwrap_or(&""), Vec::from(last).join("; "));
        let message = format!("restic {verb} has failed{}: {output}", cause.unwrap_or_default());
        Err(Failure { code: status.code(), message: self.relay.hide_secret(&message) })
    }

    fn build_command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("restic");
        command.args(["--cleanup-cache", "--option", "rest.connections=2"]).args(arguments);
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

/// The names of files need not be UTF-8.
fn split_lines(output: Option<impl AsyncRead + Unpin>) -> impl Stream<Item = String> {
    stream::unfold(output.map(|output| BufReader::new(output).split(b'\n')), |lines| async {
        let mut lines = lines?;
        let line = lines.next_segment().await.ok()??;
        Some((String::from_utf8_lossy(&line).into_owned(), Some(lines)))
    })
}
