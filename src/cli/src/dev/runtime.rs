//! How the Pods of a development control plane run, and what `--runtime auto` chooses.

use std::path::Path;

use clap::ValueEnum;
use quilt_agent::ContainerOptions;
use quilt_host::exit::{self, Failure, Hinted, agent_error};
use quilt_host::output;
use quilt_host::tls::files;

use crate::dev::layout::{Directory, agent_dir};
use crate::dev::network::Network;
use crate::dev::{Options, leftovers};

/// The name of the file that stores the runtime of the last start in a directory.
const FILE: &str = "runtime";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RuntimeChoice {
    /// Run each container as a process of this host; images are not pulled.
    Process,
    /// Run nothing, and report pods as if they ran.
    Simulated,
    /// Run containers from images, with each agent in a network namespace; needs root and containerd.
    Cri,
    /// Use cri if this host can run containers, and process otherwise.
    Auto,
}

pub(crate) enum Runtime {
    Process,
    Simulated,
    Cri(Network),
}

impl Runtime {
    /// Chooses the runtime, and for containers creates their network. Without `--runtime`, a directory keeps the
    /// runtime that it had.
    pub(crate) async fn prepare(options: &Options, dir: &Directory) -> anyhow::Result<Self> {
        let before = remembered(&dir.path);
        let choice = options.runtime.or(before).unwrap_or(RuntimeChoice::Process);
        let containers = ContainerOptions { registries_file: options.registries_file.clone(), ..Default::default() };
        if containers.registries_file.is_some() && !choice.wants_containers() {
            return Err(Failure::Usage("--registries-file has no effect without containers".into()))
                .hint("add --runtime cri or --runtime auto");
        }
        containers.check().map_err(agent_error)?;

        if options.agents == 0 {
            return Ok(Self::Process);
        }

        let create_network = || {
            quilt_agent::check_host(&containers).map_err(agent_error)?;
            Network::create(dir, options.agents)
        };
        let runtime = match choice {
            RuntimeChoice::Process => Self::Process,
            RuntimeChoice::Simulated => Self::Simulated,
            RuntimeChoice::Cri => Self::Cri(create_network()?),
            RuntimeChoice::Auto => create_network().map(Self::Cri).unwrap_or_else(|error| {
                let why = exit::text(&error).replace("\nhint: ", ". To change that, ").replace('\n', " ");
                output::note(&format!("Pods are processes, and images are not pulled: {why}"));
                Self::Process
            }),
        };

        // If the last run in this directory used containers and this run does not, remove the agents' containers. Even
        // after a reboot, the agents' data directories still have the records of those containers.
        if before == Some(RuntimeChoice::Cri) && runtime.network().is_none() {
            leftovers::remove_containers((1..=options.agents).map(|n| agent_dir(&dir.path, n))).await?;
        }
        Ok(runtime)
    }

    pub(crate) fn remember(&self, dir: &Path) -> anyhow::Result<()> {
        files::write_private(&dir.join(FILE), self.name().as_bytes())
    }

    /// Returns the runtime's name, as `--runtime` takes it.
    pub(crate) const fn name(&self) -> &'static str {
        match self {
            Self::Process => "process",
            Self::Simulated => "simulated",
            Self::Cri(_) => "cri",
        }
    }

    pub(crate) const fn network(&self) -> Option<&Network> {
        match self {
            Self::Cri(network) => Some(network),
            Self::Process | Self::Simulated => None,
        }
    }
}

impl RuntimeChoice {
    pub(crate) const fn wants_containers(self) -> bool {
        matches!(self, Self::Cri | Self::Auto)
    }
}

fn remembered(dir: &Path) -> Option<RuntimeChoice> {
    RuntimeChoice::from_str(&std::fs::read_to_string(dir.join(FILE)).ok()?, false).ok()
}
