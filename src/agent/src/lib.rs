//! The node agent: it makes a host a node of a Quilt cluster, and runs the pods that are placed on it.
//!
//! It uses only the public HTTP API, without Raft or storage, and does not know which replica leads. Its client fails
//! over between the [`replicas`] of the control plane. It is configured with some of their addresses, and learns the
//! others from those replicas.
//!
//! # How to read this crate
//!
//! The modules are layers: each imports only those below it. Start with [`run`], and follow a pod downwards through
//! `placements`, `supervisor` and `runtime`.
//!
//! | module | job |
//! | --- | --- |
//! | `node` | joins the cluster, sends heartbeats, evicts pods, resets the host |
//! | `placements` | learns which Pods are bound to the node, and reports their status |
//! | `endpoint` | serves logs, `exec`, port forwarding and metrics |
//! | `supervisor` | runs each pod: its volumes, containers, probes and restarts; backs up volumes |
//! | `runtime` | starts and stops single containers: with containerd, as processes, or simulated |
//! | `plugins` | CSI drivers, device plugins and GPUs |
//! | `control_plane` | requests to the replicas, with failover |
//! | `logs` | writes and reads the log files of containers |
//! | `pod` | the parts of a Pod that the agent uses, as types |
//! | `host` | the data directory, the mounts, the clock and the properties of the machine |
//! | `options`, `error` | the configuration of an agent, and the errors that stop it |
//!
//! # The tasks of a running agent
//!
//! ```text
//! join ──► session ───┬─► heartbeat   every 10 s
//!  (identity on disk) ├─► sync        long poll of the Pods ──► supervisor (a task for each pod) ──► runtime, report
//!                     ├─► tokens      of service accounts, for the volumes of pods
//!                     ├─► network     with real containers (runtime `cri`): routes, Services, policies and DNS
//!                     ├─► devices     with real containers: the device plugins
//!                     ├─► csi         with real containers: the CSI drivers
//!                     ├─► eviction    with real containers: evicts pods when the node is short of a resource
//!                     ├─► gateway     a TCP proxy through which containers reach the API
//!                     ├─► tunnel      the connection through which replicas reach the HTTPS endpoint
//!                     └─► kubelet     HTTPS endpoint
//!                          ├─► metrics     of the agent, the host and containers
//!                          ├─► logs        of containers
//!                          └─► streaming   connections of clients to containers
//! ```
//!
//! # Failures
//!
//! - *The agent restarts*: it resumes as the same node. Containers keep running, and the agent finds them, also while
//!   the control plane is down. A parent process of each container, its [`keeper`], stores the exit code meanwhile.
//! - *The control plane says that the node is removed*: the agent removes its pods and their network, and exits with
//!   [`AgentError::NodeRemoved`]. If it is started again with a valid join token, it joins as a new node.
//! - *The host is a copy of another*, such as a cloned virtual machine: the control plane refuses the agent, which
//!   stops its pods and does not start again until the host is reset.
//! - *The control plane is unavailable*, or another server answers in its place: pods keep running, and reports are
//!   sent later.
//! - *The control plane is restored from a backup*: the agent repeats the reports that were lost, and starts no pod
//!   that has finished.
//!
//! The `process` runtime runs containers as processes of the host: without images, namespaces or cgroups.
//! `runtime/process/mod.rs` describes what a container sees. The `cri` runtime runs them from images, with containerd.
#![forbid(unsafe_code)]

mod control_plane;
mod endpoint;
mod error;
mod host;
mod logs;
mod node;
mod options;
mod placements;
mod plugins;
mod pod;
mod runtime;
mod supervisor;

