//! A running replica: its start and stop, its listeners, and the services that use the host's disk or network.
//!
//! Read it in this order:
//!
//! 1. `assemble` starts the components in order, and stops them in reverse order.
//! 2. `listener` accepts connections, within the limits of `connections` and `header_limit`.
//! 3. `operator` has the routes below `/api/admin`, `console` serves browsers, and `kv` is the optional key-value API.
//! 4. The background workers are independent of each other: `backup`, `floating` (the virtual IP), `root_rotation`,
//!    `add_ons` and `databases`.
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

/// The resource pools of this crate. A *pool* is a limited resource, such as connections, of which each tenant or
/// client address is guaranteed a part.
pub const POOLS: &[quilt_shares::PoolSpec] = &[connections::CONNECTIONS, connections::LARGE_HEADERS];
