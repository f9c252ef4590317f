//! [`PodState`]: the state of a pod, both in memory and on disk, where the next run of the agent finds it.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use quilt_durable as durable;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tracing::warn;

use crate::control_plane::events::EventType;
use crate::host::clock;
use crate::logs::PodLogs;
use crate::pod::assignment::Assignment;
use crate::pod::references::References;
use crate::pod::{Container, Pod};
use crate::runtime::profile::Profile;
use crate::runtime::rules::ContainerRules;
use crate::runtime::volumes::{Mounter, VolumeLayout};
use crate::runtime::{Sandbox, VolumePaths};
use crate::supervisor::environment::NodeFields;
use crate::supervisor::observation::{ContainerRecord, EVICTED, Eviction, Observation, Progress, TERMINATED};
use crate::supervisor::sandbox::SandboxState;
use crate::supervisor::volumes::{self, Volumes};
use crate::supervisor::{Pods, RunningContainer};

pub(super) const FILE: &str = crate::error::POD_RECORD;

/// The contents of the file `pod.json`, from which a restarted agent resumes a pod.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PodRecord {
    pub(super) placement_id: String,
    pub(super) pod: Value,
    pub(super) seen: Observation,
}

impl PodRecord {
    pub(super) fn read(directory: &Path) -> io::Result<Option<Self>> {
        let Some(bytes) = durable::read_optional(&directory.join(FILE))? else {
            return Ok(None);
        };
        serde_json::from_slice(&bytes).map(Some).map_err(io::Error::other)
    }
}

/// Returns the state of a new pod, in which all containers wait.
pub(super) fn not_started(pod: &Pod, has_sandbox: bool) -> Observation {
    let waiting = if pod.spec.init_containers.is_empty() { "ContainerCreating" } else { "PodInitializing" };
    let records = |containers: &[Container]| {
        containers.iter().map(|container| ContainerRecord::waiting(container, waiting)).collect()
    };

    Observation {
        init: records(&pod.spec.init_containers),
        containers: records(&pod.spec.containers),
        ephemeral: Vec::new(),
        started_at: clock::to_seconds(clock::now()),
        has_sandbox,
        ..Observation::default()
    }
}

/// Identifies a container of a pod by its kind and its index in the list of that kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Slot {
    Init(usize),
    Main(usize),
    Ephemeral(usize),
}

/// Everything about one pod that is shared by its tasks and by the agent's HTTP handlers, such as those for logs and
/// `exec`.
#[derive(Debug)]
pub(crate) struct PodState {
    pub(crate) pods: Arc<Pods>,
    pub(crate) sandbox: Box<dyn Sandbox>,
    pub(super) sandbox_state: watch::Sender<SandboxState>,
    /// Held while the sandbox is prepared.
    pub(super) preparing: tokio::sync::Mutex<()>,
    pub(crate) volumes: Volumes,
    /// Puts the calls of [`Self::change_files`] in order.
    changing_files: Arc<tokio::sync::Mutex<()>>,
    pub(super) assignment: watch::Receiver<Assignment>,
    pub(crate) logs: PodLogs,
    directory: PathBuf,
    /// The running containers, by name. Their supervisors own them.
    running: Mutex<BTreeMap<String, Weak<RunningContainer>>>,
    observed: watch::Sender<Observation>,
    /// How often each container had each result of each kind of probe.
    probe_counts: Mutex<BTreeMap<ProbeResult, u64>>,
}

/// The name of the container, the kind of probe, and the result.
pub(crate) type ProbeResult = (String, &'static str, &'static str);

