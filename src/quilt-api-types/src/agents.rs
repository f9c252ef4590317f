//! The protocol between the control plane and *agents*, the programs that run Pods on a node. An agent registers its
//! node, sends heartbeats, polls for its *placements* (the Pods assigned to the node), and reports their state.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::network::Peering;
use crate::nodes::{Allocation, Gpu, Node, NodeState};
use crate::workloads::{Placement, PlacementState, Workload};
use crate::{Object, Strings};

/// The maximum number of Events in one request.
pub const EVENTS_MAX: usize = 100;
/// The maximum number of objects that one request may ask for.
pub const OBJECTS_MAX: usize = 64;
/// The id under which a node may ask for its own Node object, although [`ObjectRevisions`] does not list it.
pub const OWN_NODE: &str = "node";
/// The maximum number of device plugin resources that a node reports.
pub const DEVICE_RESOURCES_MAX: usize = 100;
/// The maximum of the query parameter `wait_secs`, the time for which a long poll waits for a change.
pub const WAIT_SECS_MAX: u64 = 30;
/// The maximum of the query parameter `timeout_secs`, which overrides `wait_secs`. Replicas of quiltd 0.3.0 ignore
/// `timeout_secs`.
pub const TIMEOUT_SECS_MAX: u64 = 600;
/// The longest that a poll waits behind a reverse proxy. nginx and most load balancers give up after 60 s.
pub const PROXIED_WAIT_SECS_MAX: u64 = 45;
/// The path at which a client behind a reverse proxy upgrades its connection to [`PASSTHROUGH_PROTOCOL`], which is a TLS
/// connection to the replica itself.
pub const PASSTHROUGH_PATH: &str = "/api/agent/passthrough";
pub const PASSTHROUGH_PROTOCOL: &str = "quilt-tls";
/// The header by which a response to `/readyz` says that the request came through a proxy, and that the replica serves
/// [`PASSTHROUGH_PATH`].
pub const PASSTHROUGH_HEADER: &str = "x-quilt-passthrough";
/// The response header with the id of the control plane that has accepted a node's token. The id changes when the
/// control plane is restored from a backup.
pub const CONTROL_PLANE_HEADER: &str = "x-quilt-control-plane";

/// Tells an agent that the control plane has no node with this id and this token. It is sent in the field
/// `details.received` of a 401 response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnknownNode {
    /// The id of the control plane, as in [`CONTROL_PLANE_HEADER`].
    pub control_plane: String,
    pub cluster_id: String,
    pub node_id: String,
    /// The SHA-256 digest of the token in the request, in hexadecimal digits.
    pub token_sha256: String,
}

// What agents report about their node, when they register and in heartbeats.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NodeReport {
    pub labels: Option<Strings>,
    /// The labels as JSON text, if `labels` is absent.
    pub labels_json: Option<String>,
    /// An IP address.
    pub public_ip: Option<String>,
    /// An IP address.
    pub private_ip: Option<String>,
    pub agent_version: Option<String>,
    /// A list of `{key, value, effect}` as JSON text.
    pub taints_json: Option<String>,
    /// The GPUs of the node. Each `id` may occur only once.
    pub gpu_devices: Option<Vec<GpuReport>>,
    /// Details of the GPU runtime, which are shown to the tenant.
    pub gpu_runtime: Option<Object>,
    /// Details of the virtual machine runtime, which are shown to the tenant.
    pub vmm_runtime: Option<Object>,
    /// Quantities of `cpu`, `memory`, `ephemeral-storage` and `pods`, as in Kubernetes.
    pub capacity: Option<Strings>,
    /// The part of `capacity` that Pods may request; by default all of it. Send it together with `capacity`.
    pub allocatable: Option<Strings>,
    /// The devices of device plugins, by resource name. Send `devices` and `features` only together with `system`.
    pub devices: Option<BTreeMap<String, DeviceCount>>,
    pub features: Option<NodeFeatures>,
    /// The images on the node, which are shown in the status of the Node.
    #[schemars(length(min = 0, max = 50))]
    pub images: Option<Vec<NodeImage>>,
    /// The port on which the agent serves logs over TLS, as a kubelet does.
    #[schemars(range(min = 1, max = 65_535))]
    pub kubelet_port: Option<i64>,
    /// The digest of the certificate on `kubelet_port`, in hexadecimal digits.
    #[schemars(length(equal = 64))]
    pub kubelet_cert_sha256: Option<String>,
    /// What the node and its Pods use, for `kubectl top`. The leader keeps it in memory.
    pub metrics: Option<NodeUsage>,
    /// Accepted, but not stored.
    pub usage: Option<Strings>,
    /// The software of the node, which is shown in the status of the Node.
    pub system: Option<SystemInfo>,
    /// The resources that the node is short of. Each gets a condition and a taint.
    pub pressure: Option<Vec<Pressure>>,
    /// Set by agents that connect their Pods and carry the traffic of Services.
    pub network: Option<NodeNetwork>,
}

