//! The simulation's host: every replica has a [`Host`] of its own that can be killed, paused, and given wrong clocks.
//! There is one thread and virtual time, and all randomness comes from one seed.

mod executor;
mod host;
mod instant;
mod runtime;
pub mod watch;
mod world;

pub(crate) use executor::Sleep;
pub use executor::{now_ns, sleep};
pub(crate) use host::Handle;
pub use host::Host;
pub(crate) use host::JoinHandle;
pub use instant::HostInstant;
pub(crate) use runtime::{Runtime, blocking};
pub use world::{World, yield_now};
pub(crate) use world::{panicked, random_u64, waited_for_cpu, wall_ms};

/// Returns `interval`: waking a simulated host costs nothing.
#[must_use]
pub const fn until_next_check(interval: std::time::Duration) -> std::time::Duration {
    interval
}

/// Returns `future`: a simulated host has no workers to wake.
pub(crate) const fn wait_for_raft<F: Future + Unpin>(future: F) -> F {
    future
}

/// Calls `action` at once: work takes no time on a simulated host.
pub(crate) fn call_when_idle(action: impl FnOnce() + Send + 'static) {
    action();
}

/// Runs `work`, whose wake-ups need not be held back here.
pub(crate) fn wake_together<T>(work: impl FnOnce() -> T) -> T {
    work()
}

/// Stands in for a replica's threads: here they are the tasks of the replica's host, and end when that host is killed.
pub(crate) struct Threads {
    host: Host,
}

impl Threads {
    /// Uses the host of the calling task.
    pub(crate) fn start() -> std::io::Result<Self> {
        Host::current()
            .map(|host| Self { host })
            .ok_or_else(|| std::io::Error::other("a replica must be started on a host"))
    }

    pub(crate) fn control(&self) -> Handle {
        self.host.handle()
    }

    pub(crate) fn apart(&self) -> Handle {
        self.host.handle()
    }

    pub(crate) fn watchdog(&self) -> Handle {
        self.host.watchdog_handle()
    }

    pub(crate) fn api(&self) -> Handle {
        self.host.handle()
    }

    pub(crate) fn end(self) {
        drop(self);
    }
}