impl PodState {
    pub(super) fn new(pods: Arc<Pods>, assignment: watch::Receiver<Assignment>, seen: Observation) -> Self {
        let pod = assignment.borrow().pod.clone();
        let directory = pods.directory.join(&pod.uid);
        let state = Self {
            sandbox: volumes::create_cleaner(&pod, &pods).unwrap_or_else(|| pods.runtime.sandbox(&pod, &directory)),
            sandbox_state: watch::Sender::new(SandboxState::Unknown),
            preparing: tokio::sync::Mutex::new(()),
            pods,
            volumes: Volumes::new(&directory),
            changing_files: Arc::default(),
            assignment,
            logs: PodLogs::new(&directory),
            directory,
            running: Mutex::default(),
            observed: watch::Sender::new(seen),
            probe_counts: Mutex::default(),
        };

        state.write(&state.observed.borrow());
        state
    }

    pub(crate) fn pod(&self) -> Arc<Pod> {
        self.assignment.borrow().pod.clone()
    }

    /// Returns the contents of the objects that the Pod refers to. `None` until the control plane has sent them.
    pub(crate) fn references(&self) -> Option<Arc<References>> {
        self.assignment.borrow().references.clone()
    }

    /// Returns a receiver of the pod's observed state.
    pub(crate) fn seen(&self) -> watch::Receiver<Observation> {
        self.observed.subscribe()
    }

