//! Counts the system calls that sync data to disk.
//!
//! `perf stat` counts them at the kernel's tracepoints at almost no cost. Without the permission for it, `strace`
//! counts them and slows the processes down, which changes how many operations share a sync. The result says which one
//! was used.

use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, bail};
use rustix::process::Signal;

const CALLS: [&str; 2] = ["fsync", "fdatasync"];

/// How many times perf is started before its error counts. It fails if a thread ends while it attaches to the threads.
const ATTEMPTS: u32 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// Tracepoints of the kernel, with perf.
    Perf,
    /// Stops the process at each call, with strace.
    Strace,
}

impl std::fmt::Display for Method {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Perf => "perf stat, at the kernel's tracepoints",
            Self::Strace => "strace -c, which slows the servers",
        })
    }
}

/// Returns the best method that works on this host, if any does.
#[must_use]
pub fn method() -> Option<Method> {
    let works = |command: &mut Command| {
        command.stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|status| status.success())
    };
    if works(Command::new("perf").args(["stat", "-e", "syscalls:sys_enter_fdatasync", "true"])) {
        return Some(Method::Perf);
    }
    works(Command::new("strace").args(["-c", "-e", "trace=fdatasync", "true"])).then_some(Method::Strace)
}

/// A running `perf` or `strace` that counts the syncs of some processes.
#[derive(Debug)]
pub struct Counting {
    child: Child,
    method: Method,
}

impl Counting {
    /// Starts the counter. perf counts from when this returns, and strace shortly afterwards.
    pub fn start(method: Method, pids: &[u32]) -> Result<Self> {
        let counting = (1..ATTEMPTS).find_map(|_| Self::attach(method, pids).ok());
        counting.map_or_else(|| Self::attach(method, pids), Ok)
    }

    fn attach(method: Method, pids: &[u32]) -> Result<Self> {
        let mut command = match method {
            Method::Perf => {
                let events: Vec<String> = CALLS.iter().map(|call| format!("syscalls:sys_enter_{call}")).collect();
                let pids: Vec<String> = pids.iter().map(ToString::to_string).collect();
                let mut perf = Command::new("perf");
                perf.args(["stat", "-x", ",", "-e", &events.join(","), "-p", &pids.join(",")]);
                // perf counts for as long as this command runs, which is until its input is closed.
                perf.args(["--", "cat"]);
                perf
            }
            Method::Strace => {
                let mut strace = Command::new("strace");
                strace.args(["-f", "-c", "-e", &format!("trace={}", CALLS.join(","))]);
                for pid in pids {
                    strace.args(["-p", &pid.to_string()]);
                }
                strace
            }
        };

        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().context("the counter cannot be started")?;

        // The echo shows that `cat` runs, so perf has attached to all threads.
        if method == Method::Perf && wait_for_echo(&mut child).is_err() {
            let output = child.wait_with_output()?;
            bail!("perf does not count: {}", String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(Self { child, method })
    }

    /// Returns the number of calls since the start.
    pub fn stop(self) -> Result<u64> {
        if self.method == Method::Strace {
            crate::process::signal(self.child.id(), Signal::INT)?;
        }
        let output = self.child.wait_with_output()?;
        let printed = String::from_utf8_lossy(&output.stderr);

        let calls = match self.method {
            // "17,,syscalls:sys_enter_fsync,…". perf has no count for processes that have not run.
            Method::Perf => printed
                .lines()
                .filter_map(|line| line.split_once(",,syscalls:"))
                .map(|(calls, _)| if calls == "<not counted>" { "0" } else { calls })
                .collect::<Vec<_>>(),
            // "% time  seconds  usecs/call  calls  [errors]  syscall"
            Method::Strace => printed
                .lines()
                .filter(|line| line.split_whitespace().last().is_some_and(|call| CALLS.contains(&call)))
                .filter_map(|line| line.split_whitespace().nth(3))
                .collect(),
        };

        if calls.is_empty() && self.method == Method::Perf {
            bail!("perf counted nothing: {printed}");
        }
        calls.iter().map(|calls| calls.trim().parse::<u64>().with_context(|| format!("'{calls}' is no count"))).sum()
    }
}

fn wait_for_echo(child: &mut Child) -> Result<()> {
    child.stdin.as_mut().context("a pipe")?.write_all(b"\n")?;
    Ok(child.stdout.as_mut().context("a pipe")?.read_exact(&mut [0])?)
}
