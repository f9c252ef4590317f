//! The host that a replica runs on: runtime, threads, clocks and randomness.
//!
//! In the product these are tokio and the operating system. The simulation ([decision 22](../../../../docs/decisions))
//! models them and compiles the rest of this crate unchanged.

#[cfg(not(simulated))]
mod io_waker;
#[cfg(simulated)]
pub(crate) mod modelled;
#[cfg(not(simulated))]
mod real;
#[cfg(not(simulated))]
mod threads;

#[cfg(not(simulated))]
pub use io_waker::build_api_runtime;
#[cfg(not(simulated))]
pub(crate) use io_waker::{call_when_idle, wait_for_raft, wake_together};
#[cfg(simulated)]
pub use modelled::until_next_check;
#[cfg(simulated)]
pub(crate) use modelled::{
    Handle, JoinHandle, Runtime, Threads, blocking, call_when_idle, random_u64, wait_for_raft, waited_for_cpu,
    wake_together, wall_ms, watch, yield_now,
};
#[cfg(not(simulated))]
pub use real::until_next_check;
#[cfg(not(simulated))]
pub(crate) use real::{Handle, JoinHandle, Runtime, blocking, random_u64, waited_for_cpu, wall_ms, watch, yield_now};
#[cfg(not(simulated))]
pub(crate) use threads::Threads;
