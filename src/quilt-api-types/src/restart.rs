//! Rolling restarts, and the hold of the feature level.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// In the answer to a heartbeat: the [`Roll::request`] for which the agent shall restart. In a heartbeat: the last such
/// request or [`NO_REQUEST`], and after a space the reason why the agent has not restarted.
pub const HEADER: &str = "x-quilt-restart";
pub const HEADER_BYTES_MAX: usize = 1_024;
pub const NO_REQUEST: &str = "none";
/// The annotation of a Node with the header of its last heartbeat.
pub const ANNOTATION: &str = "quilt.sh/restart";

/// What operators have asked for, and how far it has got. Each replica has a copy, and merges those of the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RestartState {
    /// The latest one.
    pub roll: Option<Roll>,
    pub hold: Hold,
}

/// Whether the feature level stays as it is. The greater of two counts.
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
    /// In the order in which they restart.
    pub replicas: Vec<ReplicaStep>,
    pub agents: Option<AgentSteps>,
    /// Why it does not go on: `"cancelled"`, or an object whose field `failed` has the reason.
    #[schemars(with = "serde_json::Value")]
    pub stopped: Option<Stop>,
}

impl Roll {
    /// Names this attempt to agents.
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

/// How far the agents have restarted. Only the leader changes it, and the greater of two counts.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AgentSteps {
    /// The number of the batch.
    pub round: u32,
    /// The names of the nodes whose agents restart now, by their IDs.
    pub batch: crate::Strings,
    pub restarted: u64,
    pub is_done: bool,
    /// All, if it is empty.
    pub clusters: Vec<String>,
    /// The cluster time at which each tenant's part of the batch was asked.
    pub asked_ms: std::collections::BTreeMap<String, u64>,
    /// The IDs of the nodes whose agents have not restarted in time.
    pub skipped: std::collections::BTreeSet<String>,
    /// Why no further agent of a tenant restarts, by tenant.
    pub failures: crate::Strings,
}

/// What a replica tells the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RestartReport {
    /// Different after each restart.
    pub instance: String,
    /// The URL of its API.
    pub url: Option<String>,
    pub is_ready: bool,
    pub state: RestartState,
    /// Why it cannot take the backup after which it would raise the feature level.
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
    /// Of its node.
    pub id: String,
    pub tenant: String,
    pub cluster: String,
    pub name: String,
    pub is_ready: bool,
    /// Its last header `X-Quilt-Restart`; null if it cannot restart on request.
    pub report: Option<String>,
}
