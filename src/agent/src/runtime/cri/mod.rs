//! Runs containers from images, with a container runtime that speaks version 1 of the Container Runtime Interface
//! (CRI).
//!
//! | module | job |
//! | --- | --- |
//! | `containerd` | runs the agent's own containerd, or checks an external container runtime |
//! | `api`, `client`, `inventory` | make the gRPC calls to the container runtime |
//! | `sandbox`, `cgroups`, `user_namespace` | manage the namespaces, the address and the cgroup of each pod |
//! | `config`, `security`, `resources`, `names`, `links` | translate a Pod into the configurations of CRI |
//! | `images`, `image_volume` | pull and remove images, and mount them as volumes |
//! | `launch`, `run`, `process` | start a container, and watch it until it exits |
//! | `streams`, `logs`, `usage` | serve `exec` and `attach`, rotate logs, and measure containers |
//! | `sweep` | removes sandboxes, containers and addresses that belong to no pod |
//!
//! The agent or the container runtime may be killed at any moment. So each step first lists, by labels, the sandboxes
//! and containers that exist, and continues from there. `docs/reference/containers.md` describes what a container gets.

pub(crate) mod api;
mod cgroups;
pub(crate) mod client;
mod config;
pub(crate) mod containerd;
mod image_volume;
pub mod images;
mod inventory;
mod launch;
mod links;
mod logs;
mod names;
mod process;
mod resources;
mod run;
mod sandbox;
mod security;
mod streams;
mod sweep;
mod usage;
mod user_namespace;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::future::{BoxFuture, FutureExt};
use quilt_api_types::agents::{NodeFeatures, NodeImage, RuntimeHandler};
use quilt_api_types::network::Peering;
use quilt_values::well_known::RESIZE_FEATURE;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::Instant;
use tonic::Status;
use tracing::warn;

use crate::control_plane::events::EventReporter;
use crate::error::AgentError;
use crate::host::facts;
use crate::options::AgentOptions;
use crate::pod::{Pod, Refusal, Sizing};
use crate::runtime::cri::cgroups::Cgroups;
use crate::runtime::cri::client::Client;
use crate::runtime::cri::config::NodeSettings;
use crate::runtime::cri::containerd::Containerd;
use crate::runtime::cri::images::Images;
use crate::runtime::cri::sandbox::CriSandbox;
use crate::runtime::network::Network;
use crate::runtime::profile::{self, Profile};
use crate::runtime::rules::{ContainerRules, KubeletRules};
use crate::runtime::statistics::AllStatistics;
use crate::runtime::volumes::Mounter;
use crate::runtime::{
    ContainerConfig, PodEnd, PodHost, ResourceControl, RunId, Runtime, Sandbox, SandboxStore, StartError, Usage,
};

/// How many sandboxes are created at the same time. More would only make each creation slower.
const SANDBOX_STARTS_MAX: u8 = 4;

#[derive(Debug)]
pub(crate) struct CriRuntime {
    node: Arc<Node>,
    host: PodHost,
    version: String,
    /// Restarts containerd as long as this value exists.
    _containerd: Containerd,
}

/// The clients and settings that all sandboxes of the node share.
#[derive(Debug)]
struct Node {
    client: Client,
    network: Network,
    images: Images,
    events: EventReporter,
    settings: NodeSettings,
    /// The name of the container runtime, such as `containerd`.
    runtime_name: String,
    has_own_containerd: bool,
    has_apparmor: bool,
    unsafe_sysctls: Vec<String>,
    log_bytes_max: u64,
    sandbox_starts: Arc<Semaphore>,
    /// Set once the CPU weight of the cgroup of all pods has been written.
    root_weighed: OnceCell<()>,
    opened: Instant,
}

impl Node {
    fn admit(&self, pod: &Pod) -> Result<(), StartError> {
        security::admit(pod, &self.unsafe_sysctls, self.has_apparmor, self.settings.features.supplemental_groups_policy)
    }
}