/// The software of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SystemInfo {
    pub os_image: String,
    pub kernel_version: String,
    /// Such as `containerd://1.6.20`.
    pub container_runtime_version: String,
    pub machine_id: String,
    pub boot_id: String,
    /// The version of Kubernetes that the node follows, such as `v1.36.0`. By default the Node shows `agent_version`.
    pub kubelet_version: String,
}

/// How many devices of a resource a node has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeviceCount {
    pub capacity: u64,
    /// The number of healthy devices. Only these are given to Pods.
    pub healthy: u64,
}

/// The optional features that a node supports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeFeatures {
    /// The `declaredFeatures` of the Node. With `InPlacePodVerticalScaling` its Pods can be resized.
    pub declared: Vec<String>,
    pub supplemental_groups_policy: bool,
    pub runtime_handlers: Vec<RuntimeHandler>,
}

/// What the container runtime of a node supports with one of its handlers, which RuntimeClasses name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RuntimeHandler {
    /// Empty for the default handler.
    pub name: String,
    pub recursive_read_only_mounts: bool,
    pub user_namespaces: bool,
}

/// An image that a node has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeImage {
    pub names: Vec<String>,
    pub size_bytes: u64,
}

/// A resource that a node is short of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum Pressure {
    Memory,
    Disk,
    Pid,
}

/// The network settings with which an agent runs. They replace those of its registration.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NodeNetwork {
    #[schemars(length(min = 1, max = 15))]
    pub bridge_name: String,
    #[schemars(range(min = 1, max = 65_535))]
    pub dns_port: i64,
    /// 0 means no limit.
    #[schemars(range(min = 0, max = u32::MAX))]
    pub egress_limit_mbit: i64,
}

/// A GPU of the node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"id": "gpu-0", "vendor": "nvidia", "model": "L4"}]))]
pub struct GpuReport {
    #[serde(flatten)]
    pub gpu: Gpu,
}

/// What a node and its Pods have used in an interval. Send it every half minute.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NodeUsage {
    /// Length of the interval.
    pub window_ms: u64,
    /// Average use of CPU, in billionths of a CPU.
    pub cpu_nano: u64,
    /// Memory in use at the end of the interval.
    pub memory_kib: u64,
    /// The Pods that have running containers.
    pub pods: Vec<PodUsage>,
}

/// What the containers of a Pod use. An entry for a Pod of another node is ignored.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct PodUsage {
    /// The uid of the Pod.
    pub uid: String,
    /// The running containers.
    pub containers: Vec<ContainerUsage>,
}

/// What a container uses.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ContainerUsage {
    pub name: String,
    /// Average use of CPU, in billionths of a CPU.
    pub cpu_nano: u64,
    /// Memory in use at the end of the interval.
    pub memory_kib: u64,
}

