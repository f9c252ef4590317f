//! The keeper: a small parent process of each container, like the shim of containerd. Only a parent gets the exit code
//! of a process, so the keeper writes it to a file. An agent that was not running when the container exited finds it
//! there.
//!
//! The agent starts it as `<keeper> [OPTION…] EXIT_FILE PROGRAM NAME [ARGUMENT…]`, in the environment and the directory
//! of the container. `NAME` is the program's `argv[0]`. The keeper's standard input becomes the standard output of the
//! container, which also inherits the keeper's standard error. On its own standard output the keeper reports one line
//! to the agent: `failed REASON`, or `started PID TICKS` with the start time of the process in clock ticks. The
//! container has its own process group, so signals to it do not reach the keeper. The options are:
//!
//! - `--stdin PATH`: a named pipe for the standard input, which never ends.
//! - `--stdin-once PATH`: a named pipe for the standard input, which ends when its last writer has closed it.
//! - `--tty`: the container gets a terminal.
//!
//! As `<keeper> --terminal PROGRAM NAME [ARGUMENT…]` the keeper starts a new session, makes its standard input the
//! controlling terminal, and replaces itself with the program. The agent needs this mode because a process can start a
//! session only for itself.

pub(super) mod terminal;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};

use quilt_durable as durable;
use serde::{Deserialize, Serialize};

use crate::host::clock;
use crate::runtime::Exit;
use crate::runtime::process::table::start_ticks;
use terminal::InTerminal;

/// The content of the exit file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExitRecord {
    /// `None` if the container was killed by a signal.
    pub(crate) code: Option<i32>,
    pub(crate) signal: Option<i32>,
    /// The time of the exit, in RFC 3339.
    pub(crate) finished_at: String,
}

impl ExitRecord {
    pub(crate) fn read(path: &Path) -> Option<Self> {
        let bytes = durable::read_optional(path).ok()??;
        serde_json::from_slice(&bytes).ok()
    }

    pub(crate) fn exit(&self) -> Exit {
        self.code.map(Exit::Code).or_else(|| self.signal.map(Exit::Signal)).unwrap_or(Exit::Unknown)
    }
}

pub(crate) const STDIN: &str = "--stdin";
pub(crate) const STDIN_ONCE: &str = "--stdin-once";
pub(crate) const TTY: &str = "--tty";
pub(crate) const TERMINAL: &str = "--terminal";

/// The input and the terminal that the options give the container.
#[derive(Default)]
struct Extras {
    stdin: Option<File>,
    has_terminal: bool,
}

/// Runs a keeper until its container has exited. `arguments` are those after the name of the program.
pub fn run(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    match start(arguments) {
        Ok(code) => code,
        Err(error) => {
            // This fails if the agent has exited.
            let _no_agent = report(&format!("failed {error}"));
            ExitCode::FAILURE
        }
    }
}

fn start(mut arguments: impl Iterator<Item = OsString>) -> io::Result<ExitCode> {
    let mut extras = Extras::default();
    let mut next = || arguments.next().ok_or_else(|| io::Error::other("an argument of the keeper is missing"));
    let exit_file = loop {
        let argument = next()?;
        match argument.to_str() {
            Some(STDIN) => extras.stdin = Some(File::options().read(true).write(true).open(next()?)?),
            Some(STDIN_ONCE) => extras.stdin = Some(File::open(next()?)?),
            Some(TTY) => extras.has_terminal = true,
            Some(TERMINAL) => {
                let program = next()?;
                let name = next()?;
                // `become_program` returns only on failure. Show the error in the user's terminal, and exit with 126,
                // as shells do for a program that cannot be run.
                let error = terminal::become_program(program, &name, arguments);
                let _closed = writeln!(io::stderr(), "{}: {error}", name.to_string_lossy());
                return Ok(ExitCode::from(126));
            }
            _ => break argument,
        }
    };

    let mut command = Command::new(next()?);
    command.arg0(next()?).args(arguments);
    keep(&PathBuf::from(exit_file), command, extras)?;
    Ok(ExitCode::SUCCESS)
}

/// Starts the container, waits for it, and writes the exit file.
fn keep(exit_file: &Path, mut command: Command, extras: Extras) -> io::Result<()> {
    // Reach the directory of the exit file through a descriptor, so that it is found even after the agent's data
    // directory has moved.
    let directory = File::open(exit_file.with_file_name("."))?;
    let name = exit_file.file_name().unwrap_or_default();
    let exit_file = Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(name);

    let stdout = io::stdin().as_fd().try_clone_to_owned()?;
    let status = if extras.has_terminal {
        let running = InTerminal::spawn(command, extras.stdin, File::from(stdout))?;
        report_start(&running.child)?;
        running.wait()?
    } else {
        let stdin = extras.stdin.map_or_else(Stdio::null, Stdio::from);
        let mut child = command.stdin(stdin).stdout(Stdio::from(stdout)).process_group(0).spawn()?;
        // Drop `command`, which would otherwise keep the container's standard input open in this process.
        drop(command);
        report_start(&child)?;
        child.wait()?
    };

    let record =
        ExitRecord { code: status.code(), signal: status.signal(), finished_at: clock::to_seconds(clock::now()) };
    durable::replace_unsynced(&exit_file, &serde_json::to_vec(&record)?)
}

fn report_start(child: &Child) -> io::Result<()> {
    let pid = i32::try_from(child.id()).map_err(io::Error::other)?;
    // This fails if the agent has exited. The container keeps running for the next agent.
    let _no_agent = report(&format!("started {pid} {}", start_ticks(pid).unwrap_or(0)));
    Ok(())
}

fn report(line: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    writeln!(stdout, "{}", line.replace('\n', " "))?;
    stdout.flush()
}