fn describe_features(status: api::StatusResponse) -> NodeFeatures {
    let mut runtime_handlers = Vec::new();
    for api::RuntimeHandler { name, features } in status.runtime_handlers {
        let api::RuntimeHandlerFeatures { recursive_read_only_mounts, user_namespaces } = features.unwrap_or_default();
        runtime_handlers.push(RuntimeHandler { name, recursive_read_only_mounts, user_namespaces });
    }
    runtime_handlers.sort_by(|one, other| one.name.cmp(&other.name));

    NodeFeatures {
        declared: ["InPlacePodLevelResourcesVerticalScaling", RESIZE_FEATURE, "RestartAllContainersOnContainerExits"]
            .map(str::to_owned)
            .into(),
        supplemental_groups_policy: status.features.unwrap_or_default().supplemental_groups_policy,
        runtime_handlers,
    }
}

impl CriRuntime {
    /// Starts containerd, or connects to it. `directory` holds the directories of the pods.
    pub(crate) async fn open(
        options: &AgentOptions,
        network: Network,
        directory: PathBuf,
        events: EventReporter,
    ) -> Result<Self, AgentError> {
        let data_dir = options.data_dir.canonicalize().map_err(AgentError::file(&options.data_dir))?;
        let containerd = Containerd::start(options, network.subnet(), network.mtu()).await?;
        let client = Client::new(containerd.socket());

        let version = client::repeated(|| async { client.runtime().version(api::VersionRequest::default()).await });
        let version = version.await.map_err(|status| runtime_error(containerd.socket(), &status))?;
        let status = client::repeated(|| async { client.runtime().status(api::RuntimeStatusRequest::default()).await });
        let features = describe_features(status.await.map_err(|status| runtime_error(containerd.socket(), &status))?);

        let memory_kib = facts::memory_kib().unwrap_or(0);
        let apparmor = std::fs::read_to_string("/sys/module/apparmor/parameters/enabled").unwrap_or_default();
        let host = PodHost { directory, layout: &Mounter, events: events.clone() };
        let node = Arc::new(Node {
            images: Images::new(client.clone(), options, events.clone()),
            client,
            network,
            events,
            settings: NodeSettings {
                cgroups: Cgroups::new(&data_dir, containerd.uses_systemd()),
                memory_bytes: i64::try_from(memory_kib * 1024).unwrap_or(i64::MAX),
                data_dir,
                features,
                has_default_seccomp: options.containers.has_default_seccomp,
            },
            runtime_name: version.runtime_name,
            has_own_containerd: options.containers.socket.is_none(),
            has_apparmor: apparmor.starts_with('Y'),
            unsafe_sysctls: options.containers.unsafe_sysctls.clone(),
            log_bytes_max: options.log_bytes_max,
            sandbox_starts: Arc::new(Semaphore::new(SANDBOX_STARTS_MAX.into())),
            root_weighed: OnceCell::new(),
            opened: Instant::now(),
        });

        Ok(Self {
            version: format!("{}://{}", node.runtime_name, version.runtime_version.trim_start_matches('v')),
            node,
            host,
            _containerd: containerd,
        })
    }
}

