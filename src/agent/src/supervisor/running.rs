//! [`RunningContainer`]: a run of a container, for its supervisor, its probes and clients.

use std::io;
use std::sync::{Arc, OnceLock};

use quilt_streams::Streams;

use crate::pod::Container;
use crate::runtime::{ContainerConfig, ContainerRun, Exec, Exit, StartError};
use crate::supervisor::config;
use crate::supervisor::record::{PodState, Slot};

pub(crate) struct RunningContainer {
    pub(crate) state: Arc<PodState>,
    pub(super) slot: Slot,
    pub(super) container: Container,
    pub(super) run: Box<dyn ContainerRun>,
    /// That of an adopted process is resolved again when it is needed.
    pub(super) config: OnceLock<ContainerConfig>,
}

impl RunningContainer {
    /// After a restart of the agent, this fails until the control plane has sent the pod again.
    pub(super) fn config(&self) -> Result<&ContainerConfig, StartError> {
        if let Some(config) = self.config.get() {
            return Ok(config);
        }
        let config = config::resolve(&self.state, &self.container, &config::sources(&self.state)?)?;
        self.state.sandbox.mount(&self.container, &config)?;
        Ok(self.config.get_or_init(|| config))
    }

    /// See [`ContainerRun::exec`].
    pub(crate) async fn exec(&self, arguments: &[String], terminal: bool, streams: Streams) -> io::Result<Exit> {
        let config = self.config().map_err(|error| io::Error::other(error.message))?;
        self.run.exec(Exec { arguments, environment: &config.environment, terminal, timeout: None }, streams).await
    }

    /// See [`ContainerRun::attach`].
    pub(crate) async fn attach(&self, streams: Streams) -> io::Result<()> {
        self.run.attach(streams).await
    }
}
