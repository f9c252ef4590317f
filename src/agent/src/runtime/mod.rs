//! The container runtimes. A runtime starts, finds and signals single containers, and connects clients to them. The
//! [supervisor](crate::supervisor), the part of the agent that manages each pod, decides when and why.
//!
//! ```text
//! Runtime ──► Sandbox, one for each pod ──► ContainerRun, one for each start of a container
//!  usage       prepare, pull, start, adopt   wait, signal, exec, attach
//!              dial, stop, remove
//! ```
//!
//! A restarted agent *adopts* the containers that still run: it finds them and manages them again.
//!
//! Dropping any of these objects leaves the containers running. Every runtime passes the tests in `tests/agent/suite/`.
//!
//! | module | job |
//! | --- | --- |
//! | [`cri`] | the runtime for real containers from images, which uses containerd |
//! | [`process`] | the runtime that runs each container as a process of the host |
//! | [`simulated`] | the runtime that runs nothing |
//! | [`rules`] | decisions about containers that differ between runtimes |
//! | [`profile`] | delays and messages that differ between runtimes |
//! | [`pod_host`], [`volumes`] | the directory of a pod, and the layout of its volumes |
//! | [`network`] | routes, Services, policies and DNS for real containers |
//! | [`statistics`] | the counters of cgroups |
//! | [`pidfd`] | waits for the exit of a process that is not a child |

pub(crate) mod cri;
pub(crate) mod network;
mod pidfd;
mod pod_host;
mod process;
pub(crate) mod profile;
pub(crate) mod rules;
mod simulated;
pub(crate) mod statistics;
pub(crate) mod volumes;

pub(crate) use pod_host::PodHost;
pub use process::keeper;
pub(crate) use process::{ProcessRuntime, kill_and_wait, listening_sockets};
pub(crate) use simulated::SimulatedRuntime;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io;
use std::net::IpAddr;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, ok, pending, ready};
use quilt_api_types::agents::{NodeFeatures, NodeImage, RuntimeHandler};
use quilt_api_types::network::Peering;
use quilt_streams::Streams;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::net::TcpStream;

use self::profile::Profile;
use self::rules::ContainerRules;
use self::statistics::AllStatistics;
use crate::logs::ContainerLog;
use crate::plugins::devices::Device;
use crate::pod::references::References;
use crate::pod::{Container, MountPropagation, Pod, Refusal, Sizing};

pub(crate) type Environment = BTreeMap<String, String>;
/// Directories and files of the host, by the name of their volume.
pub(crate) type VolumePaths = BTreeMap<String, PathBuf>;

/// A container runtime. The supervisor never asks which runtime it has.
///
/// Where runtimes differ, the supervisor leaves the step or the decision to the runtime. Or it asks for an optional
/// *capability*, which is a trait such as `SandboxStore`, and skips the steps that need it if the runtime lacks it.
pub(crate) trait Runtime: Debug + Send + Sync {
    fn profile(&self) -> &'static Profile;

    fn rules(&self) -> &'static dyn ContainerRules;

    /// Returns the place for the files and Events of pods. `None` if pods have no effect on the host.
    fn pod_host(&self) -> Option<&PodHost>;

    /// Returns the capability to keep track of sandboxes. `None` if only the agent's files record the containers.
    fn sandbox_store(&self) -> Option<&dyn SandboxStore> {
        None
    }

    /// Returns the means to enforce requests and limits. `None` if they have no effect.
    fn resource_control(&self) -> Option<&dyn ResourceControl> {
        None
    }

    /// Returns the part of a container's specification that the supervisor has to act on.
    fn adapt_container(&self, container: &Container) -> Container {
        container.clone()
    }

