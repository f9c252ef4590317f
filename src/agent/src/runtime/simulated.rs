//! A runtime that runs nothing, for scale tests: an init container succeeds at once, and any other one at its first
//! signal.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use futures::future::{BoxFuture, FutureExt, err, ok, ready};
use quilt_streams::Streams;
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::pod::{Container, Pod};
use crate::runtime::{
    Adoption, Attempt, ContainerConfig, ContainerRun, Environment, Exec, Exit, RunId, Runtime, Sandbox, Signal,
    StartError, Usage, VolumePaths,
};

#[derive(Debug)]
pub(super) struct SimulatedRuntime;

impl Runtime for SimulatedRuntime {
    fn runs_programs(&self) -> bool {
        false
    }

    fn version(&self) -> String {
        format!("simulated://{}", env!("CARGO_PKG_VERSION"))
    }

    fn sandbox(&self, pod: &Pod, _directory: &Path) -> Box<dyn Sandbox> {
        let init = pod.spec.init_containers.iter().filter(|container| !Pod::is_sidecar(container));
        Box::new(SimulatedSandbox { uid: pod.uid.clone(), init: init.map(|init| init.name.clone()).collect() })
    }

    fn usage(&self, _running: Vec<RunId>) -> BoxFuture<'_, BTreeMap<String, Usage>> {
        ready(BTreeMap::new()).boxed()
    }
}

#[derive(Debug)]
struct SimulatedSandbox {
    uid: String,
    /// The containers that end by themselves.
    init: Vec<String>,
}

impl Sandbox for SimulatedSandbox {
    fn environment(&self, _container: &Container, _volumes: &VolumePaths) -> Environment {
        Environment::new()
    }

    fn mount(&self, _container: &Container, _config: &ContainerConfig) -> Result<(), StartError> {
        Ok(())
    }

    fn start<'a>(
        &'a self,
        attempt: Attempt<'a>,
        _config: &'a ContainerConfig,
    ) -> BoxFuture<'a, Result<Box<dyn ContainerRun>, StartError>> {
        let name = &attempt.container.name;
        let id = RunId { container_id: format!("simulated://{}-{name}", self.uid), process: None };
        let run: Box<dyn ContainerRun> =
            Box::new(SimulatedRun { id, has_exited: watch::Sender::new(self.init.contains(name)) });
        ok(run).boxed()
    }

    fn adopt<'a>(&'a self, _attempt: Attempt<'a>, _id: RunId) -> BoxFuture<'a, Adoption> {
        ready(Adoption::Lost).boxed()
    }

    fn dial(&self, _running: Vec<RunId>, _port: u16) -> BoxFuture<'_, io::Result<TcpStream>> {
        err(io::ErrorKind::Unsupported.into()).boxed()
    }
}

struct SimulatedRun {
    id: RunId,
    has_exited: watch::Sender<bool>,
}

impl ContainerRun for SimulatedRun {
    fn id(&self) -> RunId {
        self.id.clone()
    }

    fn wait(&self) -> BoxFuture<'_, Exit> {
        let mut has_exited = self.has_exited.subscribe();
        Box::pin(
            async move { has_exited.wait_for(|has_exited| *has_exited).await.map_or(Exit::Unknown, |_| Exit::Code(0)) },
        )
    }

    fn signal(&self, _signal: Signal) {
        self.has_exited.send_replace(true);
    }

    fn exec<'a>(&'a self, _command: Exec<'a>, _streams: Streams) -> BoxFuture<'a, io::Result<Exit>> {
        err(io::ErrorKind::Unsupported.into()).boxed()
    }

    fn attach(&self, _streams: Streams) -> BoxFuture<'_, io::Result<()>> {
        err(io::ErrorKind::Unsupported.into()).boxed()
    }
}