pub use control_plane::{gateway, replicas, roots};
pub use endpoint::metrics;
pub use error::AgentError;
pub use host::replica_disk::ReplicaDisk;
pub use node::requirements::{check_host, list_missing};
pub use node::reset::{Reset, remove_containers};
pub use node::stored_node::StoredNode;
pub use options::{AgentOptions, ContainerOptions, OnShutdown, RestartBackoff, RuntimeKind, Taint};
pub use quilt_network::dns::ResolvConf;
pub use quilt_network::{check_firewall, find_program, list_routes_into};
pub use runtime::cri::containerd::check_registries_file;
pub use runtime::cri::images;
pub use runtime::keeper;

use std::future::Future;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use futures::future::OptionFuture;
use quilt_tls::crypto_provider;
use tokio::net::TcpListener;
use tokio::sync::{RwLock, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::control_plane::client::{ControlPlane, parse_server};
use crate::control_plane::events;
use crate::control_plane::events::EventReporter;
use crate::control_plane::gateway::Gateway;
use crate::control_plane::replicas::{Refresh, Replicas, append_proxy};
use crate::control_plane::session::Session;
use crate::control_plane::tunnel::TunnelKeeper;
use crate::endpoint::kubelet::KubeletServer;
use crate::endpoint::metrics::NodeMetrics;
use crate::host::identity::DataDirectory;
use crate::host::{certificate, facts, storage_path};
use crate::node::heartbeat::host::Host;
use crate::node::join::NodeInfo;
use crate::node::trust::{Authority, Trust};
use crate::node::{eviction, heartbeat, join, requirements, reset, shutdown};
use crate::placements::finished::Finished;
use crate::placements::sync::{LastReports, Sync};
use crate::plugins::csi::Csi;
use crate::plugins::devices::DevicePlugins;
use crate::plugins::{csi, devices};
use crate::runtime::cri::CriRuntime;
use crate::runtime::network::Network;
use crate::runtime::{ProcessRuntime, Runtime, SimulatedRuntime};
use crate::supervisor::Pods;
use crate::supervisor::volumes::usage::{Sizes, watch_sizes};
use crate::supervisor::volumes::{Directories, remote};

/// Runs an agent until `shutdown` completes or the node is removed from its cluster.
///
/// [`AgentOptions::on_shutdown`] decides what happens to the pods at shutdown.
///
/// # Errors
/// The node was removed, or an operator has to correct something: see [`AgentError::hint`].
pub async fn run(options: AgentOptions, shutdown: impl Future<Output = ()> + Send) -> Result<(), AgentError> {
    // This fails if the program has installed the same provider already.
    let _already_installed = crypto_provider().install_default();

    options.check()?;
    let monitor = eviction::Monitor::new(&options)?;
    let data = Arc::new(DataDirectory::open(&options.data_dir)?);
    requirements::prepare(&options, &data).await?;

    let mut tasks = JoinSet::new();
    let result = Box::pin(serve(&options, &data, monitor, &mut tasks, shutdown)).await;
    tasks.shutdown().await;

    if matches!(result, Err(AgentError::NodeRemoved { .. }))
        && let Err(error) = remove_former_node(&options, &data).await
    {
        warn!(%error, "cannot remove the containers and the network of the node: run quiltd agent reset");
    }

    result
}

/// Removes the containers and the pod network (links, routes and firewall rules) of a node that is no longer in its
/// cluster. Images and the data of PersistentVolumeClaims stay.
async fn remove_former_node(options: &AgentOptions, data: &DataDirectory) -> Result<(), AgentError> {
    if options.runtime != RuntimeKind::Cri {
        return Ok(());
    }

    let path = data.join("");
    let pods = data.join("pods");
    reset::remove_pods(&path, options.containers.socket.as_deref()).await?;
    runtime::volumes::delete(&pods).map_err(AgentError::file(pods))?;
    runtime::cri::containerd::stop(&path).await?;
    let removed = quilt_network::remove_all(&data.join("network")).await;
    removed.map_err(|missing| AgentError::Host { problem: missing.what, cure: missing.cure })
}

/// Opens the runtime that the options name. `kubelet` is the address of the kubelet endpoint.
async fn open_runtime(
    options: &AgentOptions,
    data: &DataDirectory,
    kubelet: SocketAddr,
    session: Session,
    replicas: Replicas,
    events: EventReporter,
    tasks: &mut JoinSet<()>,
) -> Result<Arc<dyn Runtime>, AgentError> {
    if options.runtime == RuntimeKind::Cri {
        let network = Network::open(options, data, kubelet, session, replicas).await?;
        return Ok(Arc::new(CriRuntime::open(options, network, data.join("pods"), events).await?));
    }

    let (gateway, api) = Gateway::open(data, replicas).await?;
    tasks.spawn(gateway.serve());
    if options.runtime == RuntimeKind::Simulated {
        return Ok(Arc::new(SimulatedRuntime));
    }
    Ok(Arc::new(ProcessRuntime::new(options, api, data.join("pods"), events)))
}

/// The inputs for supervising pods that stay the same when this host joins again as a new node.
struct NodeSetup<'a> {
    options: &'a AgentOptions,
    data: &'a DataDirectory,
    node: &'a NodeInfo,
    replicas: &'a Replicas,
    /// The directory that holds the data of PersistentVolumeClaims.
    volumes: PathBuf,
}

