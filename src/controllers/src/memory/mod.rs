//! The state that the leader keeps only in memory, because it changes too often to be written through Raft.
//!
//! - `heartbeats.rs` has the last heartbeat of each node.
//! - `outages.rs` has the times in which a missing heartbeat is not the node's fault.
//! - `usage.rs` has the latest CPU and memory usage of nodes and Pods.
//! - `scaling.rs` has the recent recommendations and changes of autoscalers.
//! - `adapters.rs` has the answers of the servers of custom and external metrics.

pub mod adapters;
pub mod heartbeats;
mod outages;
pub mod scaling;
mod usage;
