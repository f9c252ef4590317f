//! `/api/agent/clusters/{c}/nodes/...`: routes for *agents*, the programs that run Pods on a node. An agent registers
//! its node with a *join token*, and gets a *node token* for all other routes. Every invalid credential gets the same
//! 401, so that agents cannot find out which clusters and nodes exist. A *placement* is a Pod that is assigned to a
//! node, and a *long poll* is a GET whose response waits for a change.
//!
//! | job | routes | what they use |
//! | --- | --- | --- |
//! | join and leave | `register`, `allocation`, `deregister` | `registration_batcher` |
//! | stay alive | `heartbeat` | `heartbeat_batcher`, `unchanged`, `node_cache` |
//! | get Pods, each object once | `objects` | `listing`, `changes` |
//! | get Pods, as one document | `placements` | `assignments`, `materials`, `known_lists`, `changes` |
//! | run Pods | `report`, `events`, `tokens`, `access_reviews` | |
//! | network | `network`, `peers`, `tunnel` | `peering` |
//! | volumes | `volumes`, `orphans`, `claims`, `csi`, `csi_node` | |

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
mod heartbeat_batcher;
pub(crate) mod known_lists;
pub(crate) mod listing;
mod materials;
pub(crate) mod network;
mod node_cache;
pub(crate) mod objects;
pub(crate) mod orphans;
mod peering;
pub(crate) mod peers;
pub(crate) mod placements;
pub(crate) mod register;
pub(crate) mod registration_batcher;
pub(crate) mod report;
pub(crate) mod tokens;
pub(crate) mod tunnel;
pub(crate) mod unchanged;
pub(crate) mod volumes;

use std::sync::Arc;

use quilt_kube_api::store::index::Indexes;
use quilt_kube_api::store::pods_by_node::PodsByNode;

use self::heartbeat_batcher::HeartbeatBatcher;
use self::known_lists::KnownLists;
use self::listing::Listings;
use self::network::Network;
use self::peers::Peers;
use self::registration_batcher::Registrations;
use self::unchanged::UnchangedHeartbeats;

/// The maximum number of nodes for which a replica remembers the last heartbeat and the last lists of Pods.
const NODES_MAX: usize = 200_000;

/// The indexes, caches and queues that one replica keeps in memory for the routes of agents.
#[derive(Default)]
pub(crate) struct AgentState {
    heartbeats: HeartbeatBatcher,
    pub(crate) unchanged: UnchangedHeartbeats,
    known_lists: Arc<KnownLists>,
    /// The Pods that are bound to each node.
    pub(crate) bound: Arc<Indexes<PodsByNode>>,
    peers: Indexes<Peers>,
    network: Arc<Indexes<Network>>,
    listings: Listings,
    pub(crate) registrations: Registrations,
}
