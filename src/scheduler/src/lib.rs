//! `quilt-scheduler`: finds nodes for Pods. It runs on the Raft leader, and reads the leader's applied state.
//!
//! `decide` is pure: `(snapshot, pod) → decision with reasons`. The module `runtime` has the queue of pending Pods,
//! follows the leadership, and makes the writes. This crate must not know HTTP, the API, the controllers or the
//! storage.
//!
//! Read `pod`, `node` and `snapshot` first (the scheduler's view of a cluster), then `decide`, which runs `filter` and
//! `score` through `search`. `preempt` makes room for a Pod that fits nowhere, `bind` builds the writes, and `runtime`
//! drives all of it.
#![forbid(unsafe_code)]

mod admission;
pub mod bind;
pub mod decide;
pub mod filter;
mod indexes;
pub mod node;
pub mod order;
pub mod others;
mod peers;
pub mod pod;
pub mod preempt;
mod refusals;
mod requests;
pub mod resources;
pub mod rules;
pub mod runtime;
pub mod score;
mod search;
pub mod snapshot;
pub mod soft_rules;
pub mod spread;
mod volumes;

#[cfg(test)]
mod tests;

pub use decide::{Decision, decide};
pub use runtime::{Metrics, Scheduler};
