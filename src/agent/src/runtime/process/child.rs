//! [`Process`]: a process group that this agent has started, or adopted from a previous run of the agent.
//!
//! Containers are normally started by a [keeper](crate::runtime::keeper): a parent process that stores their exit code
//! in a file.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::{Pid, kill_process_group};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::runtime::pidfd::Pidfd;
use crate::runtime::process::keeper::ExitRecord;
use crate::runtime::process::table::start_ticks;
use crate::runtime::{Exit, KeeperRecord, ProcessRecord, Signal};

/// How long a keeper may take to report that the container has started.
const START_TIMEOUT: Duration = Duration::from_secs(30);

const KILL_POLL_INTERVAL: Duration = Duration::from_millis(10);
const KILL_POLLS_MAX: u32 = 200;

impl From<ExitStatus> for Exit {
    fn from(status: ExitStatus) -> Self {
        status.code().map(Self::Code).or_else(|| status.signal().map(Self::Signal)).unwrap_or(Self::Unknown)
    }
}

/// The first process of a container, which leads a process group.
#[derive(Debug)]
pub(super) struct Process {
    record: ProcessRecord,
    exit: ExitSource,
    /// The file to which the keeper writes the exit code, if there is a keeper.
    exit_file: Option<PathBuf>,
}

/// Detects the exit of the process, or of its keeper.
#[derive(Debug)]
enum ExitSource {
    Child(Child),
    Adopted(Pidfd),
}

impl Process {
    /// Starts `command` as the leader of a new process group.
    pub(super) fn spawn(command: &mut Command) -> io::Result<Self> {
        let child = command.process_group(0).kill_on_drop(false).spawn()?;
        let pid = pid_of(&child)?;
        let record = record_of(pid, start_ticks(pid).unwrap_or(0), None);
        Ok(Self { record, exit: ExitSource::Child(child), exit_file: None })
    }

    /// Starts a container by the `command` of its keeper, and waits until the keeper reports the result.
    pub(super) async fn spawn_with_keeper(command: &mut Command, exit_file: PathBuf) -> io::Result<Self> {
        let mut child = command.process_group(0).kill_on_drop(false).spawn()?;
        let keeper = pid_of(&child)?;
        let keeper = KeeperRecord { pid: keeper, start_ticks: start_ticks(keeper).unwrap_or(0) };

        let stdout =
            child.stdout.take().ok_or_else(|| io::Error::other("the keeper's standard output is not a pipe"))?;
        let mut line = String::new();
        match timeout(START_TIMEOUT, BufReader::new(stdout).read_line(&mut line)).await {
            Ok(read) => read?,
            Err(_elapsed) => {
                child.start_kill()?;
                return Err(io::Error::other("the container's keeper did not respond in time"));
            }
        };

        let started = line.trim_end().strip_prefix("started ").and_then(|words| {
            let (pid, ticks) = words.split_once(' ')?;
            Some((pid.parse().ok()?, ticks.parse().ok()?))
        });
        let Some((pid, ticks)) = started else {
            let reason = line.trim_end().strip_prefix("failed ").unwrap_or("its keeper has exited");
            return Err(io::Error::other(reason.to_owned()));
        };

        let record = record_of(pid, ticks, Some(keeper));
        Ok(Self { record, exit: ExitSource::Child(child), exit_file: Some(exit_file) })
    }

    /// Adopts a process from a previous run of the agent. Returns `None` if it has exited, even if its pid was reused.
    pub(super) fn adopt(record: &ProcessRecord, exit_file: &Path) -> Option<Self> {
        if record.boot_id != boot_id() {
            return None;
        }

        let (pid, ticks, exit_file) = match &record.keeper {
            Some(keeper) => (keeper.pid, keeper.start_ticks, Some(exit_file.to_owned())),
            None => (record.pid, record.start_ticks, None),
        };
        let pidfd = Pidfd::open(Pid::from_raw(pid)?).ok()?;
        // The start time is checked after opening the pidfd, so that both belong to the same process.
        if start_ticks(pid)? != ticks {
            return None;
        }

        Some(Self { record: record.clone(), exit: ExitSource::Adopted(pidfd), exit_file })
    }

    /// Kills the process group of a container that no agent watches, such as one whose keeper has exited before it.
    /// Does nothing if the container's first process is gone.
    pub(super) fn kill_orphan(record: &ProcessRecord) {
        if record.boot_id == boot_id() && start_ticks(record.pid) == Some(record.start_ticks) {
            signal_group(record.pid, Signal::Kill);
        }
    }

    pub(super) fn record(&self) -> &ProcessRecord {
        &self.record
    }

    /// Waits until the process has exited.
    pub(super) async fn wait(&mut self) -> Exit {
        let exit = match &mut self.exit {
            ExitSource::Child(child) => child.wait().await.map_or(Exit::Unknown, Exit::from),
            ExitSource::Adopted(pidfd) => {
                pidfd.exited().await;
                Exit::Unknown
            }
        };

        match &self.exit_file {
            // The keeper has exited. If it was killed, there is no file, and the container may still be running.
            Some(exit_file) => ExitRecord::read(exit_file).map_or(Exit::Unknown, |record| record.exit()),
            None => exit,
        }
    }

    pub(super) fn kill(&self) {
        signal_group(self.record.pid, Signal::Kill);
    }
}

/// Kills a container whose agent does not run, and blocks until its keeper has exited. Returns whether the container
/// was running.
pub(crate) fn kill_and_wait(record: &ProcessRecord) -> bool {
    let runs = |pid, ticks| record.boot_id == boot_id() && start_ticks(pid) == Some(ticks);
    let ran = runs(record.pid, record.start_ticks);
    Process::kill_orphan(record);

    let (pid, ticks) = record.keeper.as_ref().map_or((record.pid, record.start_ticks), |it| (it.pid, it.start_ticks));
    for _ in 0..KILL_POLLS_MAX {
        if !runs(pid, ticks) {
            break;
        }
        std::thread::sleep(KILL_POLL_INTERVAL);
    }

    ran
}

pub(super) fn pid_of(child: &Child) -> io::Result<i32> {
    let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
    pid.ok_or_else(|| io::Error::other("a started process has no pid"))
}

fn record_of(pid: i32, start_ticks: u64, keeper: Option<KeeperRecord>) -> ProcessRecord {
    ProcessRecord { pid, start_ticks, boot_id: boot_id(), keeper }
}

/// Sends a signal to a process group, if it still exists.
pub(super) fn signal_group(pid: i32, signal: Signal) {
    let signal = match signal {
        Signal::Terminate => rustix::process::Signal::TERM,
        Signal::Kill => rustix::process::Signal::KILL,
    };
    if let Some(group) = Pid::from_raw(pid) {
        let _no_such_group = kill_process_group(group, signal);
    }
}

fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").map(|text| text.trim().to_owned()).unwrap_or_default()
}
