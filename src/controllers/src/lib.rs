//! `quilt-controllers`: reconcilers that run on the leader, over its own applied state.
//!
//! Each controller is a pure function `(view, key, context) → plan`; the runtime owns queues, back-off, leadership and
//! writes. This crate must not depend on HTTP, the API, the scheduler or the storage: it uses only `Replica`, the
//! handle of this process's Raft replica, and the types and rules of objects.
//!
//! The folders are layers: each imports only from those that are listed before it. Read them in this order:
//!
//! 1. `typed` reads the fields of JSON objects, with one type for each kind.
//! 2. `cache` holds a few fields of every object that controllers act on, with indexes.
//! 3. `memory` holds what only the leader knows, such as the heartbeats of nodes.
//! 4. [`view`] gathers all inputs of a reconcile.
//! 5. [`plan`] is the result of a reconcile: writes that have passed admission, and Events.
//! 6. [`reconcile`] has one file for each controller. `reconcile/ephemeral.rs` is a short one to begin with.
//! 7. [`route`] decides which controllers a changed object wakes.
//! 8. `world` is a whole cluster in memory, for tests.
//! 9. [`runtime`] follows the replica's state, queues the work, and writes the plans.
//! 10. `tests` runs the controllers against a `world`.
#![forbid(unsafe_code)]

mod cache;
mod memory;
pub mod plan;
pub mod reconcile;
pub mod route;
pub mod runtime;
#[cfg(test)]
mod tests;
mod typed;
pub mod view;
#[cfg(test)]
mod world;

pub use cache::{definition, object};
pub use memory::heartbeats::Heartbeats;
pub use memory::{adapters, heartbeats, scaling};
pub use plan::{admission, deletion, pods, runaway};
pub use runtime::{Controllers, Metrics};
pub use view::{brake, entropy};
