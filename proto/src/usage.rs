//! CPU and memory that nodes and their Pods use: what agents measure, and how replicas ask the leader for it.
//!
//! Like all requests to the leader, these messages travel as JSON. During a rolling upgrade, the sender and the
//! receiver may run different releases of `quiltd`. So a field may be added with a default, and none may be renamed or
//! removed.

use serde::{Deserialize, Serialize};

use crate::leader_service::LeaderRequest;

/// What an agent, the process that runs a node's Pods, has measured on its node.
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
    /// The usage of each running container.
    pub containers: Vec<ContainerUsage>,
}

/// What a container uses, in the units of [`NodeUsage`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerUsage {
    /// The container's name in the Pod.
    pub name: String,
    /// Average use of CPU.
    pub cpu_nano: u64,
    /// Memory in use.
    pub memory_kib: u64,
}

impl NodeUsage {
    /// The number of containers, which determines the size of this message.
    #[must_use]
    pub fn containers(&self) -> usize {
        self.pods.iter().map(|pod| pod.containers.len()).sum()
    }
}

/// The usage that one node has reported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedUsage {
    /// Id of the cluster.
    pub cluster: String,
    /// Name of the Node.
    pub node: String,
    /// The node's measurements.
    pub usage: NodeUsage,
}

/// Asks the leader for the latest measurements of nodes and Pods.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageRequest {
    /// Id of the cluster.
    pub cluster: String,
    /// The names of the nodes whose usage is asked for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// The Pods whose usage is asked for.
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
    /// The latest values of each node of the request, without their lists of Pods.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<Option<Measured<NodeUsage>>>,
    /// The latest values of each Pod of the request. The list ends early if it would become too long, but it includes
    /// at least the first Pod.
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
