//! `quilt-proto`: the data types that the crates of the control plane share.
//!
//! Ids, revisions, keys, commands, outcomes, records and events, defined once for every crate below the API. This crate
//! has no clocks, randomness, IO or async, and depends on no other crate of this workspace.
//!
//! Read `key` and `revision` first, then `proto/proto/state.proto`, which defines the commands and the stored records,
//! and then `event`.
#![forbid(unsafe_code)]
#![deny(missing_docs)]

mod constructors;
pub mod event;
pub mod id;
pub mod key;
pub mod leader_service;
pub mod revision;
pub mod usage;

/// Messages generated from `state.proto`: everything that is replicated and stored.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod state {
    include!(concat!(env!("OUT_DIR"), "/quilt.state.v1.rs"));
}

pub use event::{Event, EventKind};
pub use id::{ClusterId, ReplicaId};
pub use key::{Key, KeyError, KeyPrefix};
pub use revision::Revision;
pub use state::{
    Applied, Command, Compare, Entry, FeatureLevel, Op, Outcome, Put, Record, Rejected, RequestId, Txn, command,
    compare, op, outcome,
};
