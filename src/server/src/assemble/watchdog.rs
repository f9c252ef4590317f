//! [`ShutdownWatchdog`]: a time limit for the shutdown of a failed replica.

use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

/// How long a failed replica may take to shut down before the process aborts.
const FAILED_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);

/// Aborts the process if a failed replica does not shut down in time. A write to a stalled disk may never return, and
/// closing the files would wait for it.
pub(super) struct ShutdownWatchdog {
    /// Dropped after the shutdown, which ends the wait of the thread.
    _running: Sender<()>,
}

impl ShutdownWatchdog {
    pub(super) fn start() -> Self {
        let (running, stopped) = channel::<()>();
        std::thread::spawn(move || {
            if matches!(stopped.recv_timeout(FAILED_SHUTDOWN_TIMEOUT), Err(RecvTimeoutError::Timeout)) {
                tracing::error!("the failed replica does not shut down: aborting");
                std::process::abort();
            }
        });
        Self { _running: running }
    }
}
