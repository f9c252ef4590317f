//! CPU and memory that nodes and their Pods use: what agents measure, and how replicas ask the leader for it.
//!
//! As other requests to the leader, these travel as JSON, so a field may be added with a default, and none may be
//! renamed or removed.

use serde::{Deserialize, Serialize};

use crate::leader_service::LeaderRequest;

/// What an agent has measured on its node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeUsage {
    /// Length of the measured interval.
    pub window_ms: u64,
    /// Average use of CPU, in billionths of a CPU.
    pub cpu_nano: u64,
    /// Memory in use at the end of the interval.
    pub memory_kib: u64,
    /// The Pods with running containers.
    pub pods: Vec<PodUsage>,
}

/// What the containers of a Pod use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodUsage {
    /// Uid of the Pod.
    pub uid: String,
    /// Its running containers.
    pub containers: Vec<ContainerUsage>,
}

/// What a container uses, in the units of [`NodeUsage`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerUsage {
    /// Its name in the Pod.
    pub name: String,
    /// Average use of CPU.
    pub cpu_nano: u64,
    /// Memory in use.
    pub memory_kib: u64,
}

impl NodeUsage {
    /// The number of containers, which determines the size of this.
    #[must_use]
    pub fn containers(&self) -> usize {
        self.pods.iter().map(|pod| pod.containers.len()).sum()
    }
}

/// What a node has reported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedUsage {
    /// Id of the cluster.
    pub cluster: String,
    /// Name of the Node.
    pub node: String,
    /// What it has measured.
    pub usage: NodeUsage,
}

/// Asks for the latest values of nodes and Pods.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageRequest {
    /// Id of the cluster.
    pub cluster: String,
    /// Names of nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// Pods.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pods: Vec<PodOnNode>,
}

impl LeaderRequest for UsageRequest {
    const SERVICE: &'static str = "usage";
    type Reply = UsageReply;
}

/// A Pod, and the only node that may report about it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodOnNode {
    /// Name of the Node.
    pub node: String,
    /// Uid of the Pod.
    pub uid: String,
}

/// The reply to [`UsageRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageReply {
    /// For each node of the request, its latest values. They have no Pods.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<Option<Measured<NodeUsage>>>,
    /// For each Pod of the request, its latest values. The list ends early if it would become too long, but never before
    /// the first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pods: Vec<Option<Measured<PodUsage>>>,
}

/// Values with the interval in which they were measured.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Measured<T> {
    /// End of the interval, in wall time of the leader.
    pub at_ms: u64,
    /// Length of the interval.
    pub window_ms: u64,
    /// The values.
    pub usage: T,
}
