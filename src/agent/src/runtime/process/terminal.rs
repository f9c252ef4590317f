//! [`Terminal`]: the user's side (the master) of a pseudoterminal, for commands that run in a terminal.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

use quilt_streams::TerminalSize;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::termios::{Winsize, tcsetwinsize};
use tokio::net::unix::pipe;
use tokio::sync::watch;

use crate::runtime::process::keeper::terminal;

pub(super) struct Terminal {
    /// What the user types.
    pub(super) input: pipe::Sender,
    /// What the terminal shows. Reading fails once no process has the terminal open.
    pub(super) output: pipe::Receiver,
    /// A handle for setting the size of the terminal.
    pub(super) control: File,
}

impl Terminal {
    /// Opens a new terminal. Also returns the side for the processes in it.
    pub(super) fn open() -> io::Result<(Self, OwnedFd)> {
        let (user, processes) = terminal::open()?;
        fcntl_setfl(&user, fcntl_getfl(&user)? | OFlags::NONBLOCK)?;
        let control = File::from(user);

        // Use Tokio's pipe types, because for non-blocking reads and writes a terminal behaves like a pipe.
        let input = pipe::Sender::from_file_unchecked(control.try_clone()?)?;
        let output = pipe::Receiver::from_file_unchecked(control.try_clone()?)?;
        Ok((Self { input, output, control }, processes))
    }
}

/// Gives a terminal each new size of its user's window, until the user leaves. `open` returns the terminal, or `None`
/// if it is gone.
pub(super) async fn follow_size<T: AsFd>(open: impl Fn() -> Option<T>, mut size: watch::Receiver<TerminalSize>) {
    loop {
        let TerminalSize { columns, rows } = *size.borrow_and_update();
        if columns > 0
            && rows > 0
            && let Some(terminal) = open()
        {
            let _gone = tcsetwinsize(terminal, Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 });
        }
        if size.changed().await.is_err() {
            return;
        }
    }
}
