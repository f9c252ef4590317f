//! Workloads, and their placements. A *workload* runs a number of replicas of one command. A *placement* is one of
//! those replicas. The *agent* is the program that runs placements on a node.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Number;

use crate::words::words;
use crate::{Object, Strings};

/// The spec of a workload. Unknown fields are kept, and passed to the agent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("additionalProperties" = true, "examples" = [{
    "name": "web", "replicas": 2, "command": ["sleep", "3600"], "environment": {"MODE": "live"}
}]))]
pub struct NewWorkload {
    /// The image to run the command in. Without one it runs on the node itself.
    pub image: Option<String>,
    /// The name need not be unique.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
    #[schemars(range(min = 1, max = 10_000))]
    pub replicas: i64,
    /// The program and its arguments. It may be omitted only with an `image`, which has a command of its own.
    pub command: Option<Vec<String>>,
    #[schemars(range(min = 1))]
    pub memory_limit_mb: Option<i64>,
    /// Above 0; 100 is one CPU.
    pub cpu_limit_percent: Option<Number>,
    /// How many GPUs each replica gets for itself.
    #[schemars(range(min = 0, max = 1024), extend("default" = 0))]
    pub gpu_count: Option<i64>,
    /// Which GPUs each replica gets, as many as `gpu_count`.
    pub gpu_ids: Option<Vec<String>>,
    pub environment: Option<Strings>,
    /// Labels of each replica.
    pub labels: Option<Strings>,
    /// Passed to the agent.
    #[schemars(extend("default" = false))]
    pub strict: Option<bool>,
}

/// The spec as it was sent, or one that is made from the Kubernetes object.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct WorkloadSpec {
    pub name: String,
    pub replicas: u64,
    /// Empty if the image's own command runs.
    pub command: Vec<String>,
    /// The image to run the command in. Without one it runs on the node itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_limit_mb: Option<u64>,
    /// Above 0; 100 is one CPU.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_limit_percent: Option<Number>,
    /// How many GPUs each replica gets for itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpu_count: Option<u64>,
    /// Which GPUs each replica gets, as many as `gpu_count`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpu_ids: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub environment: Option<Strings>,
    /// Labels of each replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<Strings>,
    /// Passed to the agent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strict: Option<bool>,
    #[serde(flatten)]
    pub unknown: Object,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Workloads {
    pub workloads: Vec<Workload>,
}

/// A number of replicas of one command.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("examples" = [{
    "id": "c3e7a1de-5a8e-4d2c-8c0c-5b1f8a3c9d20", "cluster_id": "default", "name": "web", "generation": 1,
    "spec": {"name": "web", "replicas": 2, "command": ["sleep", "3600"], "environment": {"MODE": "live"}},
    "status": {"replicas": 2, "pending": 0, "assigned": 2, "running": 0, "failed": 0, "observed_generation": 1},
    "source": null, "created_at": 1_767_866_420, "updated_at": 1_767_866_420
}]))]
pub struct Workload {
    pub id: String,
    pub cluster_id: String,
    /// The name need not be unique.
    pub name: String,
    pub spec: WorkloadSpec,
    /// Counts the changes of the spec, from 1.
    pub generation: u64,
    pub status: WorkloadStatus,
    /// Null for workloads that were created through the Quilt API.
    pub source: Option<WorkloadSource>,
    /// Unix seconds.
    pub created_at: u64,
    /// Unix seconds.
    pub updated_at: u64,
}

/// The number of replicas, in all and by state.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct WorkloadStatus {
    pub replicas: u64,
    pub pending: u64,
    /// Replicas that have a node whose agent has not started them yet.
    pub assigned: u64,
    pub running: u64,
    pub failed: u64,
    /// The generation that these numbers are for.
    pub observed_generation: u64,
}

/// The Kubernetes object that a workload comes from.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("examples" = [{"api_version": "apps/v1", "kind": "Deployment", "namespace": "default", "name": "web"}]))]
pub struct WorkloadSource {
    pub api_version: String,
    pub kind: String,
    pub namespace: String,
    pub name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Moves {
    /// Always true.
    pub success: bool,
    /// How many placements the rebalancing of the workload moves to other nodes, one after the other.
    pub moved: u32,
}

words! {
    PlacementState {
        /// Not bound to a node yet, or waiting there.
        Pending = "pending",
        /// Bound to a node, but not reported by its agent yet.
        Assigned = "assigned",
        Starting = "starting",
        Running = "running",
        Stopped = "stopped",
        Failed = "failed",
    }
}

impl PlacementState {
    /// Whether this is one of the states that the Pod phase `Pending` does not distinguish.
    #[must_use]
    pub const fn is_before_running(self) -> bool {
        matches!(self, Self::Pending | Self::Assigned | Self::Starting)
    }

    /// Whether the containers have terminated.
    #[must_use]
    pub const fn is_end(self) -> bool {
        matches!(self, Self::Stopped | Self::Failed)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Placements {
    pub placements: Vec<Placement>,
    /// The names of their workloads and nodes, by id. Only a list with a filter has them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub names: Option<Strings>,
}

/// One replica of a workload. For a Kubernetes object it is a Pod, and a new Pod is a new placement. Other placements
/// keep their id when they move to another node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("examples" = [{
    "id": "77d2b0aa-3c1e-4f55-9e0b-6a7c8d9e0f30", "workload_id": "c3e7a1de-5a8e-4d2c-8c0c-5b1f8a3c9d20",
    "cluster_id": "default", "replica_index": 0, "node_id": "9a41c1f4-6d0e-4b7e-9a43-0d8f1c5a2b10",
    "container_id": null, "gpu_ids": [], "state": "assigned", "message": null, "created_at": 1_767_866_420,
    "updated_at": 1_767_866_420
}]))]
pub struct Placement {
    pub id: String,
    pub workload_id: String,
    pub cluster_id: String,
    /// Unique within the workload.
    pub replica_index: u64,
    /// Null until a node is found.
    pub node_id: Option<String>,
    /// The container id that the agent has reported.
    pub container_id: Option<String>,
    /// The address of its Pod, once that is reported. It is left out of the responses to agents.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_ip: Option<String>,
    /// The GPUs that it has on its node.
    pub gpu_ids: Vec<String>,
    /// `pending`: it has no node yet, or its agent waits. `assigned`: it has a node. `stopped`: it ended with exit
    /// code 0. `failed`: it ended otherwise or cannot start, and its agent tries again.
    pub state: PlacementState,
    /// The message of the last report, or why the placement waits or has moved.
    pub message: Option<String>,
    /// Unix seconds.
    pub created_at: u64,
    /// Unix seconds.
    pub updated_at: u64,
}
