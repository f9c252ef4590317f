//! [`Threads`]: a replica's own threads, separate from its caller's.
//!
//! One thread runs Raft only: `RaftCore`, votes, heartbeats, the read index, and the log on its way to and from peers.
//! Nothing slow may run there, or a busy replica looks like a dead one. All steps of a write run on that thread, so no
//! step has to wake another thread. Heartbeats, 17 a second, stay there too, so an idle replica wakes no second thread.
//! Snapshots are transferred on a thread of their own, a large batch of entries is applied on a blocking thread, and
//! the log is written by yet another thread ([decision 14](../../../../docs/decisions)).

use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};

/// Time limit for the threads to end.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// The threads, which end with the replica.
pub(crate) struct Threads {
    control: Option<Runtime>,
    apart: Option<Runtime>,
    watchdog: Option<Runtime>,
    /// The runtime that has opened the replica.
    caller: Option<Handle>,
}

impl Threads {
    pub(crate) fn start() -> std::io::Result<Self> {
        let start = |name: &str| Builder::new_multi_thread().worker_threads(1).thread_name(name).enable_all().build();
        Ok(Self {
            control: Some(start("raft")?),
            apart: Some(start("raft-snapshots")?),
            watchdog: Some(start("raft-watchdog")?),
            caller: Handle::try_current().ok(),
        })
    }

    /// The runtime of the Raft thread.
    pub(crate) fn control(&self) -> Handle {
        self.control.as_ref().expect("taken only at the end").handle().clone()
    }

    /// The runtime of the thread that transfers snapshots.
    pub(crate) fn apart(&self) -> Handle {
        self.apart.as_ref().expect("taken only at the end").handle().clone()
    }

    /// The runtime of the watchdog thread, which notices when the Raft thread hangs.
    pub(crate) fn watchdog(&self) -> Handle {
        self.watchdog.as_ref().expect("taken only at the end").handle().clone()
    }

    /// The runtime that serves clients.
    pub(crate) fn api(&self) -> Handle {
        self.caller.clone().unwrap_or_else(|| self.control())
    }

    /// Waits until the threads have ended. Must not be called on one of these threads, or where blocking is forbidden.
    pub(crate) fn end(mut self) {
        // Stop the snapshot thread before the Raft thread, so that no new snapshot transfer starts while Raft shuts
        // down.
        for runtime in [self.watchdog.take(), self.apart.take(), self.control.take()].into_iter().flatten() {
            runtime.shutdown_timeout(END_TIMEOUT);
        }
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        for runtime in [self.watchdog.take(), self.apart.take(), self.control.take()].into_iter().flatten() {
            runtime.shutdown_background();
        }
    }
}
