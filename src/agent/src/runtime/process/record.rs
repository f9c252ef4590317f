//! [`PodState`]: the state of a pod, both in memory and on disk, where the next run of the agent finds it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::watch;
use tracing::warn;

use crate::assignment::Assignment;
use crate::clock;
use crate::durable;
use crate::logs::PodLogs;
use crate::pod::{Container, Pod};
use crate::runtime::process::ProcessConfig;
use crate::runtime::process::launch::Launch;
use crate::runtime::process::volumes::Volumes;
use crate::status::{ContainerRecord, Observation, Progress};

const FILE: &str = "pod.json";

/// The file `pod.json`.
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

/// The state of a new pod.
pub(super) fn not_started(pod: &Pod) -> Observation {
    let waiting = if pod.spec.init_containers.is_empty() { "ContainerCreating" } else { "PodInitializing" };
    let records = |containers: &[Container]| {
        containers.iter().map(|container| ContainerRecord::waiting(container, waiting)).collect()
    };
    Observation {
        init: records(&pod.spec.init_containers),
        containers: records(&pod.spec.containers),
        ephemeral: Vec::new(),
        started_at: clock::to_seconds(clock::now()),
        progress: Progress::Active,
    }
}

/// The index of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Slot {
    Init(usize),
    Main(usize),
    Ephemeral(usize),
}

#[derive(Debug)]
pub(super) struct PodState {
    pub(super) config: Arc<ProcessConfig>,
    pub(super) directory: PathBuf,
    pub(super) logs: PodLogs,
    pub(super) volumes: Volumes,
    /// How the running containers were started, by name. Empty for those that a previous run of the agent has started.
    launches: Mutex<BTreeMap<String, Launch>>,
    /// Keep the standard input of containers with `stdinOnce` open, by name.
    inputs: Mutex<BTreeMap<String, File>>,
    assignment: watch::Receiver<Assignment>,
    observed: watch::Sender<Observation>,
    /// Serializes writes of the file, so that an older state never replaces a newer one.
    writing: Mutex<()>,
}

impl PodState {
    pub(super) fn new(
        config: Arc<ProcessConfig>,
        directory: PathBuf,
        assignment: watch::Receiver<Assignment>,
        seen: Observation,
        logs: PodLogs,
    ) -> (Self, watch::Receiver<Observation>) {
        let (observed, receiver) = watch::channel(seen);
        let volumes = Volumes::new(&directory);
        let state = Self {
            config,
            directory,
            logs,
            volumes,
            launches: Mutex::default(),
            inputs: Mutex::default(),
            assignment,
            observed,
            writing: Mutex::new(()),
        };
        state.write();
        (state, receiver)
    }

    pub(super) fn pod(&self) -> Arc<Pod> {
        self.assignment.borrow().pod.clone()
    }

    pub(super) fn set_launch(&self, container: &str, launch: Launch) {
        self.launches.lock().unwrap_or_else(PoisonError::into_inner).insert(container.to_owned(), launch);
    }

    pub(super) fn launch(&self, container: &str) -> Option<Launch> {
        self.launches.lock().unwrap_or_else(PoisonError::into_inner).get(container).cloned()
    }

    /// Sets or closes the agent's end of a container's standard input.
    pub(super) fn set_input(&self, container: &str, input: Option<File>) {
        let mut inputs = self.inputs.lock().unwrap_or_else(PoisonError::into_inner);
        match input {
            Some(input) => inputs.insert(container.to_owned(), input),
            None => inputs.remove(container),
        };
    }

    pub(super) fn assignment(&self) -> Assignment {
        self.assignment.borrow().clone()
    }

    pub(super) fn seen(&self) -> watch::Receiver<Observation> {
        self.observed.subscribe()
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

    /// The index of an ephemeral container, which is new or was added before.
    pub(super) fn ephemeral(&self, container: &Container) -> Slot {
        let known = self.observed.borrow().ephemeral.iter().position(|record| record.name == container.name);
        Slot::Ephemeral(known.unwrap_or_else(|| {
            let mut index = 0;
            self.change(|seen| {
                index = seen.ephemeral.len();
                seen.ephemeral.push(ContainerRecord::waiting(container, "ContainerCreating"));
            });
            index
        }))
    }

    pub(super) fn set_progress(&self, progress: Progress) {
        self.change(|seen| seen.progress = progress);
    }

    fn change(&self, change: impl FnOnce(&mut Observation)) {
        let changed = self.observed.send_if_modified(|seen| {
            let before = seen.clone();
            change(seen);
            *seen != before
        });
        if changed {
            self.write();
        }
    }

    fn write(&self) {
        let _guard = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let (placement_id, pod) = {
            let assignment = self.assignment.borrow();
            (assignment.placement_id.clone(), assignment.pod.object.clone())
        };
        let record = PodRecord { placement_id, pod, seen: self.observed.borrow().clone() };
        let written = serde_json::to_vec(&record)
            .map_err(io::Error::other)
            .and_then(|bytes| durable::replace_unsynced(&self.directory.join(FILE), &bytes));
        if let Err(error) = written {
            warn!(pod = %self.directory.display(), %error, "cannot write the state of a pod");
        }
    }
}
