//! `quilt-controllers`: reconcilers that run on the leader, over its own applied state.
//!
//! Each controller is a pure function `(view, key, context) → plan`; the runtime owns queues, back-off, leadership and
//! writes. This crate must not know HTTP, the API, the scheduler or the storage: all it sees is the replica's handle
//! and the object model.
#![forbid(unsafe_code)]

pub mod adapters;
pub mod admission;
pub mod brake;
pub mod definition;
pub mod deletion;
pub mod entropy;
mod failures;
pub mod heartbeats;
mod label_index;
pub mod object;
mod outages;
mod pace;
pub mod plan;
pub mod pods;
pub mod reconcile;
pub mod route;
pub mod runaway;
pub mod runtime;
pub mod scaling;
mod tally;
mod typed;
mod usage;
pub mod view;
#[cfg(test)]
mod world;

pub use heartbeats::Heartbeats;
pub use runtime::{Controllers, Metrics};