impl NodeSetup<'_> {
    async fn open_pods(&self, session: &Session, tasks: &mut JoinSet<()>) -> Result<Arc<Pods>, AgentError> {
        let Self { options, data, node, replicas, .. } = *self;
        let (events, queued_events) = EventReporter::new();
        tasks.spawn(events::run(session.clone(), queued_events));

        let kubelet = SocketAddr::new(node.address, node.kubelet_port);
        let runtime = open_runtime(options, data, kubelet, session.clone(), replicas.clone(), events, tasks).await?;

        let csi_records = data.join(csi::RECORDS);
        let csi = Csi::open(csi_records.clone(), session.clone()).map_err(AgentError::file(csi_records))?;
        let device_resources = data.read::<Vec<_>>("devices.json")?.unwrap_or_default();

        Ok(Arc::new(Pods {
            runtime,
            directory: data.join("pods"),
            volumes: Directories::new(self.volumes.clone(), session.clone()),
            sizes: Sizes::default(),
            csi: Arc::new(csi),
            address: node.address,
            allocatable: serde_json::json!(node.allocatable.as_ref().unwrap_or(&node.capacity)),
            plugins: Arc::new(DevicePlugins::new(data.join("devices.json"), &device_resources)),
            allocating: tokio::sync::Mutex::new(()),
            backoff: options.restart_backoff,
            by_name: Mutex::default(),
            started: Instant::now(),
            cleaning: RwLock::new(()),
        }))
    }

    /// Stops the pods of a node that was removed while its agent did not run. Succeeds if the host may join again.
    async fn retire_node(&self, session: &Session) -> Result<(), AgentError> {
        let name = session.node_name().to_owned();
        warn!(node = %name, "the node was removed from its cluster: stopping its pods");

        let mut tasks = JoinSet::new();
        if let Err(error) = self.stop_pods(session, &mut tasks).await {
            warn!(%error, "cannot stop the pods gracefully: killing them");
            let directory = self.data.join("pods");
            let _killed = tokio::task::spawn_blocking(move || supervisor::kill_processes(&directory)).await;
        }
        tasks.shutdown().await;

        if self.options.join_token_file.is_none() {
            return Err(AgentError::NodeRemoved { name });
        }

        warn!(node = %name, "the node was removed from its cluster: joining as a new node");
        remove_former_node(self.options, self.data).await?;
        self.data.retire_identity()
    }

    async fn stop_pods(&self, session: &Session, tasks: &mut JoinSet<()>) -> Result<(), AgentError> {
        // Return early if no pod is left to stop. A service manager restarts the agent of a removed node again and
        // again, and `open_pods` must not set up the pod network each time.
        if !self.data.join("pods").exists() {
            return Ok(());
        }

        let pods = self.open_pods(session, tasks).await?;
        let mut sync = Sync::new(session.clone(), pods, Finished(self.data.join("finished")));
        sync.restore()?;
        sync.stop_all(LastReports::Skip).await;
        Ok(())
    }
}

