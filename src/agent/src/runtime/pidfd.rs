//! [`Pidfd`]: a file descriptor for a process that need not be a child of the agent. Unlike a PID, it never comes to
//! refer to another process.

use std::io;
use std::os::fd::OwnedFd;

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::io::unix::AsyncFd;

#[derive(Debug)]
pub(super) struct Pidfd(AsyncFd<OwnedFd>);

impl Pidfd {
    #[expect(deprecated, reason = "the safe constructor is sound for an owned descriptor")]
    pub(super) fn open(pid: Pid) -> io::Result<Self> {
        AsyncFd::new(pidfd_open(pid, PidfdFlags::empty())?).map(Self)
    }

    /// Completes when the process has exited, and at once from then on. Cancel safe.
    pub(super) async fn exited(&self) {
        let _stays_readable = self.0.readable().await;
    }

    /// Does nothing if the process has exited.
    pub(super) fn signal(&self, signal: Signal) {
        let _has_exited = pidfd_send_signal(self.0.get_ref(), signal);
    }
}
