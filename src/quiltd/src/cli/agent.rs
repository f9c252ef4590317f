//! `quiltd agent`: the node agent.

use std::net::IpAddr;
use std::path::PathBuf;

use quilt_agent::{AgentOptions, OnShutdown, RuntimeKind};

use crate::cli::client::tls_address;
use crate::exit::hinted;
use crate::{log, signals};

/// Hidden subcommand by which the agent starts the keeper of a container.
pub(crate) const CONTAINER_KEEPER: &str = "container-keeper";

/// Join this host to a Quilt cluster as a node, and run the pods scheduled on it.
///
/// The agent learns all replicas from any one of them, and fails over by itself. Its identity is stored in the data
/// directory: after a restart it is the same node, and needs no join token.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd agent --server https://cp-1:6443,https://cp-2:6443 --cluster default --join-token-file join.token --ca ca.crt\n  quiltd agent --server https://cp-1:6443 --cluster default --ca ca.crt --runtime simulated --data-dir /var/lib/quilt-agent"
)]
pub(crate) struct Agent {
    /// URL of a replica's API; several are separated by commas, or the flag is repeated.
    #[arg(long, required = true, value_delimiter = ',', value_name = "URL", value_parser = tls_address)]
    server: Vec<String>,
    /// ID of the Quilt cluster to join; `default` is the built-in one.
    #[arg(long, value_name = "ID")]
    cluster: String,
    /// File with a join token, as printed by quiltd cluster join-token; needed for the first start only.
    #[arg(long, value_name = "FILE")]
    join_token_file: Option<PathBuf>,
    /// CA certificate of the control plane, PEM.
    #[arg(long, value_name = "FILE")]
    ca: PathBuf,
    /// Name of the node; the hostname by default.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Directory for the node's identity, its pods and their logs.
    #[arg(long, default_value = "/var/lib/quilt-agent", value_name = "DIR")]
    data_dir: PathBuf,
    /// Container runtime.
    #[arg(long, value_enum, default_value_t = Runtime::Process)]
    runtime: Runtime,
    /// IP address of the node; detected by default.
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// Port for logs of containers and connections to them; 0 picks a free one.
    #[arg(long, default_value_t = 0, value_name = "PORT")]
    kubelet_port: u16,
    /// What to do with running pods when the agent stops.
    #[arg(long, value_enum, default_value_t = Shutdown::Leave)]
    on_shutdown: Shutdown,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Runtime {
    /// Run each container as a supervised process of this host; images are not pulled.
    Process,
    /// Run nothing, and report pods as if they ran.
    Simulated,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Shutdown {
    /// Leave them running; the agent finds them again when it restarts.
    Leave,
    /// Terminate them, within their grace period.
    Stop,
}

impl Agent {
    pub(crate) fn run(self, directives: &str) -> anyhow::Result<()> {
        signals::handle_sighup()?;
        log::start(directives)?;
        let mut options = AgentOptions::new(self.server, self.cluster, self.ca, self.data_dir);
        options.join_token_file = self.join_token_file;
        options.name = self.name;
        options.address = self.address;
        options.kubelet_port = self.kubelet_port;
        options.keeper = Some(vec![std::env::current_exe()?.into(), CONTAINER_KEEPER.into()]);
        options.runtime = match self.runtime {
            Runtime::Process => RuntimeKind::Process,
            Runtime::Simulated => RuntimeKind::Simulated,
        };
        options.on_shutdown = match self.on_shutdown {
            Shutdown::Leave => OnShutdown::LeavePods,
            Shutdown::Stop => OnShutdown::StopPods,
        };
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        let result = runtime.block_on(quilt_agent::run(options, signals::termination()));
        runtime.shutdown_timeout(std::time::Duration::from_secs(1));
        result.map_err(|error| match error.hint().map(str::to_owned) {
            Some(hint) => hinted(error, hint),
            None => error.into(),
        })
    }
}