    /// Fails with a message for the client if this runtime cannot serve such a request.
    fn admit_client(&self, _request: ClientRequest) -> Result<(), &'static str> {
        Ok(())
    }

    /// Returns the value of `seccompDefault` that the node shows at `/configz`.
    fn seccomp_default(&self) -> bool {
        false
    }

    /// Returns the name and version as the status of the Node shows them, such as `containerd://1.6.20`.
    fn version(&self) -> String;

    /// Checks whether the runtime responds.
    fn is_up(&self) -> BoxFuture<'_, bool> {
        ready(true).boxed()
    }

    /// Returns the features that the Node announces. `None` if the runtime does not run containers from images.
    fn features(&self) -> Option<&NodeFeatures> {
        None
    }

    /// Returns the features of the handler that the `RuntimeClass` of a Pod selects.
    fn describe_handler(&self, pod: &Pod) -> RuntimeHandler {
        let mut handlers = self.features().into_iter().flat_map(|features| &features.runtime_handlers);
        handlers.find(|handler| handler.name == pod.spec.runtime_class_name).cloned().unwrap_or_default()
    }

    /// Refuses a Pod that would run with less protection than it asks for.
    fn admit(&self, _pod: &Pod) -> Result<(), Refusal> {
        Ok(())
    }

    /// Lists the largest images of the node. `None` if the runtime has no images, or does not answer.
    fn list_images(&self) -> BoxFuture<'_, Option<Vec<NodeImage>>> {
        ready(None).boxed()
    }

    /// Describes why pods cannot be reached and how to fix that. `None` if the network works.
    fn network_problem(&self) -> Option<String> {
        None
    }

    /// Returns the node's key for WireGuard and its unreachable peers. `None` if pods have no network of their own.
    fn peering(&self) -> Option<Peering> {
        None
    }

    /// Returns the sandbox of a pod that is new, or that a previous run of the agent has left. `directory` is the pod's
    /// directory.
    fn sandbox(&self, pod: &Pod, directory: &Path) -> Box<dyn Sandbox>;

    /// Measures the CPU and memory use of these containers, keyed by container ID. Containers that have ended are
    /// missing. `None` if the runtime fails. The caller has to set a timeout.
    fn usage(&self, running: Vec<RunId>) -> BoxFuture<'_, Option<BTreeMap<String, Usage>>>;

    /// Measures the bytes that these containers have written outside their volumes, keyed by container ID. This may
    /// take long. `None` if the runtime fails.
    fn measure_layers(&self, _running: Vec<RunId>) -> BoxFuture<'_, Option<BTreeMap<String, u64>>> {
        ready(Some(BTreeMap::new())).boxed()
    }

    /// Reads the cgroup counters of all pods together, of each pod, and of these containers. Blocks while it reads
    /// files.
    fn read_statistics(&self, _running: &[RunId]) -> AllStatistics {
        AllStatistics::default()
    }
}

/// What a client wants from a container.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ClientRequest {
    Logs,
    /// `exec`, `attach` or port forwarding.
    Connection,
}

/// The capability of a runtime that gives each pod namespaces and an address of its own, and that keeps track of its
/// sandboxes and containers without the agent's records.
pub(crate) trait SandboxStore: Send + Sync {
    /// Returns the configuration with which probes and commands run in an adopted container.
    fn adopted_config(&self) -> ContainerConfig;

    /// Frees what a pod no longer needs after its containers have ended for good.
    fn release<'a>(&self, sandbox: &'a dyn Sandbox, end: PodEnd) -> BoxFuture<'a, ()>;

    /// Removes what is left of all pods except those with `known_uids`. The caller prepares no sandbox meanwhile.
    fn remove_others(&self, known_uids: BTreeSet<String>) -> BoxFuture<'_, ()>;
}

/// How a pod has ended while it is still bound to the node.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PodEnd {
    Finished,
    Evicted,
}

/// The capability of a runtime that enforces requests and limits. Its pods must fit on the node, can be resized, and
/// are evicted when they or the node use too much.
pub(crate) trait ResourceControl: Send + Sync {
    /// Returns the requests and limits that the cgroup of a container gets from this version of its Pod.
    fn compute_sizing(&self, pod: &Pod, container: &str) -> Sizing;

    /// Frees the disk space that no pod needs, such as that of unused images.
    fn reclaim_disk(&self) -> BoxFuture<'_, ()>;
}