/// A new node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{
    "name": "node-a", "bridge_name": "quilt0", "dns_port": 1053, "egress_limit_mbit": 0, "private_ip": "10.0.0.10",
    "labels": {"zone": "a"}
}]))]
pub struct Registration {
    /// Unique among the nodes of the cluster.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
    #[schemars(length(min = 1, max = 15))]
    pub bridge_name: String,
    #[schemars(range(min = 1, max = 65_535))]
    pub dns_port: i64,
    /// 0 means no limit.
    #[schemars(range(min = 0, max = u32::MAX))]
    pub egress_limit_mbit: i64,
    /// Whether the agent reports when a deleted Pod has stopped. If so, the Pod stays in the node's assignments with
    /// `terminating` set. Otherwise it disappears from them at once.
    #[schemars(extend("default" = false))]
    pub pod_agent: Option<bool>,
    #[serde(flatten)]
    pub report: NodeReport,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Registered {
    pub node: Node,
    pub allocation: Allocation,
    /// The token for the other routes of this node. It is shown only here.
    pub node_token: String,
}

/// The state of the node, and what has changed. An absent field keeps its value.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"state": "ready"}]))]
pub struct Heartbeat {
    /// Once a node has reported `draining`, it stays in that state until it is uncordoned.
    #[schemars(with = "NodeState")]
    pub state: String,
    /// Lets the control plane refuse a second host that has a copy of the node's token.
    pub host: Option<HostClaim>,
    /// Why the Pods of the node cannot be reached, and how to fix that. The Node has the condition `NetworkUnavailable`
    /// for as long as its heartbeats have this field.
    #[schemars(length(min = 1, max = 1_024))]
    pub network_problem: Option<String>,
    /// The state of the node's tunnel. Replicas dial a node whose heartbeats lack this field.
    pub tunnel: Option<crate::tunnel::TunnelReport>,
    /// The node's key for WireGuard, and the nodes that it cannot reach. A heartbeat with the state `ready` that lacks
    /// this field removes both.
    pub peering: Option<Peering>,
    #[serde(flatten)]
    pub report: NodeReport,
}

/// Identifies the host that sends a heartbeat, so that the control plane can refuse a copy of that host, such as a
/// cloned virtual machine.
///
/// A new `id` may come from a reboot or from a copy, so it is accepted, and its host takes over the node. A heartbeat
/// with an earlier `id` then gets 409 `CONFLICT`. If the earlier host still runs, it repeats that heartbeat with
/// `is_alive`, and gets the node back. The hosts that were accepted after it count as copies, and get 409 `NAME_TAKEN`
/// from then on.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct HostClaim {
    /// Random letters and digits, which the agent chooses again when its host has rebooted, has another IP address, or
    /// has another data directory.
    #[schemars(length(min = 1, max = 32))]
    pub id: String,
    /// Set this when repeating a heartbeat that got 409 `CONFLICT`. It proves that this host still runs, and takes the
    /// node back.
    pub is_alive: Option<bool>,
    /// Set by an agent that suspects its host of being a copy. Before it runs any Pod, the agent sends such heartbeats
    /// for a while, so that an original host has time to take the node back. If one of them gets 409, this host is the
    /// copy. Of such a heartbeat, only `host` is stored.
    pub is_waiting: Option<bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Peers {
    pub peers: Vec<Peer>,
}

/// Another node of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Peer {
    pub node_id: String,
    /// The private address if it is IPv4, else the public one.
    pub reachable_ip: String,
    /// The subnet of the node. Null only if the node is run by a kubelet and has no subnet.
    pub allocation: Option<Allocation>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Assignments {
    pub assignments: Vec<Assignment>,
}

/// A placement (a Pod that is assigned to this node), with everything that is needed to run it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Assignment {
    pub placement: Placement,
    /// The workload that the placement belongs to. Null if the Kubernetes object behind that workload was just deleted.
    pub workload: Option<Workload>,
    /// A Kubernetes Pod, for agents that can run one.
    #[schemars(with = "Object")]
    pub pod: Value,
    pub materials: Materials,
    /// Whether the placement has to stop.
    pub terminating: bool,
}

/// What the Pod takes from ConfigMaps, Secrets and PersistentVolumeClaims.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("examples" = [{"env": {"main": {"MODE": "live"}}, "files": {}}]))]
pub struct Materials {
    /// Environment variables, by container.
    pub env: BTreeMap<String, Strings>,
    /// Files in base64, by volume.
    pub files: BTreeMap<String, Strings>,
    /// Where the data of bound claims is, by volume.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub claims: BTreeMap<String, ClaimLocation>,
    /// The id of the key that signs service-account tokens, if the Pod needs such tokens. When the id changes, replace
    /// the Pod's tokens at once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_key: Option<String>,
    /// The logins of the Pod's image pull secrets.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub registry_logins: Vec<RegistryLogin>,
    /// The image pull secrets that do not exist, or have no valid login.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing_pull_secrets: Vec<String>,
    /// The ConfigMaps and Secrets that the Pod refers to and that do not exist, as `configmap/NAME` and `secret/NAME`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing_sources: Vec<String>,
    /// The handler of the Pod's RuntimeClass. If this field is absent, the name of the class is the handler.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runtime_handler: Option<String>,
    /// Why the Pod gets none of its variables and files, and must not be started. `missing_sources` then lists all
    /// objects that the Pod refers to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The Pods of a node and the objects that they refer to, or what has changed among them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ObjectRevisions {
    /// Whether this response is a delta: it has only the changes since the earlier response whose `ETag` the agent has
    /// sent in the header `If-None-Match`.
    pub is_delta: bool,
    /// The objects, keyed by `RESOURCE/NAMESPACE/NAME`. An object that does not exist is not listed.
    pub objects: BTreeMap<String, ObjectRevision>,
    /// In a delta: the objects that are no longer listed.
    pub removed: Vec<String>,
    /// The id of the key that signs service-account tokens. When the id changes, replace the tokens of all Pods at
    /// once.
    pub token_key: String,
}

