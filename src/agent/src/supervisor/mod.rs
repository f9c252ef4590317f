//! Supervises pods from start to removal, for every [runtime](crate::runtime). Each pod has a task that runs its
//! containers and publishes their state.
//!
//! In this module, only the code for the directories of persistent volumes needs the control plane.
//!
//! ```text
//! lifecycle     order of init containers, sidecars and main containers; the deadline, eviction, a lost sandbox
//!  └─► container   restart with backoff, stop within the grace period
//!       ├─► start    sandbox, image, and the config: environment, resources, devices, volumes
//!       ├─► probe    probes and hooks
//!       └─► record   the state, in memory and on disk ──► status
//! ```
//!
//! Containers outlive the agent. The *record* of a pod is the file with its state. A restarted agent reads the record
//! of each pod and *adopts* the containers that still run.

mod backoff;
mod config;
mod container;
mod devices;
mod environment;
mod lifecycle;
mod listening;
pub(crate) mod observation;
mod probe;
mod record;
mod resize;
mod resources;
mod running;
mod sandbox;
mod start;
pub(crate) mod status;
mod stop;
mod stored;
mod termination;
pub(crate) mod volumes;

pub(crate) use record::PodState;
pub(crate) use running::RunningContainer;
pub(crate) use stop::StopCause;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use quilt_durable as durable;
use serde_json::Value;
use tokio::sync::{RwLock, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tracing::{Instrument, warn};

use crate::error::AgentError;
use crate::logs;
use crate::options::RestartBackoff;
use crate::plugins::csi::Csi;
use crate::plugins::devices::DevicePlugins;
use crate::pod::assignment::Assignment;
use crate::pod::{Pod, Refusal, RestartPolicy};
use crate::runtime::volumes::{DIRECTORY as VOLUMES_DIRECTORY, shown, tree};
use crate::runtime::{Runtime, kill_and_wait};
use crate::supervisor::observation::{Eviction, Observation, Progress};
use crate::supervisor::record::PodRecord;
use crate::supervisor::stop::Stop;

/// How often the runtime removes the sandboxes and containers of pods that the agent does not know. This is repeated
/// because a sandbox may appear after the agent has given up waiting for its creation.
const CLEAN_UP_INTERVAL: Duration = Duration::from_secs(60);
/// Limits how long a clean-up delays the start of pods.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// A supervised pod. The containers keep running when it is dropped.
#[derive(Debug)]
pub(crate) struct PodHandle {
    pub(crate) assignment: watch::Sender<Assignment>,
    pub(crate) stop: watch::Sender<Option<Stop>>,
    pub(crate) observed: watch::Receiver<Observation>,
    /// Keeps the pod's state alive, so that clients find the pod as long as this handle exists, also after its task has
    /// ended.
    state: Arc<PodState>,
    pub(crate) task: JoinHandle<()>,
}

impl PodHandle {
    /// Lets the pod end without waiting until its CSI drivers, which may be gone, have unmounted its volumes. Called
    /// when the control plane no longer waits for the pod, or when the agent stops.
    pub(crate) fn abandon_volumes(&self) {
        self.state.volumes.remote.abandon();
    }

    /// Stops the pod. Another call can shorten the grace period.
    pub(crate) fn stop(&self, grace: Duration, cause: StopCause) {
        if cause == StopCause::Removed && self.state.pods.runtime.sandbox_store().is_some() {
            // Record the removal on disk. A sandbox outlives the agent, so the agent's next run has to go on stopping
            // it.
            self.state.change(|seen| seen.is_removed = true);
        }

        self.stop.send_if_modified(|current| {
            let Some(shortened) = Stop::shortened(*current, grace, cause) else { return false };
            *current = Some(shortened);
            true
        });
    }
}

/// A namespace and a name.
type PodName = (String, String);

/// The pods of a node, and what they share.
#[derive(Debug)]
pub(crate) struct Pods {
    pub(crate) runtime: Arc<dyn Runtime>,
    /// Contains a directory for each pod, named by its uid.
    pub(crate) directory: PathBuf,
    pub(crate) volumes: volumes::Directories,
    /// The measured sizes of the directories of PersistentVolumeClaims.
    pub(crate) sizes: volumes::usage::Sizes,
    pub(crate) csi: Arc<Csi>,
    /// The address of the node.
    pub(crate) address: IpAddr,
    /// The allocatable resources of the node, as Kubernetes quantities.
    pub(crate) allocatable: Value,
    pub(crate) plugins: Arc<DevicePlugins>,
    /// Held while devices are chosen for a container.
    pub(crate) allocating: tokio::sync::Mutex<()>,
    pub(crate) backoff: RestartBackoff,
    pub(crate) by_name: Mutex<BTreeMap<PodName, Weak<PodState>>>,
    /// When this run of the agent began to supervise pods.
    pub(crate) started: Instant,
    /// Locked for writing while the runtime removes the remains of unknown pods.
    pub(crate) cleaning: RwLock<()>,
}

impl Pods {
    /// Begins to supervise a new pod. A `refusal` says why the node cannot run the pod, which then fails at once.
    pub(crate) fn start(self: &Arc<Self>, assignment: Assignment, refusal: Option<Refusal>) -> io::Result<PodHandle> {
        if let Some(host) = self.runtime.pod_host() {
            host.create_directory(&assignment.pod.uid)?;
        }

        let seen = Observation {
            eviction: refusal.map(Eviction::rejecting),
            has_recursive_mounts: self.runtime.describe_handler(&assignment.pod).recursive_read_only_mounts,
            ..record::not_started(&assignment.pod, self.runtime.sandbox_store().is_some())
        };
        Ok(self.supervise(assignment, seen))
    }

    /// Resumes the pods that the previous run of the agent has left on disk.
    ///
    /// # Errors
    /// Fails if the operating system cannot read a record. If the agent went on without that Pod, its clean-up would
    /// remove the Pod's containers and mounts.
    pub(crate) fn restore(self: &Arc<Self>) -> Result<Vec<PodHandle>, AgentError> {
        let Some(host) = self.runtime.pod_host() else { return Ok(Vec::new()) };
        let entries = match host.list_directories() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            listed => listed.map_err(AgentError::file(&self.directory))?,
        };

        // All records are read before the first pod is resumed.
        let mut records = Vec::new();
        for entry in entries {
            let entry = entry.map_err(AgentError::file(&self.directory))?;
            match PodRecord::read(&entry.path()) {
                Err(error) if error.raw_os_error().is_some() && error.kind() != io::ErrorKind::NotADirectory => {
                    return Err(AgentError::file(entry.path().join(record::FILE))(error));
                }
                record => records.push((entry, record)),
            }
        }

        let mut pods = Vec::new();
        for (entry, record) in records {
            let directory = entry.path();
            match record.and_then(|record| record.map(|record| self.resume(record)).transpose()) {
                Ok(Some(pod)) => pods.push(pod),
                // The pod was never started.
                Ok(None) => self.delete(&entry.file_name().to_string_lossy()),
                Err(error) => {
                    warn!(pod = %directory.display(), %error, "cannot resume a pod");
                    if self.runtime.sandbox_store().is_some() {
                        // Delete the record, so that the periodic clean-up removes the pod's containers. If the pod is
                        // still bound to this node, it starts again with its volumes.
                        let _tried_again_at_the_next_start = durable::remove_optional(&directory.join(record::FILE));
                    }
                }
            }
        }

        Ok(pods)
    }

    fn resume(self: &Arc<Self>, mut record: PodRecord) -> io::Result<PodHandle> {
        let pod = Pod::parse(&record.pod).map_err(io::Error::other)?;
        let seen = &mut record.seen;
        let has_sandbox = self.runtime.sandbox_store().is_some();
        if seen.has_sandbox != has_sandbox && seen.progress == Progress::Active {
            // The agent now has another runtime than the one that started the pod. The old containers have been ended,
            // and the new runtime needs another layout of files.
            let directory = self.directory.join(&pod.uid);
            shown::hide_all(&directory)?;
            tree::delete(&directory.join(VOLUMES_DIRECTORY))?;

            seen.has_sandbox = has_sandbox;
            seen.address = None;
            seen.sandbox = None;
            if pod.spec.restart_policy != RestartPolicy::Never {
                logs::shared::remove(&directory)?;
                tree::delete(&directory.join("containers"))?;
                *seen = Observation { is_removed: seen.is_removed, ..record::not_started(&pod, seen.has_sandbox) };
            }
        }

        for container in record.seen.init.iter_mut().chain(&mut record.seen.containers).filter(|it| it.is_running()) {
            // Records from earlier releases of quiltd lack `sizing`, the requests and limits that the container's
            // cgroup has. Those releases never resized a container, so the values equal the spec.
            container.sizing.get_or_insert_with(|| pod.sizing_of(&container.name));
        }

        let assignment = Assignment {
            placement_id: record.placement_id,
            terminating: record.seen.is_removed,
            tokens: Assignment::first_tokens(&pod),
            pod: Arc::new(pod),
            references: None,
            pending_resize: None,
        };
        Ok(self.supervise(assignment, record.seen))
    }

    fn supervise(self: &Arc<Self>, assignment: Assignment, seen: Observation) -> PodHandle {
        let stop = seen.is_removed.then(|| Stop::now(assignment.pod.grace(), StopCause::Removed));
        let assignment = watch::Sender::new(assignment);
        let stop = watch::Sender::new(stop);
        let state = Arc::new(PodState::new(Arc::clone(self), assignment.subscribe(), seen));

        let pod = state.pod();
        self.by_name().insert((pod.namespace.clone(), pod.name.clone()), Arc::downgrade(&state));

        let task = tokio::spawn(lifecycle::run(Arc::clone(&state), stop.subscribe()).instrument(pod.create_span()));
        PodHandle { assignment, stop, observed: state.seen(), state, task }
    }

    pub(crate) fn find(&self, namespace: &str, name: &str) -> Option<Arc<PodState>> {
        self.by_name().get(&(namespace.to_owned(), name.to_owned()))?.upgrade()
    }

    pub(crate) fn all(&self) -> Vec<Arc<PodState>> {
        self.by_name().values().filter_map(Weak::upgrade).collect()
    }

    fn by_name(&self) -> MutexGuard<'_, BTreeMap<PodName, Weak<PodState>>> {
        self.by_name.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forgets a pod that has stopped, and deletes its files.
    pub(crate) fn delete(&self, uid: &str) {
        self.by_name().retain(|_name, state| state.upgrade().is_some_and(|state| state.pod().uid != uid));

        let Some(host) = self.runtime.pod_host() else { return };
        if let Err(error) = host.delete_directory(uid) {
            warn!(pod = %self.directory.join(uid).display(), %error, "cannot delete the directory of a pod");
        }
    }

    /// Has the runtime remove the remains of pods that are gone: at once, and then periodically.
    pub(crate) async fn clean_up(self: Arc<Self>) {
        let Some(store) = self.runtime.sandbox_store() else { return };

        loop {
            let cleaning = self.cleaning.write().await;
            let known = self.list_known_uids();

            let _goes_on_next_time = timeout(CLEAN_UP_TIMEOUT, store.remove_others(known)).await;
            drop(cleaning);
            sleep(CLEAN_UP_INTERVAL).await;
        }
    }

    /// Returns the uids of all pods that are supervised or have a record on disk.
    fn list_known_uids(&self) -> BTreeSet<String> {
        let directories = std::fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let recorded = directories.filter(|entry| entry.path().join(record::FILE).exists());

        let mut known: BTreeSet<String> = recorded.map(|entry| entry.file_name().to_string_lossy().into()).collect();
        known.extend(self.all().iter().map(|state| state.pod().uid.clone()));
        known
    }
}

/// Kills the processes of the pods whose records are in `directory`. Their agent must not be running. Returns how many
/// containers were killed.
pub(crate) fn kill_processes(directory: &Path) -> usize {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let records = entries.filter_map(|entry| PodRecord::read(&entry.path()).ok().flatten());

    let mut killed = 0;
    for pod in records {
        for process in pod.seen.records().filter_map(|container| container.run_id()?.process) {
            if kill_and_wait(&process) {
                killed += 1;
            }
        }
    }

    killed
}

/// Waits for the next change. Never completes once the sender is dropped, because that means that the agent is stopping
/// and leaves the pod running.
pub(crate) async fn changed<T>(receiver: &mut watch::Receiver<T>) {
    if receiver.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}
