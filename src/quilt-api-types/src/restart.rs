//! Rolling restarts of replicas and agents, and the *hold*, which keeps the feature level from rising after an upgrade.
//!
//! The *feature level* is a number that the leader raises once all replicas support it. A higher level turns on new
//! features. *Cluster time* is a monotonic clock that each leader continues from the previous one.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The header that coordinates the restart of an agent.
///
/// In the response to a heartbeat, it has the [`Roll::request`] for which the agent must restart. In a heartbeat, it
/// has the last such request that the agent got, or [`NO_REQUEST`]. If the agent has refused to restart, a space and
/// the reason follow.
pub const HEADER: &str = "x-quilt-restart";
pub const HEADER_BYTES_MAX: usize = 1_024;
pub const NO_REQUEST: &str = "none";
/// The annotation of a Node that stores the value of `HEADER` from the node's last heartbeat.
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
    /// Orders the changes of the hold. It is the cluster time of the change in milliseconds, raised if necessary to
    /// exceed the previous `id`.
    pub id: u64,
    pub is_held: bool,
}

/// One rolling restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Roll {
    /// Orders the rolling restarts. It is the cluster time of the start in milliseconds, raised if necessary to exceed
    /// the previous `id`.
    pub id: u64,
    /// How often it was resumed.
    pub attempt: u32,
    pub skips_backup: bool,
    /// The location of the backup of the control plane that was taken for this restart.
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
    /// The `instance` that the replica has reported before its restart, which identifies its process. Null if the
    /// replica's release of quiltd cannot restart on request.
    pub instance: Option<String>,
    pub is_done: bool,
}

/// How far the agents have restarted. Only the leader changes it. When two copies are merged, the one with the greater
/// `round` wins.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AgentSteps {
    /// A counter that rises whenever the leader changes these fields.
    pub round: u32,
    /// The nodes whose agents restart now, as `CLUSTER/NAME` by node ID.
    pub batch: crate::Strings,
    pub restarted: u64,
    pub is_done: bool,
    /// The clusters whose agents restart. Empty for all clusters.
    pub clusters: Vec<String>,
    /// The cluster time at which the agents in `batch` were asked to restart, by tenant.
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
    /// Whether the replica serves clients. During a rolling restart, a voter must also have loaded its indexes.
    pub is_ready: bool,
    pub state: RestartState,
    /// Why the replica cannot take the backup that has to precede a rise of the feature level.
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
    /// The header `X-Quilt-Restart` of the agent's last heartbeat. Null if the agent cannot restart on request.
    pub report: Option<String>,
}
