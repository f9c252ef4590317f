//! The node agent: it makes a host a node of a Quilt cluster, and runs the pods that are placed on it.
//!
//! It uses only the public HTTP API, without Raft or storage, and does not know which replica leads. [`client`] fails
//! over between the [`replicas`], which it learns from those that it is given.
//!
//! ```text
//! join ──► session ───┬─► heartbeat   every 10 s
//!  (identity on disk) ├─► sync        long poll of the placements ──► pods (a task for each) ──► runtime, reports
//!                     ├─► tokens      of service accounts, for the volumes of pods
//!                     ├─► gateway     the API, as containers reach it
//!                     └─► kubelet     HTTPS endpoint, only for the control plane
//!                          ├─► logs        of containers
//!                          └─► streaming   connections of clients to containers
//! ```
//!
//! Failures:
//! - *The agent restarts*: it resumes as the same node. Containers keep running, and the agent finds them by pid and
//!   start time. The exit codes of those that have exited since are in files of their [`keeper`].
//! - *The node is removed*, and its token refused: the agent stops its pods and exits with [`AgentError::NodeRemoved`].
//!   If it is started again with a valid join token, it joins as a new node, like a kubelet.
//! - *The control plane is unavailable*: pods keep running, and reports are sent later.
//! - *It is restored from a backup*: the agent reports again what it has forgotten, and starts no pod that has finished.
//!
//! The `process` runtime runs containers as processes of the host: without images, namespaces or cgroups.
//! `runtime/process/mod.rs` describes what a container sees.
#![forbid(unsafe_code)]

mod assignment;
mod certificate;
mod client;
mod clock;
mod error;
mod events;
mod finished;
pub mod gateway;
mod heartbeat;
mod host;
mod identity;
mod join;
mod kubelet;
mod logs;
mod options;
mod pod;
mod pods;
pub mod replicas;
mod report;
mod runtime;
mod session;
mod streaming;
mod sync;
mod tokens;
mod trust;
mod usage;

pub use error::AgentError;
pub use options::{AgentOptions, ContainerOptions, OnShutdown, RestartBackoff, RuntimeKind};
pub use runtime::keeper;

use std::future::Future;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use quilt_durable as durable;
use tokio::net::TcpListener;
use tracing::{info, warn};

use crate::client::{ControlPlane, parse_server};
use crate::finished::Finished;
use crate::gateway::Gateway;
use crate::identity::DataDirectory;
use crate::join::NodeInfo;
use crate::kubelet::KubeletServer;
use crate::pods::Pods;
use crate::replicas::Refresh;
use crate::sync::Sync;
use crate::trust::{Authority, Trust};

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
    let data = Arc::new(DataDirectory::open(&options.data_dir)?);
    let authority = Authority::read(&options.ca_file, &data)?;
    let servers = options.servers.iter().map(|server| parse_server(server)).collect::<Result<Vec<_>, _>>()?;
    let control = ControlPlane::new(&servers, &authority.certificates, data.join("replicas.json"))?;
    let name = options.name.clone().map_or_else(host::name, Ok)?;
    let address = match options.address {
        Some(address) => address,
        None => host::detect_address(&servers).await,
    };
    let certificate = certificate::KubeletCertificate::load_or_create(&data, &name, address)?;
    let listen = SocketAddr::new(address, options.kubelet_port);
    let listener = TcpListener::bind(listen).await.map_err(|source| AgentError::Listen { address: listen, source })?;
    let kubelet_port = listener.local_addr().map_err(|source| AgentError::Listen { address: listen, source })?.port();
    let node = NodeInfo {
        name,
        address,
        kubelet_port,
        kubelet_cert_sha256: certificate.sha256(),
        version: options.version.clone(),
        labels: options.labels.clone(),
        capacity: host::capacity(&options.data_dir),
    };

    tokio::pin!(shutdown);
    let session = tokio::select! {
        session = join::join(&options, &data, &control, &node) => session?,
        () = &mut shutdown => return Ok(()),
    };
    info!(node = %session.node_name(), id = %session.node_id(), cluster = %options.cluster, "joined the cluster");

    let (events, queued_events) = events::EventReporter::new();
    let events_task = tokio::spawn(events::run(session.clone(), queued_events));
    let replicas = control.replicas.clone();
    let (gateway, api) = Gateway::open(&data, replicas.clone()).await?;
    let pods = Arc::new(Pods {
        runtime: runtime::open(&options, api),
        directory: data.join("pods"),
        volumes: data.join("volumes"),
        address,
        capacity: serde_json::json!(node.capacity),
        backoff: options.restart_backoff,
        events,
        by_name: Mutex::default(),
    });
    let gateway_task = tokio::spawn(gateway.serve());
    let refresh_task = tokio::spawn(async move { replicas.refresh(Refresh::InUse).await });
    let server = KubeletServer::new(&certificate, &authority.certificates, pods.clone())?;
    let server_task = tokio::spawn(server.clone().serve(listener));
    let mut trust = Trust::new(Arc::clone(&data), control, server, certificate, authority);
    let mut sync = Sync::new(session.clone(), pods.clone(), Finished(data.join("finished")));
    sync.restore();

    let result = tokio::select! {
        () = heartbeat::run(session.clone(), &node, &pods, &mut trust, options.heartbeat) => Ok(()),
        result = sync.run() => result,
        () = &mut shutdown => Ok(()),
    };
    let result = match result {
        // The removal of the node ends the heartbeats as well, maybe first.
        Ok(()) if session.is_removed() => Err(AgentError::NodeRemoved { name: session.node_name().to_owned() }),
        other => other,
    };
    match (&result, options.on_shutdown) {
        (Err(AgentError::NodeRemoved { .. }), _) => {
            warn!(node = %session.node_name(), "the node was removed from its cluster: stopping its pods");
            sync.stop_all().await;
            data.retire_identity()?;
        }
        (_, OnShutdown::StopPods) => {
            heartbeat::report_not_ready(&session, &trust).await;
            sync.stop_all().await;
        }
        (_, OnShutdown::LeavePods) => sync.leave_all(),
    }
    server_task.abort();
    gateway_task.abort();
    refresh_task.abort();
    events_task.abort();
    result
}

/// The cryptography of all TLS connections.
#[must_use]
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but it is the one library of cryptography here")]
pub fn crypto_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}