/// The environment that the containers of a pod share, and in which they are started.
///
/// When the pod has to stop, the futures of `prepare`, `pull` and `start` may be dropped (see [`Profile::late_start`]).
/// A call of [`Sandbox::stop`] follows then.
pub(crate) trait Sandbox: Debug + Send + Sync {
    /// Finds or creates the sandbox. Replaces a broken sandbox, which ends its containers. Returns the pod's own
    /// address, if it has one.
    ///
    /// Called before each start and after an adoption, one call at a time. An error with any reason other than
    /// [`StartReason::Creating`] rejects the pod for good.
    fn prepare(&self) -> BoxFuture<'_, Result<Option<IpAddr>, StartError>> {
        ok(None).boxed()
    }

    /// Returns the ID of the sandbox that the last [`Sandbox::prepare`] has found or created. If the ID changes, the
    /// init containers run again.
    fn id(&self) -> Option<String> {
        None
    }

    /// Completes when the sandbox of the last [`Sandbox::prepare`] is broken. Cancel safe.
    fn lost(&self) -> BoxFuture<'_, ()> {
        pending().boxed()
    }

    /// Lists the files of the host that are mounted in the containers' `/etc`, and that the containers can write to.
    fn writable_files(&self) -> Vec<PathBuf> {
        Vec::new()
    }

    /// Completes when no Service has the pod as a ready endpoint, as far as this node knows. Cancel safe.
    fn withdrawn(&self) -> BoxFuture<'_, ()> {
        ready(()).boxed()
    }

    /// Makes sure that the image of a container is on the node. After an error it is called again in 2 s, or when the
    /// Pod changes.
    fn pull<'a>(&'a self, _container: &'a Container, _references: &'a References) -> Pulling<'a, Option<PulledImage>> {
        ok(None).boxed()
    }

    /// Pulls the image of an `image` volume, and mounts it read-only at `target` unless it is mounted already. The
    /// outer error comes from the pull, and the inner error from the mount.
    fn mount_image<'a>(
        &'a self,
        _wanted: &'a Container,
        _references: &'a References,
        _target: &'a Path,
    ) -> Pulling<'a, Result<(), String>> {
        ok(Err("this runtime has no images".to_owned())).boxed()
    }

    /// Applies the new requests and limits of the pod as a whole. They also apply to later sandboxes of the pod.
    fn resize<'a>(&'a self, _pod: &'a Pod, _step: Resize) -> BoxFuture<'a, Result<(), String>> {
        ok(()).boxed()
    }

    /// Kills whatever still runs, and frees the address. Idempotent. Without a later `prepare`, nothing starts again.
    fn stop(&self) -> BoxFuture<'_, ()> {
        ready(()).boxed()
    }

    /// Removes everything that the runtime keeps for the pod. Called before the pod's directory is deleted. Idempotent.
    fn remove(&self) -> BoxFuture<'_, ()> {
        ready(()).boxed()
    }

    /// Returns the variables that the runtime gives a container. The Pod's own variables may refer to them.
    fn environment(&self, container: &Container, volumes: &VolumePaths) -> Environment;

    /// Renews the mounts of an adopted container, because the agent's data directory may have moved since the container
    /// started. Not called if the runtime has a [`SandboxStore`].
    fn mount(&self, _container: &Container, _config: &ContainerConfig) -> Result<(), StartError> {
        Ok(())
    }

    /// Starts a container. After an error other than [`StartError::run`], or after the agent was killed, it is called
    /// again with the same attempt, whose container may exist by then.
    fn start<'a>(
        &'a self,
        attempt: Attempt<'a>,
        config: &'a ContainerConfig,
    ) -> BoxFuture<'a, Result<Box<dyn ContainerRun>, StartError>>;

    /// Finds a container that was running when the previous run of the agent ended.
    fn adopt<'a>(&'a self, attempt: Attempt<'a>, id: RunId) -> BoxFuture<'a, Adoption>;

    /// Connects to a port of the pod, whose containers are `running`. If the pod has its own network, the connection
    /// goes to `address` there, or to the pod's loopback address if none is given.
    fn dial(&self, running: Vec<RunId>, address: Option<IpAddr>, port: u16) -> BoxFuture<'_, io::Result<TcpStream>>;
}