impl Runtime for CriRuntime {
    fn profile(&self) -> &'static Profile {
        &profile::CONTAINERS
    }

    fn rules(&self) -> &'static dyn ContainerRules {
        &KubeletRules
    }

    fn pod_host(&self) -> Option<&PodHost> {
        Some(&self.host)
    }

    fn sandbox_store(&self) -> Option<&dyn SandboxStore> {
        Some(self)
    }

    fn resource_control(&self) -> Option<&dyn ResourceControl> {
        Some(self)
    }

    fn seccomp_default(&self) -> bool {
        self.node.settings.has_default_seccomp
    }

    fn version(&self) -> String {
        self.version.clone()
    }

    fn is_up(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { self.node.client.runtime().version(api::VersionRequest::default()).await.is_ok() })
    }

    fn features(&self) -> Option<&NodeFeatures> {
        Some(&self.node.settings.features)
    }

    fn admit(&self, pod: &Pod) -> Result<(), Refusal> {
        self.node.admit(pod).map_err(|StartError { reason, message }| Refusal::new(reason.as_str(), &message))
    }

    fn list_images(&self) -> BoxFuture<'_, Option<Vec<NodeImage>>> {
        self.node.images.list().boxed()
    }

    fn sandbox(&self, pod: &Pod, directory: &Path) -> Box<dyn Sandbox> {
        Box::new(CriSandbox::new(&self.node, pod, directory))
    }

    fn network_problem(&self) -> Option<String> {
        self.node.network.problem()
    }

    fn peering(&self) -> Option<Peering> {
        Some(self.node.network.peering())
    }

    fn usage(&self, running: Vec<RunId>) -> BoxFuture<'_, Option<BTreeMap<String, Usage>>> {
        usage::measure(&self.node, running).map(Some).boxed()
    }

    fn measure_layers(&self, running: Vec<RunId>) -> BoxFuture<'_, Option<BTreeMap<String, u64>>> {
        usage::measure_layers(&self.node.client, running).boxed()
    }

    fn read_statistics(&self, running: &[RunId]) -> AllStatistics {
        usage::read_statistics(&self.node.settings.cgroups, running)
    }
}

impl SandboxStore for CriRuntime {
    /// A container that still runs from before a restart of the agent needs nothing from the control plane, because the
    /// container runtime knows its environment.
    fn adopted_config(&self) -> ContainerConfig {
        ContainerConfig::default()
    }

    fn release<'a>(&self, sandbox: &'a dyn Sandbox, end: PodEnd) -> BoxFuture<'a, ()> {
        match end {
            PodEnd::Finished => sandbox.stop(),
            // The sandbox is removed and not only stopped, to free the disk space that the evicted pod's containers
            // have written.
            PodEnd::Evicted => sandbox.remove(),
        }
    }

    fn remove_others(&self, known_uids: BTreeSet<String>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.node.network.retain_pods(known_uids.clone()).await;
            if let Err(status) = sweep::remove_others(&self.node, &known_uids).await {
                warn!(error = %status.message(), "cannot remove what is left of pods: retrying");
            }
        })
    }
}

impl ResourceControl for CriRuntime {
    fn compute_sizing(&self, pod: &Pod, container: &str) -> Sizing {
        pod.sizing_of(container)
    }

    fn reclaim_disk(&self) -> BoxFuture<'_, ()> {
        self.node.images.remove_unused().map(drop).boxed()
    }
}

/// Kills and removes the pods of the agent with this data directory, and their cgroups. Returns the number of pods.
/// `socket` is the socket of an external container runtime. Without it, the agent's own containerd is asked.
pub(crate) async fn remove_all(data_dir: &Path, socket: Option<&Path>) -> Result<usize, AgentError> {
    let canonical = data_dir.canonicalize().map_err(AgentError::file(data_dir))?;
    let mut removed = 0;
    let socket = socket.map_or_else(|| containerd::socket(data_dir), Path::to_owned);
    if socket.exists() {
        let client = Client::new(&socket);
        let kept_uids = BTreeSet::new();
        let result = client::settle(|| sweep::remove_sandboxes(&client, &canonical, &kept_uids)).await;
        removed = result.map_err(|status| runtime_error(&socket, &status))?;
    }

    for uses_systemd in [false, true] {
        Cgroups::new(&canonical, uses_systemd).remove_all().await.map_err(|error| AgentError::Host {
            problem: format!("cannot remove the cgroups of pods: {error}"),
            cure: "end the processes in its file cgroup.procs, and try again".to_owned(),
        })?;
    }

    Ok(removed)
}

fn runtime_error(socket: &Path, status: &Status) -> AgentError {
    AgentError::Host {
        problem: format!("the container runtime at {} fails: {}", socket.display(), status.message()),
        cure: "read its log, and check that it runs and serves CRI v1".to_owned(),
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
