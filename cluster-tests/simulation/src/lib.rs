//! A deterministic simulation of whole control planes. It runs `quilt-raft` and `quilt-state` in one thread and in
//! virtual time, and draws everything from one random seed.
//!
//! [`run`] gives each seed a *world*: replicas on modelled hosts, disks and links, with clients. It injects the faults
//! that were drawn from the seed, and checks everything that happens against the invariants, each of which has a file
//! in `invariant/`. In the end it removes all faults, and the control plane has to work again. The same seed gives the
//! same trace.
//!
//! The simulation knows nothing above `quilt-raft` and reads no real clock.
//!
//! Read `world` first, then `plan` and `fault` (what happens in a world), `node` and `disk` (the modelled replica),
//! `client`, and `observation` with `checker` and `invariant` (what is checked).
#![forbid(unsafe_code)]

mod bug;
mod campaign;
mod checker;
mod claim;
mod client;
mod disk;
pub mod drill;
mod fault;
mod health;
pub mod invariant;
mod lasting;
mod majority;
pub mod mutants;
mod node;
mod observation;
mod operator;
mod pace;
mod plan;
mod probe;
pub mod seeds;
#[cfg(test)]
mod slow_disk_tests;
mod snapshot;
mod tally;
mod trace;
mod watcher;
mod world;

pub use campaign::{Report, Sum, Verdict, replay, run};
pub use checker::Violation;
pub use disk::suite;
pub use fault::Fault;
pub use lasting::Lasting;
pub use pace::Pace;
pub use plan::Plan;
pub use tally::Tally;
pub use world::{Options, simulate};

/// The virtual time since the start of the world, in microseconds.
#[must_use]
pub fn now_us() -> u64 {
    quilt_raft_simulated::model::now_ns() / 1_000
}
