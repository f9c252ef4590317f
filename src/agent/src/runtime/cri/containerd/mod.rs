//! [`Containerd`]: the container runtime behind the CRI socket.
//!
//! Unless `--cri-socket` names an external runtime, the agent runs the host's containerd program with directories and a
//! configuration of its own. That containerd outlives the agent.

mod config;
mod daemon;
mod external;
mod host;
mod paths;
mod pause;
mod registries;

pub(crate) use config::uses_overlays;
pub(crate) use host::check_host;
pub(crate) use paths::Paths;
pub(crate) use pause::REGISTRY as PAUSE_REGISTRY;
pub(crate) use quilt_network::find_program;
pub(crate) use registries::{Registries, Rewritten};

use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::Ipv4Net;
use quilt_durable as durable;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use self::daemon::Daemon;
use crate::error::AgentError;
use crate::host::mounts::unmount_all;
use crate::options::{AgentOptions, ContainerOptions};

const RESTART_DELAY_MIN: Duration = Duration::from_millis(200);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(10);
const LOG_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// A runtime that is ready. Dropping this value leaves containerd running.
#[derive(Debug)]
pub(crate) struct Containerd {
    socket: PathBuf,
    uses_systemd: bool,
    tasks: Vec<AbortHandle>,
}

impl Containerd {
    /// Starts or checks the runtime, and returns when it is ready. A containerd that runs already is restarted only if
    /// its configuration differs.
    pub(crate) async fn start(options: &AgentOptions, subnet: Ipv4Net, mtu: u32) -> Result<Self, AgentError> {
        let paths = Paths::new(&options.data_dir);
        let socket = match &options.containers.socket {
            Some(socket) => std::path::absolute(socket).map_err(AgentError::file(socket))?,
            None => paths.socket(),
        };

        if options.containers.socket.is_none() && !paths.root().exists() {
            // containerd's root directory is missing. If it was deleted, a new containerd would not know the containers
            // that still run, so end them first.
            stop(&options.data_dir).await?;
        }

        paths.create(&socket)?;
        write_changed(&paths.cni_file(), &config::cni(&paths, subnet, mtu))?;
        if options.containers.socket.is_some() {
            let uses_systemd = external::check(&socket, &paths.cni_file(), subnet).await?;
            return Ok(Self { socket, uses_systemd, tasks: Vec::new() });
        }

        let registries = Registries::read(options.containers.registries_file.as_deref())?;
        let (pause_address, pause_registry) = pause::bind().await?;
        registries.write_hosts(&paths.registries(), pause_address)?;
        let tasks = vec![tokio::spawn(pause_registry).abort_handle()];
        let mut containerd = Self { socket, uses_systemd: host::uses_systemd(), tasks };

        let config = config::containerd(&paths, &config::HostFacts::detect(&paths));
        if std::fs::read_to_string(paths.config()).ok().as_ref() != Some(&config) {
            // containerd is stopped before the file changes, so the file always describes the containerd that runs.
            daemon::stop(&paths).await?;
            write_changed(&paths.config(), &config)?;
        }

        let daemon = Daemon::find_or_start(&paths).await?;
        containerd.tasks.push(tokio::spawn(supervise(paths, daemon)).abort_handle());
        Ok(containerd)
    }

    pub(crate) fn socket(&self) -> &Path {
        &self.socket
    }

    /// Whether systemd manages the cgroups of containers.
    pub(crate) fn uses_systemd(&self) -> bool {
        self.uses_systemd
    }
}

