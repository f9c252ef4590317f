//! Two watchdogs that end a process that hangs: systemd's watchdog while the replica runs, and a time limit for the
//! shutdown of a failed replica.

use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

use quilt_host::signals::notify_systemd;
use quilt_raft::{Contact, Replica};

/// The timeout of systemd's watchdog, unless the unit sets `WatchdogSec`. It is only a last resort: a failing replica
/// that is still able to stop itself does so before this timeout.
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(60);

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

/// Keeps systemd's watchdog enabled while this value lives. The watchdog is disabled before and after, because
/// repairing corrupt data may wait for peers indefinitely, and because the process may execute another release, which
/// need not send keep-alives.
pub(super) struct SystemdWatchdog {
    timeout: Duration,
}

impl SystemdWatchdog {
    pub(super) fn start() -> Self {
        let configured = std::env::var_os("WATCHDOG_USEC").and_then(|micros| micros.to_str()?.parse().ok());
        let timeout = configured.filter(|micros| *micros > 0).map_or(SYSTEMD_TIMEOUT, Duration::from_micros);
        notify_systemd(&format!("WATCHDOG_USEC={}", timeout.as_micros()));
        Self { timeout }
    }

    /// Sends keep-alives while the threads of the API and of Raft run. It also sends them while there is no leader,
    /// which is no reason for a restart.
    pub(super) fn send_keep_alives(&self, replica: Replica) -> impl Future<Output = ()> + use<> {
        let interval = self.timeout / 6;
        async move {
            loop {
                if replica.contact() != Contact::Hung {
                    notify_systemd("WATCHDOG=1");
                }
                tokio::time::sleep(interval).await;
            }
        }
    }
}

impl Drop for SystemdWatchdog {
    fn drop(&mut self) {
        notify_systemd("WATCHDOG_USEC=0");
    }
}
