//! Rolling restarts of replicas and agents, and the *hold*, which keeps the feature level from rising after an upgrade.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The header that coordinates the restart of an agent.
///
/// In the response to a heartbeat, it has the [`Roll::request`] for which the agent must restart. In a heartbeat, it
/// has the last such request or [`NO_REQUEST`], and after a space the reason why the agent has not restarted.
pub const HEADER: &str = "x-quilt-restart";
pub const HEADER_BYTES_MAX: usize = 1_024;
pub const NO_REQUEST: &str = "none";
/// The annotation of a Node with the header of its last heartbeat.
pub const ANNOTATION: &str = "quilt.sh/restart";

/// The restart and the hold that operators have asked for, and their progress. Each replica has a copy, and merges the
/// copies of the other replicas into it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RestartState {
    /// The latest rolling restart.
    pub roll: Option<Roll>,
    pub hold: Hold,
}

/// Whether the feature level stays as it is. When two copies are merged, the one with the greater `id` wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Hold {
    /// Cluster time of the change, or later.
    pub id: u64,
    pub is_held: bool,
}

/// One rolling restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Roll {
    /// Cluster time of its start, or later.
    pub id: u64,
    /// How often it was resumed.
    pub attempt: u32,
    pub skips_backup: bool,
    /// Where its backup is.
    pub backup: Option<String>,
    /// The replicas, in the order in which they restart.
    pub replicas: Vec<ReplicaStep>,
    pub agents: Option<AgentSteps>,
    /// Why the restart has stopped: `"cancelled"`, or an object whose field `failed` has the reason.
    #[schemars(with = "serde_json::Value")]
    pub stopped: Option<Stop>,
}

impl Roll {
    /// Returns the text that identifies this attempt to agents.
    #[must_use]
    pub fn request(&self) -> String {
        format!("{}.{}", self.id, self.attempt)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stop {
    Failed(String),
    Cancelled,
}

/// One replica of a rolling restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ReplicaStep {
    pub id: u64,
    /// The `instance` to replace; null for a release that cannot restart on request.
    pub instance: Option<String>,
    pub is_done: bool,
}

/// How far the agents have restarted. Only the leader changes it. When two copies are merged, the greater one wins.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AgentSteps {
    /// The number of the batch.
    pub round: u32,
    /// The names of the nodes whose agents restart now, by their IDs.
    pub batch: crate::Strings,
    pub restarted: u64,
    pub is_done: bool,
    /// The clusters whose agents restart. Empty for all clusters.
    pub clusters: Vec<String>,
    /// The cluster time at which each tenant's part of the batch was asked.
    pub asked_ms: std::collections::BTreeMap<String, u64>,
    /// The IDs of the nodes whose agents have not restarted in time.
    pub skipped: std::collections::BTreeSet<String>,
    /// Why no further agent of a tenant restarts, by tenant.
    pub failures: crate::Strings,
}

/// The state of a replica's restart, as it reports it to the other replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RestartReport {
    /// Identifies the replica's process, and so changes with each restart.
    pub instance: String,
    /// The URL of its API.
    pub url: Option<String>,
    pub is_ready: bool,
    pub state: RestartState,
    /// Why the replica cannot take the backup after which it would raise the feature level.
    pub backup_error: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AgentList {
    pub agents: Vec<Agent>,
}

/// An agent, and whether it can restart on request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Agent {
    /// The ID of the agent's node.
    pub id: String,
    pub tenant: String,
    pub cluster: String,
    pub name: String,
    pub is_ready: bool,
    /// Its last header `X-Quilt-Restart`; null if it cannot restart on request.
    pub report: Option<String>,
}