/// One run of a container, from its start to its exit.
pub(crate) trait ContainerRun: Send + Sync {
    fn id(&self) -> RunId;

    /// Returns the field `user` of the container's status.
    fn user(&self) -> Option<Value> {
        None
    }

    /// Applies the requests and limits that the container has in `pod`.
    fn resize<'a>(&'a self, _pod: &'a Pod) -> BoxFuture<'a, Result<(), String>> {
        ok(()).boxed()
    }

    /// Returns the host's PID for the first process of a container from an image. With this PID, the container's
    /// network and mounts can be read from `/proc`.
    fn pid(&self) -> Option<i32> {
        None
    }

    /// Completes when no process of the container is left, and its log is complete. Cancel safe.
    fn wait(&self) -> BoxFuture<'_, Exit>;

    fn signal(&self, signal: Signal);

    /// Runs a command in the container. The command is killed if the future is dropped, or when the container ends.
    /// When the client disconnects, the command gets the rest of its input and keeps running, and its terminal is hung
    /// up.
    ///
    /// The CRI runtime is an exception: CRI has no call that ends a command. There, dropping the future is sure to kill
    /// only a command with a timeout, and a command in a terminal may keep running after its client has left.
    fn exec<'a>(&'a self, command: Exec<'a>, streams: Streams) -> BoxFuture<'a, io::Result<Exit>>;

    /// Connects a client to the container's streams. Completes when the container has ended, or when the client has
    /// disconnected and all its input is delivered.
    fn attach(&self, streams: Streams) -> BoxFuture<'_, io::Result<()>>;
}

pub(crate) type Pulling<'a, T> = BoxFuture<'a, Result<T, StartError>>;

/// An image as the status of a container shows it.
#[derive(Debug)]
pub(crate) struct PulledImage {
    pub(crate) name: String,
    pub(crate) id: String,
}

/// A step in the resize of a pod. There are two, because the pod's limits must cover its containers' limits at all
/// times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Resize {
    /// The step before the containers change. It lowers no limit.
    Raise,
    /// The step after the containers have changed. It sets the final values.
    Set,
}

/// One start of a container.
#[derive(Debug)]
pub(crate) struct Attempt<'a> {
    /// The Pod, with the requests and limits that the container gets.
    pub(crate) pod: Arc<Pod>,
    pub(crate) container: &'a Container,
    /// The restart count.
    pub(crate) number: u32,
    pub(crate) log: Arc<ContainerLog>,
}

/// The parts of a container's specification that can refer to variables or other objects, with those references
/// resolved.
#[derive(Debug, Default)]
pub(crate) struct ContainerConfig {
    pub(crate) command: Vec<String>,
    pub(crate) args: Vec<String>,
    pub(crate) environment: Environment,
    /// The mounts of volumes, and of the file for the termination message if there is one.
    pub(crate) mounts: Vec<Mount>,
    /// The supplemental groups that the PersistentVolumes of the pod give it.
    pub(crate) volume_groups: Vec<i64>,
    pub(crate) devices: Vec<Device>,
    /// Device names in the form of the Container Device Interface (CDI), from device plugins.
    pub(crate) cdi_devices: Vec<String>,
    /// Annotations for the container runtime, from device plugins.
    pub(crate) annotations: BTreeMap<String, String>,
    /// The [`RunId::container_id`] of the container whose processes an ephemeral container sees.
    pub(crate) target: Option<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Mount {
    pub(crate) host_path: PathBuf,
    pub(crate) container_path: String,
    pub(crate) read_only: bool,
    /// `Enabled` or `IfPossible` if the mounts below it are to be read-only too.
    pub(crate) recursive_read_only: String,
    /// Whether programs outside the pod use the files too, so that their SELinux labels must not change.
    pub(crate) is_of_host: bool,
    pub(crate) propagation: MountPropagation,
}

/// A command of a client, a probe or a hook.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Exec<'a> {
    pub(crate) arguments: &'a [String],
    /// The environment of the container. Empty for an adopted container if the runtime knows the environment itself.
    pub(crate) environment: &'a Environment,
    pub(crate) terminal: bool,
    /// Set only for probes and hooks. These commands have no input, and their output is delivered at their end.
    pub(crate) timeout: Option<Duration>,
}

