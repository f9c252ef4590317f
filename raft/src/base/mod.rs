//! The lowest layer: the types and the host that all other layers use.
//!
//! - [`host`]: the runtime, threads, clocks and randomness, real or simulated.
//! - [`types`], [`settings`] and [`codec`]: openraft's type parameters, its configuration, and the encoding of its
//!   records. `compression` shrinks large entries, and `inspect` decodes the records for the simulation.
//! - [`peer`]: the messages between replicas.
//! - [`error`] and [`leader_id`]: the public errors, and the id of one leadership.
//! - [`wall`]: wall time, corrected by the clocks of a majority. [`duration`] converts durations to numbers.
//! - [`stopwatch`], [`trace_id`] and [`latency`]: the timing and the tracing of requests.

pub(crate) mod codec;
mod compression;
pub(crate) mod duration;
pub(crate) mod error;
pub(crate) mod host;
#[cfg(simulated)]
pub(crate) mod inspect;
pub(crate) mod latency;
pub(crate) mod leader_id;
pub(crate) mod settings;
pub(crate) mod stopwatch;
pub(crate) mod trace_id;
pub(crate) mod types;
pub(crate) mod wall;

/// Messages between replicas, generated from `peer.proto`.
#[allow(
    unreachable_pub,
    clippy::all,
    clippy::pedantic,
    clippy::nursery,
    unused_qualifications,
    elided_lifetimes_in_paths
)]
pub(crate) mod peer {
    tonic::include_proto!("quilt.peer.v1");
}
