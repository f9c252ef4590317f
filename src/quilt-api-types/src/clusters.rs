//! Clusters, and the tokens with which nodes join them. A *placement* is one replica of a workload on a node.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

// Defaults of a new cluster.
pub const SERVICE_CIDR: &str = "10.96.0.0/12";
pub const NODE_CIDR_PREFIX: u8 = 24;
pub const NODE_TIMEOUT_SECS: u32 = 40;
pub const PLACEMENT_GRACE_SECS: u32 = 30;
pub const POD_TOLERATION_SECS: u32 = 300;

/// The longest time to live of a cluster: a year.
pub const CLUSTER_TTL_SECS_MAX: i64 = 365 * 86_400;

// Defaults of a new join token.
pub const JOIN_TOKEN_TTL_SECS: i64 = 600;
pub const JOIN_TOKEN_USES: i64 = 1;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Clusters {
    pub clusters: Vec<Cluster>,
}

/// A cluster of a tenant.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("examples" = [{
    "id": "5f5c6f0e-2f5b-4b61-8d39-a7d2d0f3a111", "tenant_id": "default", "name": "prod", "pod_cidr": "10.42.0.0/16",
    "node_cidr_prefix": 24, "node_timeout_secs": 40, "placement_grace_secs": 30, "pod_toleration_secs": 300,
    "service_cidr": "10.96.0.0/12", "wireguard": false, "created_at": 1_767_866_400
}]))]
pub struct Cluster {
    pub id: String,
    pub tenant_id: String,
    /// Unique among the clusters of the tenant.
    pub name: String,
    /// The network that the addresses of its Pods are from.
    pub pod_cidr: String,
    /// The network that the cluster IPs of its Services are from.
    pub service_cidr: String,
    /// Prefix length of the subnet of each node.
    pub node_cidr_prefix: u32,
    /// Seconds without a heartbeat after which a node is `not_ready`.
    pub node_timeout_secs: u32,
    /// Seconds for which a node may be `not_ready` before the replicas of Quilt workloads move from it to other nodes.
    pub placement_grace_secs: u32,
    /// Seconds for which a node may be `not_ready` before its Kubernetes Pods are evicted. Pods get this time as a
    /// default toleration when they are created, unless they have tolerations of their own.
    // quiltd 0.2.0 does not send this field.
    #[schemars(with = "u32")]
    pub pod_toleration_secs: Option<u32>,
    /// Whether traffic between the Pods of different nodes goes through WireGuard.
    pub wireguard: bool,
    /// Unix seconds.
    pub created_at: u64,
    /// When the cluster is deleted, in Unix seconds. Absent unless it was created with `ttl_secs`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DeletedClusters {
    pub clusters: Vec<DeletedCluster>,
    /// How long a cluster that is deleted now is kept.
    pub kept_secs: u64,
}

/// A deleted cluster that can be undeleted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DeletedCluster {
    pub id: String,
    /// Other clusters may have the same name.
    pub name: String,
    /// The size of its objects and their history.
    pub bytes: i64,
    /// Unix seconds.
    pub deleted_at: u64,
    /// When it is deleted for good, in Unix seconds.
    pub kept_until: u64,
}

/// How to undelete a cluster or a tenant.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"name": "prod-old"}]))]
pub struct Undelete {
    /// A new name, for example because the old name is in use.
    #[schemars(length(min = 1, max = 128))]
    pub name: Option<String>,
}

