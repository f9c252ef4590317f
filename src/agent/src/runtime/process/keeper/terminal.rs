//! Opens pseudoterminals for containers and commands, and runs processes in them.
//!
//! The keeper, which is the parent process of a container, holds the user's side of the container's terminal. So the
//! terminal outlives the agent. The keeper copies between the terminal and the container's named pipes.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus};
use std::thread::JoinHandle;

use rustix::process::{Pid, Signal, ioctl_tiocsctty, kill_process_group, setsid};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};

/// Opens a new terminal. Returns the user's side (the master) and the side for the processes in it.
pub(crate) fn open() -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let user = openpt(flags)?;
    unlockpt(&user)?;
    let processes = ioctl_tiocgptpeer(&user, flags)?;
    Ok((user, processes))
}

/// Replaces this process by a program (`exec`) in a new session, whose terminal is the standard input. Returns only if
/// that fails.
pub(super) fn become_program(
    program: OsString,
    name: &OsString,
    arguments: impl Iterator<Item = OsString>,
) -> io::Error {
    match setsid().and_then(|_session| ioctl_tiocsctty(io::stdin())) {
        Ok(()) => Command::new(program).arg0(name).args(arguments).exec(),
        Err(error) => error.into(),
    }
}

/// A process in a terminal of its own.
pub(super) struct InTerminal {
    pub(super) child: Child,
    output: JoinHandle<()>,
}

impl InTerminal {
    /// Starts `command`, which has to create its own session. Its output goes to `stdout`.
    pub(super) fn spawn(mut command: Command, stdin: Option<File>, mut stdout: File) -> io::Result<Self> {
        let (user, processes) = open()?;
        command.stdin(processes.try_clone()?).stdout(processes.try_clone()?).stderr(processes);
        let child = command.spawn()?;
        // `command` has the processes' side of the terminal open too. Unless that is closed, the output never ends.
        drop(command);

        let mut from = File::from(user.try_clone()?);
        let mut to = File::from(user);
        // Reading fails once no process has the terminal open.
        let output = std::thread::spawn(move || drop(io::copy(&mut from, &mut stdout)));
        if let Some(mut stdin) = stdin {
            // This thread ends with the keeper.
            std::thread::spawn(move || drop(io::copy(&mut stdin, &mut to)));
        }

        Ok(Self { child, output })
    }

    /// Waits for the process and the rest of its output.
    pub(super) fn wait(mut self) -> io::Result<ExitStatus> {
        let group = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        let status = self.child.wait()?;

        if let Some(group) = group {
            let _no_such_group = kill_process_group(group, Signal::KILL);
        }
        let _ended = self.output.join();
        Ok(status)
    }
}