/// Reason and message of the `waiting` state of a container that cannot be started.
#[derive(Debug)]
pub(crate) struct StartError {
    pub(crate) reason: StartReason,
    pub(crate) message: String,
}

/// The class of a [`StartError`], by which the supervisor decides how to go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartReason {
    /// The container waits for the control plane, its volumes or its sandbox.
    Creating,
    /// The specification of the container cannot be resolved.
    Configuration,
    /// The container was created, but its program cannot be started.
    Run,
    /// Any other reason, such as `ErrImagePull`. It is only shown in the status, and gets no special handling.
    Other(&'static str),
}

impl StartReason {
    /// Returns the reason as the status of a Pod shows it.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Creating => "ContainerCreating",
            Self::Configuration => "CreateContainerConfigError",
            Self::Run => "RunContainerError",
            Self::Other(reason) => reason,
        }
    }
}

impl StartError {
    /// The exit code that is recorded for a container whose program cannot be started.
    pub(crate) const RUN_EXIT_CODE: i32 = 128;

    /// The container was created, but its program cannot be started. This counts as a run that has failed.
    pub(crate) fn run(message: String) -> Self {
        Self { reason: StartReason::Run, message }
    }

    pub(crate) fn configuration(message: String) -> Self {
        Self { reason: StartReason::Configuration, message }
    }
}

impl From<io::Error> for StartError {
    fn from(error: io::Error) -> Self {
        Self { reason: StartReason::Other("CreateContainerError"), message: error.to_string() }
    }
}

/// The fate of a container that was running when the previous run of the agent ended.
pub(crate) enum Adoption {
    Running(Box<dyn ContainerRun>),
    Exited {
        exit: Exit,
        finished_at: String,
    },
    /// The container is not running, and its exit code is not known.
    Lost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Signal {
    Terminate,
    Kill,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    Code(i32),
    Signal(i32),
    /// Killed at its memory limit.
    OutOfMemory,
    Unknown,
}

impl Exit {
    /// Returns the exit code that a kubelet would report.
    pub(crate) fn code(self) -> i32 {
        match self {
            Self::Code(code) => code,
            Self::Signal(signal) => 128 + signal,
            Self::OutOfMemory | Self::Unknown => 137,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Usage {
    /// The CPU time since the container was started.
    pub(crate) cpu_time: Duration,
    pub(crate) memory_kib: u64,
}

/// Identifies a [`ContainerRun`]. It is stored with its pod, for the next run of the agent.
#[derive(Debug, Clone)]
pub(crate) struct RunId {
    /// The ID as the status of the Pod shows it.
    pub(crate) container_id: String,
    /// The container's process, for a runtime that cannot find a container by its ID.
    pub(crate) process: Option<ProcessRecord>,
}

/// Identifies a process across restarts of the agent. The start time and the boot ID detect that a pid was reused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProcessRecord {
    pub(crate) pid: i32,
    pub(crate) start_ticks: u64,
    pub(crate) boot_id: String,
    #[serde(default)]
    pub(crate) keeper: Option<KeeperRecord>,
}

/// Identifies the *keeper*: the parent process that waits for a container and stores its exit code.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeeperRecord {
    pub(crate) pid: i32,
    pub(crate) start_ticks: u64,
}

/// Joins `path` to `root`, or returns `None` if `path` leads out of `root`. The result has no trailing slash, because
/// neither a link nor a file can have such a name.
pub(crate) fn inside(root: &Path, path: &str) -> Option<PathBuf> {
    let mut inside = root.to_owned();
    for part in Path::new(path).components() {
        match part {
            Component::Normal(name) => inside.push(name),
            Component::CurDir => {}
            _ => return None,
        }
    }

    Some(inside)
}