/// A cluster to create.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"name": "prod", "pod_cidr": "10.42.0.0/16"}]))]
pub struct NewCluster {
    /// Unique among the clusters of the tenant.
    #[schemars(length(min = 1, max = 128))]
    pub name: String,
    /// An IPv4 network with a prefix of 8 to 30, for the addresses of its Pods.
    pub pod_cidr: String,
    /// An IPv4 network with a prefix of 12 to 27 outside of `pod_cidr`, for the cluster IPs of its Services.
    #[schemars(extend("default" = SERVICE_CIDR))]
    pub service_cidr: Option<String>,
    /// Prefix length of the subnet of each node, at least that of `pod_cidr`.
    #[schemars(range(min = 16, max = 30), extend("default" = NODE_CIDR_PREFIX))]
    pub node_cidr_prefix: Option<i64>,
    /// Seconds without a heartbeat after which a node is `not_ready`.
    #[schemars(range(min = 5, max = 3600), extend("default" = NODE_TIMEOUT_SECS))]
    pub node_timeout_secs: Option<i64>,
    /// Seconds for which a node may be `not_ready` before the replicas of Quilt workloads move from it to other nodes.
    #[schemars(range(min = 0, max = 3600), extend("default" = PLACEMENT_GRACE_SECS))]
    pub placement_grace_secs: Option<i64>,
    /// Seconds for which a node may be `not_ready` before its Kubernetes Pods are evicted. Pods get this time as a
    /// default toleration when they are created, unless they have tolerations of their own.
    #[schemars(range(min = 0, max = 3600), extend("default" = POD_TOLERATION_SECS))]
    pub pod_toleration_secs: Option<i64>,
    /// Whether traffic between the Pods of different nodes goes through WireGuard. Kubelets cannot join such a cluster.
    #[schemars(extend("default" = false))]
    pub wireguard: Option<bool>,
    /// Seconds until the cluster is deleted. By default it stays.
    #[schemars(range(min = 1, max = CLUSTER_TTL_SECS_MAX))]
    pub ttl_secs: Option<i64>,
}

/// The settings of a cluster that can be changed. An absent field keeps its value.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"node_timeout_secs": 20}]))]
pub struct ClusterSettings {
    /// Seconds without a heartbeat after which a node is `not_ready`.
    #[schemars(range(min = 5, max = 3600))]
    pub node_timeout_secs: Option<i64>,
    /// Seconds for which a node may be `not_ready` before the replicas of Quilt workloads move from it to other nodes.
    #[schemars(range(min = 0, max = 3600))]
    pub placement_grace_secs: Option<i64>,
    /// Seconds for which a node may be `not_ready` before its Kubernetes Pods are evicted. Pods get this time as a
    /// default toleration when they are created, unless they have tolerations of their own.
    #[schemars(range(min = 0, max = 3600))]
    pub pod_toleration_secs: Option<i64>,
    /// Whether traffic between the Pods of different nodes goes through WireGuard. It cannot be switched on while the
    /// cluster has a node without a key, such as a kubelet.
    pub wireguard: Option<bool>,
}

/// What this server can do.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Capabilities {
    pub cluster_id: String,
    /// Whether it has each capability, by name.
    pub capabilities: BTreeMap<String, bool>,
    pub metadata: Versions,
}

/// Versions of the server, and the path of the cluster's Kubernetes API.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("examples" = [{"version": "0.1.0", "kubernetes_version": "1.36", "kubernetes_path": "/clusters/default"}]))]
pub struct Versions {
    pub version: String,
    pub kubernetes_version: String,
    pub kubernetes_path: String,
}

/// A join token to create.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"max_uses": 3}]))]
pub struct NewJoinToken {
    /// Seconds until it expires.
    #[schemars(range(min = 60, max = 86_400), extend("default" = JOIN_TOKEN_TTL_SECS))]
    pub ttl_secs: Option<i64>,
    /// How many nodes can join with it.
    #[schemars(range(min = 1, max = 1000), extend("default" = JOIN_TOKEN_USES))]
    pub max_uses: Option<i64>,
}

/// A token with which nodes can join a cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct JoinToken {
    pub token_id: String,
    pub cluster_id: String,
    /// The token itself. It is shown only here.
    pub join_token: String,
    /// Unix seconds.
    pub expires_at: u64,
    /// How many nodes can join with it.
    pub max_uses: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct JoinTokens {
    pub join_tokens: Vec<JoinTokenInfo>,
}

/// A join token as it is listed, without its secret.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct JoinTokenInfo {
    pub token_id: String,
    pub max_uses: u64,
    /// How many more nodes can join with it.
    pub uses_left: u64,
    /// Unix seconds.
    pub created_at: u64,
    /// Unix seconds.
    pub expires_at: u64,
    /// The id of the API key or admin key whose revocation also revokes this token. Null if there is none.
    pub key_id: Option<String>,
}
