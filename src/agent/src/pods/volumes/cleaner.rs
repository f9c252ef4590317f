//! Runs the Pod that deletes the data of a released claim, on a node with real containers.
//!
//! That Pod names no image, and the node may reach no registry. So the agent deletes the directory itself, and the
//! container ends as if it had done so.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use futures::future::{BoxFuture, FutureExt, err, ready};
use quilt_objects::well_known::NO_IMAGE;
use quilt_streams::Streams;
use tokio::net::TcpStream;

use crate::pod::{Container, Pod};
use crate::pods::Pods;
use crate::pods::volumes::{persistent, released, tree};
use crate::runtime::{
    Adoption, Attempt, ContainerConfig, ContainerRun, Environment, Exec, Exit, RunId, Sandbox, Signal, StartError,
    VolumePaths,
};

/// The persistent volume that the Pod is there to delete, if it is such a Pod.
pub(crate) fn cleaned_volume(pod: &Pod) -> Option<&str> {
    let [volume] = pod.spec.volumes.as_slice() else { return None };
    released(volume, pod).filter(|_| pod.spec.containers.iter().all(|container| container.image == NO_IMAGE))
}

/// The sandbox of such a Pod; `None` for every other one.
pub(in crate::pods) fn cleaner(pod: &Pod, pods: &Pods) -> Option<Box<dyn Sandbox>> {
    let directory = persistent(cleaned_volume(pod)?, &pods.volumes).ok()?;
    pods.runtime.isolates().then(|| Box::new(Cleaner { uid: pod.uid.clone(), directory }) as _)
}

#[derive(Debug, Clone)]
struct Cleaner {
    uid: String,
    directory: PathBuf,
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
        let directory = self.directory.clone();
        Box::pin(async move {
            tokio::task::spawn_blocking(move || tree::delete(&directory)).await.map_err(io::Error::other)??;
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

/// The directory is deleted by now.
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
