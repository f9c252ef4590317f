//! What a node needs to connect its Pods, carry the traffic of Services, answer DNS queries and enforce policies.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::dns::DnsSettings;

/// The UDP port at which a node receives WireGuard by default.
pub const WIREGUARD_PORT: u16 = 51820;
/// The most unreachable nodes that a heartbeat names.
pub const UNREACHABLE_NAMES_MAX: usize = 10;

/// The network of a cluster as one node sees it, or its changes since the response whose `ETag` the request has in
/// `If-None-Match`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClusterNetwork {
    /// Whether this is a delta: `nodes`, `services` and `pods` have only the entries that have changed, and a null
    /// value removes an entry.
    pub is_delta: bool,
    /// The addresses of all Pods.
    pub pod_cidr: String,
    /// The cluster IPs of all Services.
    pub service_cidr: String,
    /// Whether traffic for the Pods of other nodes must go through WireGuard.
    pub wireguard: bool,
    /// Seconds without a heartbeat after which a node is no longer ready.
    pub node_timeout_secs: u32,
    /// The label `topology.kubernetes.io/zone` of this node. Empty if it has none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// Absent if the cluster has no DNS settings. Also absent in a delta, because the whole network is sent when the
    /// settings change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dns: Option<Box<DnsSettings>>,
    /// The other nodes that have a subnet, by name.
    pub nodes: BTreeMap<String, Option<NodeRoute>>,
    /// The Services, keyed by `NAMESPACE/NAME`.
    pub services: BTreeMap<String, Option<Service>>,
    /// Every Pod of this node that has not ended, by uid.
    pub pods: BTreeMap<String, Option<PodPolicy>>,
}

/// The route to the Pods of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeRoute {
    pub address: Ipv4Addr,
    pub subnet: String,
    /// Absent unless the heartbeats of the node have `peering`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contact: Option<NodeContact>,
}

/// How other nodes connect to a node, and check that they reach it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeContact {
    /// The node's public key for WireGuard, in base64.
    pub public_key: String,
    /// The addresses to try for WireGuard, in order: the node's private address, its public address, and those from
    /// which its heartbeats have come.
    pub addresses: Vec<Ipv4Addr>,
    pub wireguard_port: u16,
    /// The port at which the node answers DNS queries, at the first address of its subnet.
    pub dns_port: u16,
    pub is_ready: bool,
}

/// What a node reports about its connections to the other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Peering {
    /// The node's public key for WireGuard: 32 bytes in base64. It is reported even while the cluster does not use it.
    pub public_key: String,
    /// The UDP port at which the node receives WireGuard.
    #[schemars(range(min = 1, max = 65_535))]
    pub wireguard_port: u16,
    /// The port at which the node answers DNS queries, at the first address of its subnet. Other nodes send queries
    /// there to check that they reach its Pods.
    #[schemars(range(min = 1, max = 65_535))]
    pub dns_port: u16,
    /// Absent until the agent has checked all nodes. The Node then keeps what was reported before.
    pub unreachable: Option<UnreachablePeers>,
}

/// The ready nodes whose Pods a node cannot reach. While there are any, its Node has the condition `PeersUnreachable`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnreachablePeers {
    pub count: u32,
    /// The names of the first 10.
    pub names: Vec<String>,
}

/// A Service with its IPv4 endpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Service {
    /// Absent if the Service is headless, or has an external name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_ip: Option<Ipv4Addr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external_name: Option<String>,
    /// The addresses in `spec.externalIPs`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub external_ips: Vec<Ipv4Addr>,
    /// The addresses in the status of a load balancer. They may be addresses of nodes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub load_balancer_ips: Vec<Ipv4Addr>,
    /// The CIDRs of the clients that may use the load balancer. Empty for all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub source_ranges: Vec<String>,
    /// Whether `internalTrafficPolicy` is `Local`.
    pub internal_local: bool,
    /// Whether `externalTrafficPolicy` is `Local`.
    pub external_local: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health_check_node_port: Option<u16>,
    /// How long a client keeps its endpoint, if the Service has session affinity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity_secs: Option<u32>,
    pub ports: Vec<ServicePort>,
    /// The endpoints that are ready, or that still serve while they terminate.
    pub endpoints: Vec<Endpoint>,
}

/// A port of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ServicePort {
    pub name: String,
    pub protocol: Protocol,
    pub port: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_port: Option<u16>,
}

/// An address behind a Service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Endpoint {
    pub address: Ipv4Addr,
    /// Its port for each port of the Service, in their order. Null if it has none.
    pub ports: Vec<Option<u16>>,
    /// If false, the endpoint is terminating, and gets traffic only if no other endpoint is ready.
    pub ready: bool,
    /// The name of its node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// The zones whose nodes should prefer it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub for_zones: Vec<String>,
    /// The nodes that should prefer it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub for_nodes: Vec<String>,
}

/// A transport protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "UPPERCASE")]
pub enum Protocol {
    #[default]
    Tcp,
    Udp,
    Sctp,
}

/// What all network policies together allow a Pod. A direction that is absent is not restricted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PodPolicy {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ingress: Option<Vec<PolicyRule>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress: Option<Vec<PolicyRule>>,
}

/// Allows connections with some addresses to some ports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PolicyRule {
    /// The first and the last address of each range, in order and without overlaps. Empty for no address. Agents answer
    /// DNS queries themselves, so the ranges include the cluster's DNS address if a policy allows egress to Pods with
    /// the label `k8s-app: kube-dns` in `kube-system`.
    pub peers: Vec<[Ipv4Addr; 2]>,
    /// Empty for every port and protocol.
    pub ports: Vec<PortRange>,
}

/// Ports of one protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
pub struct PortRange {
    pub protocol: Protocol,
    pub first: u16,
    pub last: u16,
}
