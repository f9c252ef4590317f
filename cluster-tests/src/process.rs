//! [`Process`]: a server with its command line and its log, which can be started, signalled and started again.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use procfs::FromRead;
use procfs::process::Stat;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use crate::panics;
use crate::wait::until;

/// The variable that makes `quiltd` stop when its standard input ends, so that nothing survives a killed test.
const STOP_WITH_STDIN: &str = "QUILTD_STOP_WITH_STDIN";
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The state of a process, as far as the harness knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProcessState {
    Running,
    Paused,
    Absent,
}

/// A process that has ended by itself.
#[derive(Debug, Clone)]
pub struct Ended {
    pub status: ExitStatus,
    /// The last lines of its log.
    pub last_words: String,
}

/// A server process. Dropping this value kills the process, unless another program started it and this value only
/// adopted it.
#[derive(Debug)]
pub struct Process {
    pub program: PathBuf,
    pub arguments: Vec<String>,
    /// Variables that the process gets in addition to the inherited environment.
    pub environment: BTreeMap<String, OsString>,
    /// The file that receives standard output and standard error.
    pub log: PathBuf,
    state: ProcessState,
    pid: u32,
    /// `None` while the process is absent or adopted.
    child: Option<Child>,
}

/// Keeps a `quiltd` of a test from reading this host's files in `/etc/quiltd`, and from inheriting any `QUILTD_`
/// variable but `QUILTD_LOG` and `QUILTD_ROOT`.
///
/// Those settings are meant for the services that are installed on this host. A test that used them would take the
/// services' ports, run their add-ons, and write into their directories.
pub(crate) fn ignore_host_settings(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"QUILTD_") && name != "QUILTD_LOG" && name != "QUILTD_ROOT" {
            command.env_remove(name);
        }
    }

    command.env("QUILTD_CONFIG", "/dev/null").env("QUILTD_AGENT_CONFIG", "/dev/null");
}

/// Sends a signal to any process.
pub fn signal(pid: u32, signal: Signal) -> Result<()> {
    kill_process(to_pid(pid)?, signal).with_context(|| format!("process {pid} cannot be sent {signal:?}"))
}

/// Fails if there is no such process.
pub fn check_exists(pid: u32) -> Result<()> {
    test_kill_process(to_pid(pid)?).with_context(|| format!("process {pid} has ended"))
}

/// Whether a process exists and is not a zombie.
#[must_use]
pub fn is_alive(pid: u32) -> bool {
    read_state(pid).is_ok_and(|state| state != 'Z')
}

fn read_state(pid: u32) -> Result<char> {
    Ok(Stat::from_file(format!("/proc/{pid}/stat"))?.state)
}

fn to_pid(pid: u32) -> Result<Pid> {
    Pid::from_raw(i32::try_from(pid)?).context("a pid is positive")
}

impl Process {
    /// Describes a process without starting it.
    #[must_use]
    pub fn new(program: PathBuf, arguments: Vec<String>, log: PathBuf) -> Self {
        Self { program, arguments, environment: BTreeMap::new(), log, state: ProcessState::Absent, pid: 0, child: None }
    }

    /// Makes the next start run `wrapper`, whose arguments are `options` and then the present command line.
    pub fn wrap(&mut self, wrapper: &str, options: &[&str]) {
        let program = std::mem::replace(&mut self.program, wrapper.into()).display().to_string();
        self.arguments.splice(..0, options.iter().map(ToString::to_string).chain([program]));
    }

    /// Starts the process and returns its pid.
    pub fn start(&mut self) -> Result<u32> {
        ensure!(self.state == ProcessState::Absent, "the process of {} runs already", self.log.display());

        let output = OpenOptions::new().append(true).create(true).open(&self.log)?;
        let mut command = Command::new(&self.program);
        ignore_host_settings(&mut command);
        command.args(&self.arguments).envs(&self.environment).env(STOP_WITH_STDIN, "1");
        command.stdin(Stdio::piped()).stdout(output.try_clone()?).stderr(output);
        let child = command.spawn().with_context(|| format!("{} cannot be started", self.program.display()))?;

        self.adopt(child.id());
        self.child = Some(child);
        Ok(self.pid)
    }

