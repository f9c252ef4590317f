//! `/api/agent/clusters/{c}/nodes/...`: routes for agents, which require a join token or a node token. Every invalid
//! credential gets the same 401, so that agents cannot find out which clusters and nodes exist.

pub(crate) mod access_reviews;
pub(crate) mod allocation;
mod assignments;
pub(crate) mod changes;
pub(crate) mod claims;
pub(crate) mod csi;
pub(crate) mod csi_node;
pub(crate) mod deregister;
pub(crate) mod events;
pub(crate) mod heartbeat;
pub(crate) mod known_lists;
pub(crate) mod listing;
mod materials;
pub(crate) mod network;
mod node_cache;
pub(crate) mod objects;
pub(crate) mod orphans;
pub(crate) mod peers;
pub(crate) mod placements;
pub(crate) mod register;
pub(crate) mod removal;
pub(crate) mod report;
pub(crate) mod together;
pub(crate) mod tokens;
pub(crate) mod unchanged;
pub(crate) mod usage;
pub(crate) mod volumes;

/// For how many nodes a replica remembers their last heartbeat and lists.
const NODES_MAX: usize = 200_000;