impl Drop for Containerd {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

/// Refuses invalid options. Called before the node joins its cluster.
pub(crate) fn check_options(options: &ContainerOptions) -> Result<(), AgentError> {
    if options.socket.is_some() && options.registries_file.is_some() {
        let reason = "it has no effect with --cri-socket: configure the registries in that runtime".to_owned();
        return Err(AgentError::Option { option: "--registries-file", reason });
    }
    Registries::read(options.registries_file.as_deref()).map(drop)
}

/// Fails if an agent would refuse this file as its `--registries-file`.
pub fn check_registries_file(file: &Path) -> Result<(), AgentError> {
    Registries::read(Some(file)).map(drop)
}

/// The socket of the agent's own containerd.
pub(crate) fn socket(data_dir: &Path) -> PathBuf {
    Paths::new(data_dir).socket()
}

/// The directory with a file for each address that a pod has.
pub(crate) fn addresses(data_dir: &Path) -> PathBuf {
    Paths::new(data_dir).ipam().join(config::NETWORK)
}

/// The directory in which the network namespaces of pods are mounted.
pub(crate) fn namespaces(data_dir: &Path) -> PathBuf {
    Paths::new(data_dir).state().join("io.containerd.grpc.v1.cri/netns")
}

/// Starts the containerd of a stopped agent, so that its containers can be removed.
pub(crate) async fn ensure_running(data_dir: &Path) -> Result<(), AgentError> {
    let paths = Paths::new(data_dir);
    if paths.config().exists() {
        Daemon::find_or_start(&paths).await?;
    }
    Ok(())
}

/// Ends containerd and its containers, and deletes its files with all images.
pub(crate) async fn remove_all(data_dir: &Path) -> Result<(), AgentError> {
    stop(data_dir).await?;
    remove_directory(&Paths::new(data_dir).data)
}

/// Ends containerd and its containers. The images stay. The data directory may have been deleted.
pub(crate) async fn stop(data_dir: &Path) -> Result<(), AgentError> {
    let paths = Paths::new(data_dir);
    daemon::stop(&paths).await?;
    daemon::kill_containers(&paths).await;
    remove_directory(&paths.run)
}

/// Returns the files that containerd mounts as `/etc/hostname` and `/etc/resolv.conf` in a sandbox. Without a
/// `data_dir`, they are in the default directory of the host's containerd.
pub(crate) fn list_sandbox_files(data_dir: Option<&Path>, id: &str) -> [PathBuf; 2] {
    let root = data_dir.map_or_else(|| "/var/lib/containerd".into(), |data_dir| Paths::new(data_dir).root());
    ["hostname", "resolv.conf"].map(|name| root.join("io.containerd.grpc.v1.cri/sandboxes").join(id).join(name))
}

/// The shims of the agent's own containerd.
pub(crate) fn find_shims(data_dir: &Path) -> Vec<daemon::Shim> {
    daemon::find_shims(&Paths::new(data_dir))
}

fn remove_directory(directory: &Path) -> Result<(), AgentError> {
    unmount_all(directory).and_then(|()| durable::remove_dir(directory)).map_err(AgentError::file(directory))
}

/// Restarts containerd whenever it ends, and limits its log.
async fn supervise(paths: Paths, mut daemon: Daemon) {
    loop {
        while timeout(LOG_CHECK_INTERVAL, daemon.ended()).await.is_err() {
            daemon::rotate_log(&paths);
        }

        warn!(log = %paths.log().display(), "containerd has ended: restarting it");
        let mut delay = RESTART_DELAY_MIN;
        daemon = loop {
            sleep(delay).await;
            match Daemon::find_or_start(&paths).await {
                Ok(daemon) => break daemon,
                Err(error) => warn!(%error, "cannot restart containerd: retrying"),
            }
            delay = (delay * 2).min(RESTART_DELAY_MAX);
        };
        info!("containerd runs again");
    }
}

/// Writes a file unless it has this content already, because containerd watches some files for changes.
fn write_changed(path: &Path, content: &str) -> Result<(), AgentError> {
    if std::fs::read(path).is_ok_and(|present| present == content.as_bytes()) {
        return Ok(());
    }
    durable::replace(path, content.as_bytes()).map_err(AgentError::file(path))
}

/// Quotes a text as a TOML string, which has the escapes of JSON.
fn quoted(text: impl AsRef<std::ffi::OsStr>) -> String {
    serde_json::Value::from(text.as_ref().to_string_lossy()).to_string().replace('\x7f', r"\u007f")
}