/// Serves device plugins and CSI drivers until the future is dropped, unless a kubelet or another agent of this host
/// already serves them.
async fn serve_plugins(pods: Arc<Pods>) {
    match devices::listen().await {
        Ok((_lock, listener)) => {
            tokio::join!(devices::serve(Arc::clone(&pods.plugins), listener), csi::serve(Arc::clone(&pods.csi)));
        }
        Err(error) => warn!(%error, directory = devices::DIRECTORY, "this node takes no device plugins or CSI drivers"),
    }
}

async fn bind(address: SocketAddr) -> Result<TcpListener, AgentError> {
    TcpListener::bind(address).await.map_err(|source| AgentError::Listen { address, source })
}

/// Joins the cluster, and runs pods until the agent has to stop. The caller has to end the tasks that are left in
/// `tasks`.
async fn serve(
    options: &AgentOptions,
    data: &Arc<DataDirectory>,
    monitor: eviction::Monitor,
    tasks: &mut JoinSet<()>,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), AgentError> {
    let volumes = storage_path::choose_root(data, options.storage_path.as_deref())?;
    let authority = Authority::read(options.ca_file.as_deref(), data)?;
    let servers = options.servers.iter().map(|server| parse_server(server)).collect::<Result<Vec<_>, _>>()?;
    let control = ControlPlane::new(&servers, &authority.certificates, data)?;

    let name = options.name.clone().map_or_else(facts::name, Ok)?;
    let address = match options.address {
        Some(address) => address,
        None => facts::detect_address(&append_proxy(&servers)).await,
    };

    let certificate = certificate::KubeletCertificate::load_or_create(data, &name, address)?;
    let listen = SocketAddr::new(address, options.kubelet_port);
    let listener = bind(listen).await?;
    let metrics_listener = OptionFuture::from(options.metrics_listen.map(bind)).await.transpose()?;
    let kubelet_port = listener.local_addr().map_err(|source| AgentError::Listen { address: listen, source })?.port();

    let mut node = NodeInfo::new(options, name, address, kubelet_port, certificate.sha256());
    let has_containers = options.runtime == RuntimeKind::Cri;
    if has_containers {
        node.allocatable = Some(monitor.compute_allocatable(&node.capacity, &options.containers.reserved));
    }

    tokio::pin!(shutdown);
    let setup = NodeSetup { options, data, node: &node, replicas: &control.replicas, volumes };
    let (former, session) = loop {
        let former = data.identity()?;
        let session = tokio::select! {
            session = join::join(options, data, &control, &node) => session?,
            () = &mut shutdown => return Ok(()),
        };
        if !session.is_removed() {
            break (former, session);
        }
        tokio::select! {
            retired = Box::pin(setup.retire_node(&session)) => retired?,
            () = &mut shutdown => return Ok(()),
        }
    };

    info!(node = %session.node_name(), id = %session.node_id(), cluster = %options.cluster, "joined the cluster");
    if former.is_some_and(|former| former.node_id != session.node_id()) {
        // The host has joined as a new node, which has another subnet. So the former node's containers and network are
        // removed.
        remove_former_node(options, data).await?;
    }

    let mut host = Host::identify(data, &session, address)?;
    let ca_sha256 = authority.sha256();
    tokio::select! {
        waited = host.wait_for_original(data, &session, options.heartbeat, &ca_sha256) => waited?,
        () = &mut shutdown => return Ok(()),
    }

    let replicas = control.replicas.clone();
    tasks.spawn(async move { replicas.refresh(Refresh::InUse).await });
    let pods = tokio::select! {
        pods = setup.open_pods(&session, tasks) => pods?,
        () = &mut shutdown => return Ok(()),
    };

    let metrics = NodeMetrics::new(options, session.clone(), pods.clone());
    let server = KubeletServer::new(
        &certificate,
        &authority.list_client_cas(&certificate),
        pods.clone(),
        metrics.clone(),
        &options.cluster,
        control.replicas.clone(),
    )?;
    if let Some(listener) = metrics_listener {
        tasks.spawn(metrics::serve_plain(listener, move || metrics.collect()));
    }
    tasks.spawn(server.clone().serve(listener));

    let (problem, tunnel_problem) = watch::channel(None);
    let keeper = TunnelKeeper { control: control.clone(), session: session.clone(), problem };
    let in_tunnel = server.clone();
    tasks.spawn(keeper.run(move |stream| in_tunnel.serve_stream(stream)));

    let mut trust = Trust::new(Arc::clone(data), control, server, certificate, authority);
    let mut sync = Sync::new(session.clone(), pods.clone(), Finished(data.join("finished")));

    if options.containers.shutdown_grace.is_some()
        && let Err(error) = shutdown::order_containers()
    {
        warn!(%error, "at a shutdown of the host, containers may be killed before --shutdown-grace-period is over");
    }

    sync.restore()?;
    if has_containers {
        // The plugins are served only now that all pods are restored from disk, because their stored state says which
        // devices are taken.
        tasks.spawn(serve_plugins(Arc::clone(&pods)));
        tasks.spawn(remote::unmount_orphans(Arc::clone(&pods)));
    }

    if pods.runtime.pod_host().is_some() {
        tasks.spawn(watch_sizes(Arc::clone(&pods), session.clone()));
    }
    tasks.spawn(supervisor::volumes::serve_backups(pods.clone(), session.clone()));
    tasks.spawn(pods.clone().clean_up());
    tasks.spawn(pods.volumes.clone().catch_up_directories());
    let conditions = heartbeat::Conditions { health: monitor.start(pods.clone()), tunnel_problem };

    let mut on_shutdown = options.on_shutdown;
    let mut grace = None;
    let result = tokio::select! {
        () = heartbeat::run(session.clone(), &node, &host, &pods, conditions, &mut trust, options) => {
            // The task of the heartbeats has ended because the agent has to restart. It also ends if the node was
            // removed or this host is a copy of another; those cases are handled below.
            on_shutdown = OnShutdown::LeavePods;
            Ok(())
        }
        result = sync.run() => result,
        () = &mut shutdown => {
            grace = options.containers.shutdown_grace;
            Ok(())
        }
    };

    if grace.is_some() && shutdown::is_host_stopping().await {
        on_shutdown = OnShutdown::StopPods;
    }

    let result = match result {
        // The removal of the node also ends the task of the heartbeats, which may be the first task to end.
        Ok(()) if session.is_removed() => Err(AgentError::NodeRemoved { name: session.node_name().to_owned() }),
        Ok(()) if session.is_copy() => Err(heartbeat::host::record_refusal(data, &session)),
        other => other,
    };

    match (&result, on_shutdown) {
        (Err(AgentError::NodeRemoved { .. }), _) => {
            warn!(node = %session.node_name(), "the node was removed from its cluster: stopping its pods");
            sync.stop_all(LastReports::Skip).await;
            data.retire_identity()?;
        }
        _ if session.is_copy() => {
            warn!(node = %session.node_name(), "another host runs this node: stopping the pods here");
            sync.stop_all(LastReports::Skip).await;
        }
        (_, OnShutdown::StopPods) => {
            heartbeat::report_not_ready(&session, &host, &trust).await;
            if let Some(grace) = grace {
                sync.terminate_all(grace).await;
            }
            sync.stop_all(if has_containers { LastReports::Send } else { LastReports::Skip }).await;
        }
        (_, OnShutdown::LeavePods) => sync.leave_all(),
    }

    result
}
