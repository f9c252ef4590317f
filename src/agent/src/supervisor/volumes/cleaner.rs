//! Runs a *cleaner* Pod, which the control plane creates to delete the directory of a released PersistentVolume.
//!
//! That Pod names no image, and the node may reach no registry. So the agent deletes the directory itself, and the
//! container ends as if it had done so.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt, err, ready};
use quilt_streams::Streams;
use quilt_values::well_known::NO_IMAGE;
use tokio::net::TcpStream;

use crate::pod::{Container, Pod};
use crate::runtime::{
    Adoption, Attempt, ContainerConfig, ContainerRun, Environment, Exec, Exit, RunId, Sandbox, Signal, StartError,
    StartReason, VolumePaths,
};
use crate::supervisor::observation::Progress;
use crate::supervisor::volumes::locate::find_released_volume;
use crate::supervisor::{PodState, Pods};

/// Returns the name of the PersistentVolume that the Pod has to delete, if it is a cleaner Pod.
pub(crate) fn cleaned_volume(pod: &Pod) -> Option<&str> {
    let [volume] = pod.spec.volumes.as_slice() else { return None };
    let released = find_released_volume(volume, pod)?;

    let has_no_image = pod.spec.containers.iter().all(|container| container.image == NO_IMAGE);
    has_no_image.then_some(released)
}

/// Returns the sandbox for a cleaner Pod. Returns `None` for every other Pod.
pub(in crate::supervisor) fn create_cleaner(pod: &Pod, pods: &Arc<Pods>) -> Option<Box<dyn Sandbox>> {
    // A container runtime without a `pod_host` only simulates pods. It simulates a cleaner Pod too, and deletes
    // nothing.
    pods.runtime.pod_host()?;

    let volume = cleaned_volume(pod)?.to_owned();
    Some(Box::new(Cleaner { uid: pod.uid.clone(), volume, pods: Arc::clone(pods) }))
}

#[derive(Clone)]
struct Cleaner {
    uid: String,
    volume: String,
    pods: Arc<Pods>,
}

impl std::fmt::Debug for Cleaner {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "the cleaner of {}", self.volume)
    }
}

/// Returns the name of an active Pod that uses the volume directory named `handle`. Such a Pod may still run although
/// its PersistentVolumeClaim is gone, if the Pod was deleted by force.
pub(super) fn find_user(pods: &Pods, handle: &str) -> Option<String> {
    let uses = |state: &Arc<PodState>| {
        let references = state.references().unwrap_or_default();
        state.seen().borrow().progress == Progress::Active && references.directories().any(|it| it.name == handle)
    };
    pods.all().into_iter().find(uses).map(|state| state.pod().name.clone())
}

impl Sandbox for Cleaner {
    fn environment(&self, _container: &Container, _volumes: &VolumePaths) -> Environment {
        Environment::new()
    }

    fn start<'a>(
        &'a self,
        _attempt: Attempt<'a>,
        _config: &'a ContainerConfig,
    ) -> BoxFuture<'a, Result<Box<dyn ContainerRun>, StartError>> {
        let find_user = |handle: &str| find_user(&self.pods, handle);
        Box::pin(async move {
            let waits = |error| StartError {
                reason: StartReason::Creating,
                message: format!("the data is not deleted yet: {error}"),
            };
            self.pods.volumes.delete(&self.volume, find_user).await.map_err(waits)?;
            Ok(Box::new(self.clone()) as _)
        })
    }

    fn adopt<'a>(&'a self, _attempt: Attempt<'a>, _id: RunId) -> BoxFuture<'a, Adoption> {
        ready(Adoption::Running(Box::new(self.clone()))).boxed()
    }

    fn dial(&self, _running: Vec<RunId>, _address: Option<IpAddr>, _port: u16) -> BoxFuture<'_, io::Result<TcpStream>> {
        err(io::ErrorKind::Unsupported.into()).boxed()
    }
}

/// The container exits at once, because `start` has already deleted the directory.
impl ContainerRun for Cleaner {
    fn id(&self) -> RunId {
        RunId { container_id: format!("agent://{}", self.uid), process: None }
    }

    fn wait(&self) -> BoxFuture<'_, Exit> {
        ready(Exit::Code(0)).boxed()
    }

    fn signal(&self, _signal: Signal) {}

    fn exec<'a>(&'a self, _command: Exec<'a>, _streams: Streams) -> BoxFuture<'a, io::Result<Exit>> {
        err(io::ErrorKind::Unsupported.into()).boxed()
    }

    fn attach(&self, _streams: Streams) -> BoxFuture<'_, io::Result<()>> {
        err(io::ErrorKind::Unsupported.into()).boxed()
    }
}
