//! The annotation in which a Node keeps what its agent has reported about its connections to the other nodes.

use std::net::Ipv4Addr;

use quilt_api_types::network::Peering;
use quilt_values::{field, well_known};
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(crate) const ANNOTATION: [&str; 3] = ["metadata", "annotations", well_known::PEERING];

/// The runtimes whose Pods have no addresses in the Pod network, as the beginning of `containerRuntimeVersion`.
const RUNTIMES_WITHOUT_NETWORK: [&str; 2] = ["process://", "simulated://"];

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct StoredPeering {
    #[serde(flatten)]
    pub(crate) reported: Peering,
    /// The addresses from which heartbeats have come, newest first, other than the Node's own.
    pub(crate) observed: Vec<Ipv4Addr>,
}

pub(crate) fn read(node: &Value) -> Option<StoredPeering> {
    serde_json::from_str(field::text(node, &ANNOTATION)?).ok()
}

/// Whether the node would need a key for WireGuard, and has none.
pub(crate) fn lacks_key(node: &Value) -> bool {
    let runtime = field::text_or_empty(node, &["status", "nodeInfo", "containerRuntimeVersion"]);
    read(node).is_none() && !RUNTIMES_WITHOUT_NETWORK.iter().any(|prefix| runtime.starts_with(prefix))
}