    pub(super) fn profile(&self) -> &'static Profile {
        self.pods.runtime.profile()
    }

    pub(super) fn rules(&self) -> &'static dyn ContainerRules {
        self.pods.runtime.rules()
    }

    /// Returns the runtime's layout of volumes. `None` if pods have no files on the host.
    pub(super) fn volume_layout(&self) -> Option<&'static dyn VolumeLayout> {
        Some(self.pods.runtime.pod_host()?.layout)
    }

    /// Returns the object that mounts volumes and devices, if the runtime's containers have mounts.
    pub(super) fn mounter(&self) -> Option<&'static Mounter> {
        self.volume_layout()?.mounter()
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(super) fn node_fields<'a>(&'a self, pod: &'a Pod, layout: &'static dyn VolumeLayout) -> NodeFields<'a> {
        NodeFields {
            name: &pod.spec.node_name,
            address: self.pods.address,
            allocatable: &self.pods.allocatable,
            volumes: self.pods.volumes.root(),
            pod_address: self.address(),
            profile: self.profile(),
            rules: self.rules(),
            layout,
        }
    }

    /// Makes mounted volumes visible at the paths where backup tools look for the volumes of a kubelet.
    pub(super) fn show_volumes(&self, references: &References, paths: &VolumePaths) {
        if let Some(mounter) = self.mounter() {
            mounter.show_all(&self.pod(), &self.directory, references, paths);
        }
    }

    /// Changes the files of the pod's volumes. Changes run in the order of the calls, even if their futures are
    /// dropped.
    pub(super) async fn change_files<T: Send + 'static>(
        self: &Arc<Self>,
        change: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> io::Result<T> {
        let Some(mounter) = self.mounter() else { return Ok(change(self)) };

        let state = Arc::clone(self);
        let change = move || {
            let _span = state.pod().create_span().entered();
            change(&state)
        };
        mounter.run_change(&self.changing_files, change).await
    }

    /// The pod's own address, or else that of the node.
    pub(crate) fn address(&self) -> IpAddr {
        self.observed.borrow().address.unwrap_or(self.pods.address)
    }

    /// Begins to evict an active pod, and returns at once. Its task kills the containers and reports the Event. The pod
    /// then fails with the reason `Evicted`, and loses its volumes.
    pub(crate) fn evict(&self, message: String) {
        self.fail(Eviction { reason: EVICTED.to_owned(), message, ..Eviction::default() });
    }

    /// Begins to end an active pod because the host shuts down. The pod gets its own grace period, but at most `grace`.
    pub(crate) fn terminate(&self, grace: Duration) {
        let message = "Pod was terminated in response to imminent node shutdown.".to_owned();
        let grace_secs = grace.min(self.pod().grace()).as_secs();
        self.fail(Eviction { reason: TERMINATED.to_owned(), message, grace_secs, is_rejection: false });
    }

    /// Records why an active pod has to fail, unless a reason is recorded already. The pod's task then stops it.
    pub(super) fn fail(&self, eviction: Eviction) {
        self.change(|seen| {
            if seen.progress == Progress::Active {
                seen.eviction.get_or_insert(eviction);
            }
        });
    }

    pub(crate) fn probe_counts(&self) -> MutexGuard<'_, BTreeMap<ProbeResult, u64>> {
        self.probe_counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn running(&self, container: &str) -> Option<Arc<RunningContainer>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner).get(container)?.upgrade()
    }

    pub(super) fn set_running(&self, container: &str, running: Weak<RunningContainer>) {
        self.running.lock().unwrap_or_else(PoisonError::into_inner).insert(container.to_owned(), running);
    }

    /// Connects to a port of the pod.
    pub(crate) async fn dial(&self, address: Option<IpAddr>, port: u16) -> io::Result<TcpStream> {
        let running = self.observed.borrow().records().filter_map(ContainerRecord::run_id).collect();
        self.sandbox.dial(running, address, port).await
    }

    pub(super) fn report_event(&self, event_type: EventType, reason: &str, message: &str) {
        if let Some(host) = self.pods.runtime.pod_host() {
            host.events.report(&self.pod(), event_type, reason, message);
        }
    }

    /// Reports an Event about one container of the pod.
    pub(super) fn report_for(&self, container: &Container, event_type: EventType, reason: &str, message: &str) {
        if let Some(host) = self.pods.runtime.pod_host() {
            host.events.report_for(&self.pod(), &container.name, event_type, reason, message);
        }
    }

    pub(super) fn container(&self, slot: Slot) -> ContainerRecord {
        let seen = self.observed.borrow();
        match slot {
            Slot::Init(index) => seen.init[index].clone(),
            Slot::Main(index) => seen.containers[index].clone(),
            Slot::Ephemeral(index) => seen.ephemeral[index].clone(),
        }
    }

    /// Updates the state of a container. Nothing is written or published unless it changes.
    pub(super) fn update(&self, slot: Slot, change: impl FnOnce(&mut ContainerRecord)) {
        self.change(|seen| match slot {
            Slot::Init(index) => change(&mut seen.init[index]),
            Slot::Main(index) => change(&mut seen.containers[index]),
            Slot::Ephemeral(index) => change(&mut seen.ephemeral[index]),
        });
    }

    /// Returns the `Slot` of an ephemeral container. Adds a record for the container if it is new.
    pub(super) fn ephemeral(&self, container: &Container) -> Slot {
        let known = self.observed.borrow().ephemeral.iter().position(|record| record.name == container.name);
        if let Some(index) = known {
            return Slot::Ephemeral(index);
        }

        let mut index = 0;
        self.change(|seen| {
            index = seen.ephemeral.len();
            seen.ephemeral.push(ContainerRecord::waiting(container, "ContainerCreating"));
        });
        Slot::Ephemeral(index)
    }

    pub(super) fn set_progress(&self, progress: Progress) {
        self.change(|seen| seen.progress = progress);
    }

    /// Changes the observed state. The change is written to disk before the receivers of `seen` learn of it, because a
    /// receiver may report it to the control plane or delete the pod's directory.
    pub(super) fn change(&self, change: impl FnOnce(&mut Observation)) {
        self.observed.send_if_modified(|seen| {
            let before = seen.clone();
            change(seen);

            let has_changed = *seen != before;
            if has_changed {
                self.write(seen);
            }
            has_changed
        });
    }

    fn write(&self, seen: &Observation) {
        let Some(host) = self.pods.runtime.pod_host() else { return };

        let assignment = self.assignment.borrow();
        let pod = assignment.pod.object.clone();
        let placement_id = assignment.placement_id.clone();
        drop(assignment);

        let record = PodRecord { placement_id, pod, seen: seen.clone() };
        let encoded = serde_json::to_vec(&record).map_err(io::Error::other);
        let written = encoded.and_then(|bytes| host.write_record(&self.directory, &bytes));
        if let Err(error) = written {
            warn!(pod = %self.directory.display(), %error, "cannot write the state of a pod");
        }
    }
}
