//! The nodes of a cluster. An *agent* is the program that runs Pods on a node, as a kubelet does. A *placement* is one
//! replica of a workload, which runs as a Pod.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Number, Value};

use crate::network::UnreachablePeers;
use crate::words::words;
use crate::{Object, Strings};

words! {
    NodeState {
        Registered = "registered",
        Ready = "ready",
        NotReady = "not_ready",
        Draining = "draining",
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Nodes {
    pub nodes: Vec<Node>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeDetails {
    pub node: Node,
    /// The subnet of the node. Null only if the node is run by a kubelet and has no subnet.
    pub allocation: Option<Allocation>,
}

/// A host that runs placements: the replicas of workloads.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("examples" = [{
    "id": "9a41c1f4-6d0e-4b7e-9a43-0d8f1c5a2b10", "cluster_id": "default", "name": "node-a",
    "public_ip": "203.0.113.10", "private_ip": "10.0.0.10", "agent_version": "1.0", "state": "ready",
    "schedulable": true, "labels": {"zone": "a"}, "taints": [], "gpu_inventory": [], "gpu_runtime": null,
    "vmm_runtime": null, "last_heartbeat_at": 1_767_866_420, "created_at": 1_767_866_410
}]))]
pub struct Node {
    pub id: String,
    pub cluster_id: String,
    /// Unique among the nodes of the cluster.
    pub name: String,
    pub public_ip: Option<String>,
    pub private_ip: Option<String>,
    pub agent_version: Option<String>,
    /// `registered`: it has joined, but was never ready. `ready`: it gets placements, unless it is cordoned.
    /// `not_ready`: it has reported this state, or has sent no heartbeat for too long; its placements move after a
    /// while. `draining`: its placements move now, until the node is uncordoned.
    pub state: NodeState,
    /// Whether it gets new placements.
    pub schedulable: bool,
    /// The labels that the agent has reported.
    pub labels: Strings,
    /// The taints, without those that the control plane sets.
    pub taints: Vec<Taint>,
    pub gpu_inventory: Vec<Gpu>,
    /// The GPU runtime, as the agent has reported it.
    pub gpu_runtime: Option<Object>,
    /// The virtual machine runtime, as the agent has reported it.
    pub vmm_runtime: Option<Object>,
    /// The other nodes whose Pods this node cannot reach. Absent if there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreachable_peers: Option<UnreachablePeers>,
    /// What is wrong with the node, apart from its `state`. Absent if nothing is.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<NodeProblem>,
    /// Unix seconds, exact to 10 s.
    pub last_heartbeat_at: Option<u64>,
    /// Unix seconds.
    pub created_at: u64,
}

/// A fault that a node can have although it is ready.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeProblem {
    /// The type of the Node's condition, such as `DiskPressure`, `TunnelUnavailable` or `PeersUnreachable`.
    pub condition: String,
    pub message: String,
}

impl NodeProblem {
    /// The endings of the types of conditions that name a fault. `judgeNode` of the web console has the same list.
    const ENDINGS: [&str; 3] = ["Pressure", "Unavailable", "Unreachable"];

    /// Returns the problems of a Kubernetes Node.
    #[must_use]
    pub fn list(node: &Value) -> Vec<Self> {
        let mut problems = Vec::new();
        for condition in node["status"]["conditions"].as_array().into_iter().flatten() {
            let text = |field: &str| condition[field].as_str().unwrap_or_default();
            if text("status") == "True" && Self::ENDINGS.iter().any(|ending| text("type").ends_with(ending)) {
                problems.push(Self { condition: text("type").to_owned(), message: text("message").to_owned() });
            }
        }
        problems
    }
}

/// Keeps away placements that do not tolerate it, as in Kubernetes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("examples" = [{"key": "dedicated", "value": "", "effect": "NoSchedule"}]))]
pub struct Taint {
    pub key: String,
    pub value: String,
    pub effect: String,
}

/// A GPU of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Gpu {
    #[schemars(length(min = 1))]
    pub id: String,
    pub vendor: Option<String>,
    pub device_path: Option<String>,
    pub model: Option<String>,
    pub driver_version: Option<String>,
    // A `Number` keeps the value signed or unsigned, as the agent has reported it.
    #[schemars(with = "Option<i64>")]
    pub card_index: Option<Number>,
    #[schemars(with = "Option<i64>")]
    pub major: Option<Number>,
    #[schemars(with = "Option<i64>")]
    pub minor: Option<Number>,
}

/// The subnet of a node, and its network settings.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("examples" = [{
    "node_id": "9a41c1f4-6d0e-4b7e-9a43-0d8f1c5a2b10", "cluster_id": "default", "pod_cidr": "10.244.0.0/24",
    "bridge_name": "quilt0", "dns_port": 1053, "egress_limit_mbit": 0, "allocated_at": 1_767_866_410
}]))]
pub struct Allocation {
    pub node_id: String,
    pub cluster_id: String,
    /// The subnet.
    pub pod_cidr: String,
    #[serde(flatten)]
    pub network: NetworkSettings,
}

// These settings are also stored in an annotation of the Node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NetworkSettings {
    pub bridge_name: String,
    pub dns_port: u64,
    /// 0 means no limit.
    pub egress_limit_mbit: u64,
    /// Unix seconds.
    pub allocated_at: u64,
}

/// The HTTP endpoints that an agent serves to scrapers such as Prometheus, as a kubelet does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeEndpoint {
    Metrics,
    Resource,
    Cadvisor,
    Probes,
    Health,
    Summary,
    Pods,
    Config,
}

impl NodeEndpoint {
    /// Returns the endpoint that has this URL path.
    #[must_use]
    pub fn at(path: &str) -> Option<Self> {
        match path {
            "/metrics" => Some(Self::Metrics),
            "/metrics/resource" => Some(Self::Resource),
            "/metrics/cadvisor" => Some(Self::Cadvisor),
            "/metrics/probes" => Some(Self::Probes),
            "/metrics/slis" => Some(Self::Health),
            "/stats/summary" => Some(Self::Summary),
            "/pods" | "/pods/" => Some(Self::Pods),
            "/configz" => Some(Self::Config),
            _ => None,
        }
    }

    /// The subresource of the Node that a scraper has to be allowed to `get`.
    #[must_use]
    pub fn subresource(self) -> &'static str {
        match self {
            Self::Summary => "stats",
            Self::Pods => "pods",
            Self::Config => "configz",
            Self::Metrics | Self::Resource | Self::Cadvisor | Self::Probes | Self::Health => "metrics",
        }
    }
}

/// An agent's question whether one of its clients, such as Prometheus, may `get` a subresource of the agent's Node.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct AccessReview {
    /// The bearer token of the client.
    pub token: String,
    /// Such as `metrics` or `stats`.
    pub subresource: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct AccessDecision {
    /// Whom the token belongs to, if it is valid in this cluster.
    pub user: Option<String>,
    pub allowed: bool,
}
