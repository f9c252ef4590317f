//! The *tunnel*: the connection that an agent opens to a replica, and through which all replicas reach its node.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The annotation of a Node whose agent opens a tunnel.
pub const ANNOTATION: &str = "quilt.sh/tunnel";
/// The condition that a Node has while its agent cannot open the tunnel.
pub const CONDITION: &str = "TunnelUnavailable";

/// What an agent that opens a tunnel reports about it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TunnelReport {
    /// Why the agent cannot open its tunnel. The Node has the condition `TunnelUnavailable` for as long as its heartbeats
    /// have this field.
    #[schemars(length(min = 1, max = 1_024))]
    pub problem: Option<String>,
}
