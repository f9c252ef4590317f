//! The layer `base`.

pub(crate) mod codec;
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
