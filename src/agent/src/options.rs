//! [`AgentOptions`]: the configuration of an agent. The binary reads it from flags and the environment.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use quilt_values::quantity::Quantity;

/// The default `PATH` of containers.
const SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RuntimeKind {
    /// Each container is a supervised process of the host. Images are not pulled.
    #[default]
    Process,
    /// Nothing runs, and pods are reported as if they did. For scale tests.
    Simulated,
    /// Containers from images, with a network for pods: by containerd, or another runtime that speaks CRI.
    Cri,
}

/// What happens to the pods when the agent stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OnShutdown {
    /// The pods keep running, and the agent finds them when it restarts, for example after an upgrade.
    #[default]
    LeavePods,
    /// The pods are stopped within their grace period. `quiltd dev` uses this.
    StopPods,
}

/// The delays before the restarts of a container that keeps exiting: first none, then `initial`, doubling up to `max`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestartBackoff {
    /// The delay of the second restart. The first one is immediate, as with a kubelet.
    pub initial: Duration,
    pub max: Duration,
    /// A container that has run for this long starts again without a delay.
    pub reset_after: Duration,
}

impl Default for RestartBackoff {
    fn default() -> Self {
        Self { initial: Duration::from_secs(10), max: Duration::from_secs(300), reset_after: Duration::from_secs(600) }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct Taint {
    pub key: String,
    pub value: String,
    pub effect: String,
}

/// Prepares the program to start again after the agent has ended. The error says why it cannot.
pub(crate) type PrepareRestart = fn() -> futures::future::BoxFuture<'static, Result<(), String>>;

#[derive(Debug, Clone)]
pub struct AgentOptions {
    /// URLs of the control plane's replicas (`https://host:6443`), at least one.
    pub servers: Vec<String>,
    /// ID of the cluster to join.
    pub cluster: String,
    /// File with a join token (`qj_…`). Required for the first start, and after the node was removed.
    pub join_token_file: Option<PathBuf>,
    /// CA certificates (PEM) of the control plane, both for requests to it and for its requests to the kubelet
    /// endpoint. Without a file, the CAs of the system verify the servers.
    pub ca_file: Option<PathBuf>,
    /// Name of the node; the hostname by default.
    pub name: Option<String>,
    pub data_dir: PathBuf,
    pub runtime: RuntimeKind,
    /// IP address of the node and its pods; by default the local address of connections to the control plane.
    pub address: Option<IpAddr>,
    /// Port of the kubelet endpoint; 0 picks a free one.
    pub kubelet_port: u16,
    /// Where the metrics are served over plain HTTP, without credentials.
    pub metrics_listen: Option<std::net::SocketAddr>,
    /// Labels of the node.
    pub labels: BTreeMap<String, String>,
    pub taints: Vec<Taint>,
    /// The address at which clients outside of the nodes' network reach this node.
    pub external_address: Option<IpAddr>,
    pub pods_max: u16,
    /// The directory that holds the data of PersistentVolumeClaims. By default that is in the data directory.
    pub storage_path: Option<PathBuf>,
    pub on_shutdown: OnShutdown,
    /// Called when the control plane asks for a restart, or when the host's detected address has changed. If the call
    /// succeeds, the agent ends and leaves its pods running.
    pub prepare_restart: Option<PrepareRestart>,
    /// `PATH` of containers that do not set one.
    pub search_path: String,
    /// Reported as the version of the node.
    pub version: String,
    /// Interval of heartbeats.
    pub heartbeat: Duration,
    pub restart_backoff: RestartBackoff,
    /// The command line, without arguments, of the [`keeper`](crate::runtime::keeper): the parent process that stores
    /// the exit code of a container. Without a keeper, the exit code of a container that exits while no agent runs is
    /// lost.
    pub keeper: Option<Vec<OsString>>,
    /// The log of a container is rotated at this size, and one rotated file is kept.
    pub log_bytes_max: u64,
    /// The options that apply only to [`RuntimeKind::Cri`].
    pub containers: ContainerOptions,
}

/// The options of a node that runs containers from images.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerOptions {
    /// The socket of an external container runtime, which the agent does not configure. Without it, the agent starts a
    /// containerd of its own.
    pub socket: Option<PathBuf>,
    /// File with the mirrors, CAs and logins of registries.
    pub registries_file: Option<PathBuf>,
    /// The name of the bridge for pods, which has the first address of the node's subnet.
    pub bridge_name: String,
    pub dns_port: u16,
    /// The limit for all traffic that pods send off the node; 0 means no limit.
    pub egress_limit_mbit: u32,
    /// Whether nodes on the same link are reached by VXLAN too.
    pub force_vxlan: bool,
    /// The UDP port at which the node receives WireGuard.
    pub wireguard_port: u16,
    /// The MTU of the network interfaces of Pods. By default it is derived from the node's interface.
    pub mtu: Option<u16>,
    /// The sysctls that Pods may set besides the safe ones: names, or prefixes followed by `*`.
    pub unsafe_sysctls: Vec<String>,
    /// Whether a container that names no seccomp profile gets the runtime's default profile.
    pub has_default_seccomp: bool,
    /// The file that replaces the host's `/etc/resolv.conf` for Pods.
    pub resolv_conf: Option<PathBuf>,
    /// When pods are evicted, as a kubelet's `--eviction-hard`: `memory.available<100Mi,nodefs.available<5%`.
    pub eviction_hard: Option<String>,
    /// Unused images are removed when their disk is this full.
    pub image_gc_threshold_percent: u8,
    /// The amounts of the node's capacity that Pods may not request, by resource.
    pub reserved: BTreeMap<String, Quantity>,
    /// How long the pods may take to end when the host shuts down. Without this option, they start again after the host
    /// has booted.
    pub shutdown_grace: Option<Duration>,
}

impl Default for ContainerOptions {
    fn default() -> Self {
        Self {
            socket: None,
            registries_file: None,
            bridge_name: "quilt0".to_owned(),
            dns_port: 1053,
            egress_limit_mbit: 0,
            force_vxlan: false,
            wireguard_port: quilt_api_types::network::WIREGUARD_PORT,
            mtu: None,
            unsafe_sysctls: Vec::new(),
            has_default_seccomp: true,
            resolv_conf: None,
            eviction_hard: None,
            image_gc_threshold_percent: 85,
            reserved: BTreeMap::new(),
            shutdown_grace: None,
        }
    }
}

impl AgentOptions {
    /// The default of a kubelet.
    pub const DEFAULT_PODS_MAX: u16 = 110;

    #[must_use]
    pub fn new(
        servers: Vec<String>,
        cluster: impl Into<String>,
        ca_file: impl Into<PathBuf>,
        data_dir: impl Into<PathBuf>,
    ) -> Self {
        Self {
            servers,
            cluster: cluster.into(),
            join_token_file: None,
            ca_file: Some(ca_file.into()),
            name: None,
            data_dir: data_dir.into(),
            runtime: RuntimeKind::default(),
            address: None,
            kubelet_port: 0,
            metrics_listen: None,
            labels: BTreeMap::new(),
            taints: Vec::new(),
            external_address: None,
            pods_max: Self::DEFAULT_PODS_MAX,
            storage_path: None,
            on_shutdown: OnShutdown::default(),
            prepare_restart: None,
            search_path: SEARCH_PATH.to_owned(),
            version: format!("quilt-agent/{}", env!("CARGO_PKG_VERSION")),
            heartbeat: Duration::from_secs(10),
            restart_backoff: RestartBackoff::default(),
            keeper: None,
            log_bytes_max: 10 * 1024 * 1024,
            containers: ContainerOptions::default(),
        }
    }
}