/// The current version of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ObjectRevision {
    /// The revision at which the object was last written.
    pub revision: u64,
    /// Set only if the object is a Pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<PlacedPod>,
}

/// A Pod that a node has to run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PlacedPod {
    /// The uid of the Pod. Another Pod may have the same name by the time the object is read.
    pub uid: String,
    /// The id of the Pod's placement, with which the agent reports the Pod's state and asks for its tokens.
    pub placement: String,
    /// Whether the Pod has to stop.
    pub terminating: bool,
}

/// The requested objects, in the order of the request. The first one is always included, and the rest are left out once
/// the response has reached 4 MiB.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeObjects {
    pub objects: Vec<NodeObject>,
}

/// An object that a node needs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeObject {
    /// `RESOURCE/NAMESPACE/NAME`.
    pub id: String,
    /// The revision at which the object was last written.
    pub revision: u64,
    /// The Kubernetes object; a Secret has only `data`. Null if the object is no longer listed for this node.
    #[schemars(with = "Option<Object>")]
    pub object: Value,
}

/// Asks the control plane to record that the directory of a PersistentVolume exists on the node. An agent sends this
/// before it creates the directory.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"mark": "5f0c2a", "is_found": false}]))]
pub struct VolumeCreation {
    /// Letters and digits that the agent chooses. If the request is granted, they are stored in an annotation of the
    /// PersistentVolume, so that the agent can recognise its own request later.
    #[schemars(length(min = 1, max = 64))]
    pub mark: String,
    /// Whether the directory exists already.
    pub is_found: bool,
}

/// What is recorded about the directory of a PersistentVolume.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct VolumeDirectory {
    /// The name of the directory.
    pub handle: String,
    /// The `mark` of the first request that was granted. Only the sender of that request may create the directory. Null
    /// if no request was granted: the directory must not be created then.
    pub mark: Option<String>,
    /// The backup or volume from which the agent has to fill the directory first. Afterwards the agent asks again, with
    /// a `mark` that begins with `filled`.
    pub source: Option<crate::volume_backups::VolumeSource>,
}

/// A login for pulling images.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RegistryLogin {
    /// The registry as the Secret names it: a host or a URL, optionally with a port, a path and `*`.
    pub registry: String,
    pub username: String,
    pub password: String,
}

impl std::fmt::Debug for RegistryLogin {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} at {}", self.username, self.registry)
    }
}

/// Where the data of a PersistentVolumeClaim is. All fields are absent if the data is not in a directory of a host, as
/// with NFS and CSI volumes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClaimLocation {
    /// A path of the host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The name of a PersistentVolume, instead of `path`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// The node whose agent keeps a directory for `volume`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// The state of a placement. An absent field keeps its value.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"state": "running", "container_id": "web-1"}]))]
pub struct PlacementReport {
    #[schemars(with = "PlacementState")]
    pub state: String,
    pub container_id: Option<String>,
    /// An empty message removes the previous one.
    pub message: Option<String>,
    /// The status of a Kubernetes Pod, which must not contradict `state`. A terminating Pod may stay `running`.
    pub pod_status: Option<Object>,
    /// Accepted, but not stored.
    pub usage: Option<Strings>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PodTokens {
    pub tokens: Vec<PodToken>,
    /// What the Pod has to wait for, if its service account does not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing: Option<String>,
}

/// A service-account token for one file of a Pod. It is revoked by the deletion of the Pod.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PodToken {
    /// The name of the volume in the Pod.
    pub volume: String,
    /// The file in the volume.
    pub path: String,
    pub token: String,
    /// Replace the token when four fifths of this time have passed.
    pub ttl_secs: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Events {
    #[schemars(length(min = 0, max = EVENTS_MAX))]
    pub events: Vec<Event>,
}

/// A Kubernetes Event about a Pod. Events about Pods of other nodes are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{
    "namespace": "default", "name": "web-0", "uid": "c0a8...", "type": "Normal", "reason": "Started",
    "message": "Started container main"
}]))]
pub struct Event {
    pub namespace: String,
    /// The name of the Pod.
    pub name: String,
    /// The uid of the Pod.
    pub uid: String,
    /// `Normal` or `Warning`.
    pub r#type: String,
    pub reason: String,
    pub message: String,
    /// The container that the Event is about, such as `spec.containers{main}`.
    #[schemars(length(min = 1, max = 128))]
    pub field_path: Option<String>,
}
