//! A running replica: it starts the components in order and stops them in reverse order, listens for clients, and has the
//! services that need the host: operator routes, scheduled backups, the floating address and the web console.
#![forbid(unsafe_code)]

mod add_ons;
mod assemble;
mod backup;
mod connections;
mod console;
mod databases;
mod floating;
mod header_limit;
mod kv;
mod listener;
mod memory_metrics;
mod multiplexed;
mod operator;
#[cfg(test)]
mod reference;
mod response_body;
mod root_rotation;

pub use self::assemble::api_only::run as run_api_only;
pub use self::assemble::run as run_replica;

/// The pools that this crate opens.
pub const POOLS: &[quilt_shares::PoolSpec] = &[connections::CONNECTIONS, connections::LARGE_HEADERS];
