//! Runs each container as a supervised process of the host.
//!
//! - **Program.** The image is not pulled. `command` and `args` run if the program exists on this host, as a path or in
//!   the container's `PATH`. Otherwise the container waits with the reason `ImageNotRunnable`, and is retried every 10
//!   s.
//! - **Environment.** The variables of the Pod, `PATH`, `HOSTNAME`, `HOME` and the `QUILT_*` variables below. The
//!   container does not inherit the environment of the agent.
//! - **Files.** There is no mount namespace: a container sees the files of the host. `QUILT_POD_DIR` is the directory
//!   of the pod, and `QUILT_VOLUME_<NAME>` that of a volume, with the name in upper case and `_` for other characters.
//!   `QUILT_ROOT` is a directory with a link for every `mountPath`, such as `$QUILT_ROOT/etc/config` for a mount at
//!   `/etc/config`. Supported volumes are emptyDir, hostPath, configMap, secret, downwardAPI, persistentVolumeClaim,
//!   and projected ones of ConfigMaps, Secrets, fields of the Pod and service-account tokens. With any other, the container waits with the
//!   reason `CreateContainerConfigError`.
//! - **API.** `KUBERNETES_SERVICE_HOST` and `KUBERNETES_SERVICE_PORT` name an address on the host that leads to a replica
//!   of the control plane. The token and the CA are in
//!   `$QUILT_ROOT/var/run/secrets/kubernetes.io/serviceaccount`.
//! - **Working directory.** `workingDir` must exist on the host. By default it is the directory of the pod.
//! - **Network.** The host's network: podIP is the address of the node, and pods share its ports.
//! - **User and limits.** The user of the agent. CPU and memory limits are not enforced.
//! - **Commands of clients** (`kubectl exec`) run in the environment and the directory of the container. What they leave
//!   running is killed when they end, or when the container does.
//! - **Termination.** SIGTERM to the process group, then SIGKILL after the grace period, but not within 2 s of SIGTERM.
//!   When the first process exits, the rest of its group is killed.
//! - **Restart of the agent.** Containers keep running. Their output goes through named pipes, where up to 64 KiB wait
//!   for the next agent; then writers block. Keepers store the exit codes of containers that exit meanwhile. If the
//!   host crashes, the exit code is unknown, and reported as 137 with the reason `ContainerStatusUnknown`, as a kubelet
//!   does.

mod attach;
mod backoff;
mod child;
mod container;
mod environment;
mod exec;
mod launch;
mod output;
pub(crate) mod ports;
mod probe;
mod record;
mod resources;
mod supervisor;
mod terminal;
mod volumes;

pub(crate) use child::start_ticks;
pub(crate) use exec::PodCommands;

use std::ffi::OsString;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use serde_json::Value;
use tokio::sync::watch;
use tracing::warn;

use crate::assignment::Assignment;
use crate::durable;
use crate::events::EventReporter;
use crate::logs::PodLogs;
use crate::options::RestartBackoff;
use crate::pod::Pod;
use crate::runtime::PodHandle;
use crate::runtime::process::environment::NodeFields;
use crate::runtime::process::record::{PodRecord, PodState};
use crate::status::Observation;

#[derive(Debug)]
pub(crate) struct ProcessConfig {
    /// Contains a directory for each pod, named by its uid.
    pub(crate) pods: PathBuf,
    pub(crate) node_name: String,
    pub(crate) node: IpAddr,
    /// Where containers reach the API of the control plane.
    pub(crate) api: SocketAddr,
    pub(crate) search_path: String,
    pub(crate) backoff: RestartBackoff,
    pub(crate) log_bytes_max: u64,
    /// See [`crate::AgentOptions::keeper`].
    pub(crate) keeper: Option<Vec<OsString>>,
    pub(crate) events: EventReporter,
    /// Contains a directory for each persistent volume.
    pub(crate) volumes: PathBuf,
    /// Of the node, as Kubernetes quantities.
    pub(crate) capacity: Value,
}

impl ProcessConfig {
    fn node_fields(&self) -> NodeFields<'_> {
        let Self { node_name, node, capacity, volumes, .. } = self;
        NodeFields { name: node_name, address: *node, capacity, volumes }
    }
}

/// Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ProcessRuntime {
    config: Arc<ProcessConfig>,
}

impl ProcessRuntime {
    pub(crate) fn new(config: Arc<ProcessConfig>) -> Self {
        Self { config }
    }

    pub(crate) fn start(&self, assignment: Assignment) -> io::Result<PodHandle> {
        let directory = self.config.pods.join(&assignment.pod.uid);
        durable::private_directory(&directory)?;
        let seen = record::not_started(&assignment.pod);
        self.supervise(directory, assignment, seen)
    }

    /// Resumes all pods that are on disk.
    pub(crate) fn restore(&self) -> Vec<(Assignment, PodHandle)> {
        let Ok(entries) = std::fs::read_dir(&self.config.pods) else {
            return Vec::new();
        };
        let mut pods = Vec::new();
        for entry in entries.flatten() {
            let directory = entry.path();
            match PodRecord::read(&directory) {
                Ok(Some(record)) => match self.resume(directory.clone(), &record) {
                    Ok(resumed) => pods.push(resumed),
                    Err(error) => warn!(pod = %directory.display(), %error, "cannot resume a pod"),
                },
                // The pod was never started.
                Ok(None) => self.delete(&entry.file_name().to_string_lossy()),
                Err(error) => warn!(pod = %directory.display(), %error, "cannot read the state of a pod"),
            }
        }
        pods
    }

    fn resume(&self, directory: PathBuf, record: &PodRecord) -> io::Result<(Assignment, PodHandle)> {
        let pod = Pod::parse(&record.pod).map_err(io::Error::other)?;
        let assignment = Assignment {
            placement_id: record.placement_id.clone(),
            terminating: false,
            tokens: Assignment::first_tokens(&pod),
            pod: Arc::new(pod),
            materials: None,
        };
        let handle = self.supervise(directory, assignment.clone(), record.seen.clone())?;
        Ok((assignment, handle))
    }

    fn supervise(&self, directory: PathBuf, assignment: Assignment, seen: Observation) -> io::Result<PodHandle> {
        let pod = assignment.pod.clone();
        let logs = PodLogs::new(&directory, pod.spec.all_containers())?;
        let (assignment_sender, assignment) = watch::channel(assignment);
        let (stop_sender, stop) = watch::channel(None);
        let (state, observed) = PodState::new(self.config.clone(), directory, assignment.clone(), seen, logs.clone());
        let state = Arc::new(state);
        let commands = Some(PodCommands::new(Arc::clone(&state)));
        let task = tokio::spawn(supervisor::run(state, assignment, stop));
        Ok(PodHandle { assignment: assignment_sender, stop: stop_sender, observed, logs, commands, task })
    }

    pub(crate) fn delete(&self, uid: &str) {
        let directory = self.config.pods.join(uid);
        if let Err(error) = std::fs::remove_dir_all(&directory)
            && error.kind() != io::ErrorKind::NotFound
        {
            warn!(pod = %directory.display(), %error, "cannot delete the directory of a pod");
        }
    }
}
