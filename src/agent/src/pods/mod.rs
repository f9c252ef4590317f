//! The life of pods, for every [runtime](crate::runtime). Each pod has a task that runs its containers and publishes
//! their state. Nothing here uses the control plane.
//!
//! ```text
//! supervisor   order of init containers, sidecars and main containers; the deadline
//!  └─► container   start, restart with backoff, stop within the grace period
//!       ├─► config   environment, resources, volumes
//!       ├─► probe    probes and hooks
//!       └─► record   the state, in memory and on disk ──► status
//! ```

mod backoff;
mod config;
mod container;
mod environment;
mod probe;
mod record;
mod resources;
mod running;
pub(crate) mod status;
mod stop;
mod supervisor;
mod volumes;

pub(crate) use record::PodState;
pub(crate) use running::RunningContainer;
pub(crate) use stop::StopCause;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::warn;

use crate::assignment::Assignment;
use crate::durable;
use crate::events::EventReporter;
use crate::options::RestartBackoff;
use crate::pod::Pod;
use crate::pods::environment::NodeFields;
use crate::pods::record::PodRecord;
use crate::pods::status::Observation;
use crate::pods::stop::Stop;
use crate::runtime::Runtime;

/// A supervised pod. The containers keep running when it is dropped.
#[derive(Debug)]
pub(crate) struct PodHandle {
    pub(crate) assignment: watch::Sender<Assignment>,
    pub(crate) stop: watch::Sender<Option<Stop>>,
    pub(crate) observed: watch::Receiver<Observation>,
    /// Clients find the pod as long as it has a handle, also after its task has ended.
    _state: Arc<PodState>,
    pub(crate) task: JoinHandle<()>,
}

impl PodHandle {
    /// Stops the pod. Another call can shorten the grace period.
    pub(crate) fn stop(&self, grace: Duration, cause: StopCause) {
        self.stop.send_if_modified(|current| {
            let shortened = Stop::shortened(*current, grace, cause);
            *current = shortened.or(*current);
            shortened.is_some()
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
    /// Contains a directory for each persistent volume.
    pub(crate) volumes: PathBuf,
    pub(crate) address: IpAddr,
    /// Of the node, as Kubernetes quantities.
    pub(crate) capacity: Value,
    pub(crate) backoff: RestartBackoff,
    pub(crate) events: EventReporter,
    pub(crate) by_name: Mutex<BTreeMap<PodName, Weak<PodState>>>,
}

impl Pods {
    pub(crate) fn start(self: &Arc<Self>, assignment: Assignment) -> io::Result<PodHandle> {
        if self.runtime.runs_programs() {
            durable::private_directory(&self.directory.join(&assignment.pod.uid))?;
        }
        let seen = record::not_started(&assignment.pod);
        Ok(self.supervise(assignment, seen))
    }

    /// Resumes the pods that the previous run of the agent has left on disk.
    pub(crate) fn restore(self: &Arc<Self>) -> Vec<PodHandle> {
        let entries = std::fs::read_dir(&self.directory).ok().filter(|_| self.runtime.runs_programs());
        let mut pods = Vec::new();
        for entry in entries.into_iter().flatten().flatten() {
            let directory = entry.path();
            match PodRecord::read(&directory).and_then(|record| record.map(|record| self.resume(record)).transpose()) {
                Ok(Some(pod)) => pods.push(pod),
                // The pod was never started.
                Ok(None) => self.delete(&entry.file_name().to_string_lossy()),
                Err(error) => warn!(pod = %directory.display(), %error, "cannot resume a pod"),
            }
        }
        pods
    }

    fn resume(self: &Arc<Self>, record: PodRecord) -> io::Result<PodHandle> {
        let pod = Pod::parse(&record.pod).map_err(io::Error::other)?;
        let assignment = Assignment {
            placement_id: record.placement_id,
            terminating: false,
            tokens: Assignment::first_tokens(&pod),
            pod: Arc::new(pod),
            materials: None,
        };
        Ok(self.supervise(assignment, record.seen))
    }

    fn supervise(self: &Arc<Self>, assignment: Assignment, seen: Observation) -> PodHandle {
        let (assignment, stop) = (watch::Sender::new(assignment), watch::Sender::new(None));
        let state = Arc::new(PodState::new(Arc::clone(self), assignment.subscribe(), seen));
        let pod = state.pod();
        self.by_name().insert((pod.namespace.clone(), pod.name.clone()), Arc::downgrade(&state));
        let task = tokio::spawn(supervisor::run(Arc::clone(&state), stop.subscribe()));
        PodHandle { assignment, stop, observed: state.seen(), _state: state, task }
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
        let directory = self.directory.join(uid);
        if self.runtime.runs_programs()
            && let Err(error) = std::fs::remove_dir_all(&directory)
            && error.kind() != io::ErrorKind::NotFound
        {
            warn!(pod = %directory.display(), %error, "cannot delete the directory of a pod");
        }
    }

    fn node_fields<'a>(&'a self, pod: &'a Pod) -> NodeFields<'a> {
        let Self { address, capacity, volumes, .. } = self;
        NodeFields { name: &pod.spec.node_name, address: *address, capacity, volumes }
    }
}

/// Waits for the next change. Never completes once the sender is dropped: the agent stops and leaves the pod running.
pub(crate) async fn changed<T>(receiver: &mut watch::Receiver<T>) {
    if receiver.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}