    /// Lets this value stand for the running process `pid`. The process's own parent reaps it.
    pub(crate) fn adopt(&mut self, pid: u32) {
        self.state = ProcessState::Running;
        self.pid = pid;
    }

    #[must_use]
    pub fn state(&self) -> ProcessState {
        self.state
    }

    pub fn pid(&self) -> Result<u32> {
        ensure!(self.state != ProcessState::Absent, "the process of {} does not run", self.log.display());
        Ok(self.pid)
    }

    /// Returns the whole log of the process.
    pub fn output(&self) -> Result<String> {
        let bytes = fs::read(&self.log).with_context(|| self.log.display().to_string())?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    pub async fn wait_for_output(&self, text: &str) -> Result<()> {
        until(text, || async {
            let output = self.output()?;
            ensure!(output.contains(text), "{output}");
            Ok(())
        })
        .await
    }

    pub fn signal(&mut self, sent: Signal) -> Result<()> {
        signal(self.pid()?, sent)?;
        match sent {
            Signal::STOP => self.state = ProcessState::Paused,
            Signal::CONT => self.state = ProcessState::Running,
            _ends => {}
        }
        Ok(())
    }

    /// Sends SIGKILL and waits until the process has ended.
    pub async fn kill(&mut self) -> Result<()> {
        self.signal(Signal::KILL)?;
        self.wait_until_killed().await
    }

    /// Waits for the end of a process that was sent SIGKILL. Fails if the process had ended in another way.
    pub(crate) async fn wait_until_killed(&mut self) -> Result<()> {
        self.state = ProcessState::Absent;
        let Some(mut child) = self.child.take() else {
            // An adopted process cannot be reaped here, so it is polled.
            let is_gone = || async {
                ensure!(check_exists(self.pid).is_err(), "it is still there");
                Ok(())
            };
            return until("the end of a killed process", is_gone).await;
        };

        let status = child.wait()?;
        ensure!(status.signal() == Some(9), "the process of {} was not killed but ended: {status}", self.log.display());
        Ok(())
    }

    /// Sends SIGTERM and waits until the process has ended.
    pub async fn stop(&mut self, limit: Duration) -> Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        Ok(self.wait_for_exit(limit).await?.status)
    }

    /// Waits until the process has ended by itself. After `limit`, kills it and fails.
    pub async fn wait_for_exit(&mut self, limit: Duration) -> Result<Ended> {
        let started = Instant::now();
        loop {
            if let Some(ended) = self.ended()? {
                return Ok(ended);
            }
            if started.elapsed() > limit {
                self.kill().await?;
                bail!("the process of {} did not stop within {limit:?} and was killed", self.log.display());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Reaps the process if it has exited, and returns how it ended. Returns `None` for an adopted process.
    pub fn ended(&mut self) -> Result<Option<Ended>> {
        let Some(child) = &mut self.child else { return Ok(None) };
        let Some(status) = child.try_wait()? else { return Ok(None) };

        self.state = ProcessState::Absent;
        self.child = None;
        Ok(Some(Ended { status, last_words: self.last_words() }))
    }

    /// Returns the last three lines of the log, joined into one.
    #[must_use]
    pub fn last_words(&self) -> String {
        let output = self.output().unwrap_or_default();
        let lines: Vec<&str> = output.lines().rev().filter(|line| !line.trim().is_empty()).take(3).collect();
        lines.into_iter().rev().collect::<Vec<_>>().join(" | ")
    }

    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.pid().is_ok_and(is_alive)
    }

    /// Whether the process is stopped (SIGSTOP).
    pub fn is_frozen(&self) -> Result<bool> {
        Ok(read_state(self.pid()?)? == 'T')
    }
}

impl Drop for Process {
    #[expect(clippy::print_stderr, reason = "./scripts/test fails a test that prints a panic")]
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _gone = child.kill();
            let _collected = child.wait();
        }

        if let Some(found) = panics::find(&self.log) {
            eprint!("{found}");
        }
    }
}
