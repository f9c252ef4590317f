//! [`RunningContainer`]: one *run* of a container, from a start to its exit. The task that supervises the container,
//! its probes and the clients of `exec` and `attach` share it.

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
    /// The configuration of this run. If the container is a process of the host that was started before the agent
    /// restarted, the configuration is resolved again when it is first needed.
    pub(super) config: OnceLock<ContainerConfig>,
}

impl RunningContainer {
    /// Returns the configuration. Resolving it again after a restart of the agent fails while the ConfigMaps, Secrets
    /// and tokens of the pod are not available.
    pub(super) fn config(&self) -> Result<&ContainerConfig, StartError> {
        if let Some(config) = self.config.get() {
            return Ok(config);
        }

        let sources = config::prepare_sources(&self.state)?;
        let config = config::resolve(&self.state, &self.container, &sources)?;
        self.state.sandbox.mount(&self.container, &config)?;
        Ok(self.config.get_or_init(|| config))
    }

    /// Runs the command of a client in the container, with the container's environment.
    pub(crate) async fn exec(&self, arguments: &[String], terminal: bool, streams: Streams) -> io::Result<Exit> {
        let config = self.config().map_err(|error| io::Error::other(error.message))?;
        self.run.exec(Exec { arguments, environment: &config.environment, terminal, timeout: None }, streams).await
    }

    /// Connects a client to the input and output of the container.
    pub(crate) async fn attach(&self, streams: Streams) -> io::Result<()> {
        self.run.attach(streams).await
    }
}
