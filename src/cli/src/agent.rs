//! `quiltd agent`: turns the flags into the options of the node agent, and runs it. `quiltd agent reset` removes what
//! an agent has left on its host.

mod node;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use quilt_agent::{AgentError, AgentOptions, ContainerOptions, OnShutdown, Reset, RuntimeKind, roots};
use quilt_host::config::Role;
use quilt_host::exit::{Failure, agent_error, hinted};
use quilt_host::tls::files;
use quilt_host::{output, signals};
use quilt_values::quantity::Quantity;

use crate::client::{duration, parse_listen, require_ca, tls_address};
use crate::confirm::Confirm;

/// The hidden subcommand by which the agent starts a *keeper*, the process that supervises one container.
pub(crate) const CONTAINER_KEEPER: &str = "container-keeper";

const DATA_DIR: &str = "/var/lib/quilt-agent";

/// Join this host to a Quilt cluster as a node, and run the pods scheduled on it.
///
/// The agent learns the addresses of all replicas of the control plane from any one of them, and fails over by itself.
/// Its identity is stored in the data directory: after a restart the host is the same node, and needs no join token.
#[derive(Debug, clap::Args)]
#[command(
    mut_args(|flag| Role::Agent.add_variable(flag)),
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "Examples:\n  quiltd agent --server https://cp-1:6443,https://cp-2:6443 --cluster default --join-token-file join.token --ca ca.crt\n  quiltd agent --server https://cp-1:6443 --cluster default --join-token-file join.token --ca ca.crt --runtime cri\n  quiltd agent --server https://cp-1:6443 --cluster default --ca ca.crt --runtime simulated --data-dir /var/lib/quilt-agent"
)]
pub(crate) struct Agent {
    #[command(subcommand)]
    command: Option<Command>,
    /// Configuration file, whose keys are these flags; /etc/quiltd/agent.yaml by default. The files in agent.d beside
    /// it override it.
    #[arg(id = quilt_host::config::FILE_FLAG, long = "config", value_name = "FILE")]
    _config: Option<PathBuf>,
    /// URL of a replica's API; several are separated by commas, or the flag is repeated.
    #[arg(long, required = true, value_delimiter = ',', value_name = "URL", value_parser = tls_address)]
    server: Vec<String>,
    /// ID of the Quilt cluster to join; `default` is the built-in one.
    #[arg(long, required = true, value_name = "ID")]
    cluster: Option<String>,
    /// File with a join token, as printed by quiltd cluster join-token; needed for the first start only.
    #[arg(long, value_name = "FILE")]
    join_token_file: Option<PathBuf>,
    /// CA certificate of the control plane, PEM. A DNS name in --server with a public certificate needs none: the CAs
    /// of the system or those in `SSL_CERT_FILE` verify it.
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Name of the node; the hostname by default.
    #[arg(long, visible_alias = "node-name", value_name = "NAME")]
    name: Option<String>,
    /// Directory for the node's identity, its pods and their logs.
    #[arg(long, default_value = DATA_DIR, value_name = "DIR")]
    data_dir: PathBuf,
    /// How containers run: process, simulated, or cri for containers from images.
    #[arg(long, value_enum, default_value_t = Runtime::Process)]
    runtime: Runtime,
    /// IP address of the node; detected by default.
    #[arg(long, visible_alias = "node-ip", value_name = "IP")]
    address: Option<IpAddr>,
    /// Port on which the agent serves container logs and connections to containers; 0 picks a free port.
    #[arg(long, default_value_t = 0, value_name = "PORT")]
    kubelet_port: u16,
    /// Address to serve the agent's /metrics on over plain HTTP, without credentials.
    #[arg(long, value_parser = parse_listen, value_name = "IP:PORT")]
    metrics_listen: Option<std::net::SocketAddr>,
    /// What to do with running pods when the agent stops.
    #[arg(long, value_enum, default_value_t = Shutdown::Leave)]
    on_shutdown: Shutdown,
    #[command(flatten)]
    node: node::NodeFlags,
    #[command(flatten)]
    containers: ContainerFlags,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Remove all that a stopped agent has made on this host: its pods, images, network and data.
    ///
    /// The data of PersistentVolumeClaims on this node is deleted too. The node stays in its cluster until you run
    /// kubectl delete node.
    #[command(after_help = "Examples:\n  quiltd agent reset\n  quiltd agent reset --data-dir edge-1 --yes")]
    Reset {
        /// Data directory of the agent.
        #[arg(long, default_value = DATA_DIR, value_name = "DIR")]
        data_dir: PathBuf,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "With --runtime cri")]
struct ContainerFlags {
    /// Socket of a container runtime that runs already; by default the agent starts a containerd of its own.
    #[arg(long, value_name = "PATH", value_parser = socket_path)]
    cri_socket: Option<PathBuf>,
    /// File with the mirrors, CAs and logins of registries, in the format of k3s' registries.yaml.
    #[arg(long, value_name = "FILE")]
    registries_file: Option<PathBuf>,
    /// Name of the link that has the first address of the node's subnet; quilt0 by default.
    #[arg(long, value_name = "NAME")]
    bridge_name: Option<String>,
    /// Port of the DNS server for pods, on the first address of the node's subnet; 1053 by default.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    dns_port: Option<u16>,
    /// Limit for the total traffic that pods send off the node, in Mbit/s; 0, the default, means no limit.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(..=1_000_000))]
    egress_limit_mbit: Option<u32>,
    /// Use VXLAN also to nodes on the same link, for networks that drop packets with the addresses of pods.
    #[arg(long)]
    force_vxlan: bool,
    /// UDP port for WireGuard, if the cluster uses it; 51820 by default.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    wireguard_port: Option<u16>,
    /// MTU of new pods; by default that of the node's link, less 50 for VXLAN or 80 for WireGuard.
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u16).range(576..))]
    mtu: Option<u16>,
    /// Sysctls that pods may set besides the safe ones, such as `net.core.somaxconn,kernel.msg*`.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = node::parse_sysctl)]
    allowed_unsafe_sysctls: Vec<String>,
    /// Apply no seccomp profile to containers that name none, as a kubelet does by default.
    #[arg(long)]
    no_default_seccomp: bool,
    /// File with the name servers and search domains for pods, in place of /etc/resolv.conf.
    #[arg(long, value_name = "FILE")]
    resolv_conf: Option<PathBuf>,
    /// Thresholds at which pods are evicted; by default
    /// `memory.available<100Mi,nodefs.available<5%,nodefs.inodesFree<5%`, and at least 1.25 GiB on the disk of a replica.
    /// Empty for never.
    #[arg(long, value_name = "THRESHOLDS")]
    eviction_hard: Option<String>,
    /// Remove unused images when their disk is this full; 85 by default, and 100 for never.
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(1..=100))]
    image_gc_threshold: Option<u8>,
    /// Resources that are reserved for the host and that pods cannot request, such as
    /// `cpu=500m,memory=1Gi,ephemeral-storage=5Gi`.
    #[arg(long, value_name = "AMOUNTS", value_delimiter = ',', value_parser = reserved_amount)]
    system_reserved: Vec<(String, Quantity)>,
    /// When the host shuts down, or the agent stops with --on-shutdown stop, end all pods within this time, so that
    /// they are replaced at once. By default pods start again with the host. Keep the time below the systemd unit's
    /// `TimeoutStopSec`.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    shutdown_grace_period: Option<Duration>,
}

fn reserved_amount(text: &str) -> Result<(String, Quantity), String> {
    let known = text.trim().split_once('=').filter(|(name, _)| ["cpu", "memory", "ephemeral-storage"].contains(name));
    let (name, amount) = known.ok_or("expected cpu, memory or ephemeral-storage with an amount, such as memory=1Gi")?;
    let amount = amount.parse::<Quantity>().ok().filter(|amount| !amount.is_negative());
    Ok((name.to_owned(), amount.ok_or("expected a quantity such as 500m or 1Gi")?))
}

/// Parses the path of a Unix socket. Also takes the form of a kubelet's flag, `unix:///run/crio/crio.sock`.
fn socket_path(text: &str) -> Result<PathBuf, String> {
    let path = text.strip_prefix("unix://").unwrap_or(text);
    if path.is_empty() || path.contains("://") {
        return Err("expected the path of a Unix socket, such as /run/containerd/containerd.sock".into());
    }
    Ok(path.into())
}

impl ContainerFlags {
    fn options(self, runtime: RuntimeKind) -> anyhow::Result<ContainerOptions> {
        let flags = [
            ("--cri-socket", self.cri_socket.is_some()),
            ("--registries-file", self.registries_file.is_some()),
            ("--bridge-name", self.bridge_name.is_some()),
            ("--dns-port", self.dns_port.is_some()),
            ("--egress-limit-mbit", self.egress_limit_mbit.is_some()),
            ("--force-vxlan", self.force_vxlan),
            ("--wireguard-port", self.wireguard_port.is_some()),
            ("--mtu", self.mtu.is_some()),
            ("--allowed-unsafe-sysctls", !self.allowed_unsafe_sysctls.is_empty()),
            ("--no-default-seccomp", self.no_default_seccomp),
            ("--resolv-conf", self.resolv_conf.is_some()),
            ("--eviction-hard", self.eviction_hard.is_some()),
            ("--image-gc-threshold", self.image_gc_threshold.is_some()),
            ("--system-reserved", !self.system_reserved.is_empty()),
            ("--shutdown-grace-period", self.shutdown_grace_period.is_some()),
        ];
        if let Some((flag, _)) = flags.iter().find(|(_, is_given)| *is_given && runtime != RuntimeKind::Cri) {
            let error = Failure::Usage(format!("{flag} has no effect without --runtime cri"));
            return Err(hinted(error, format!("add --runtime cri, or leave out {flag}")));
        }

        let default = ContainerOptions::default();
        Ok(ContainerOptions {
            socket: self.cri_socket,
            registries_file: self.registries_file,
            bridge_name: self.bridge_name.unwrap_or(default.bridge_name),
            dns_port: self.dns_port.unwrap_or(default.dns_port),
            egress_limit_mbit: self.egress_limit_mbit.unwrap_or(default.egress_limit_mbit),
            force_vxlan: self.force_vxlan,
            wireguard_port: self.wireguard_port.unwrap_or(default.wireguard_port),
            mtu: self.mtu,
            unsafe_sysctls: self.allowed_unsafe_sysctls,
            has_default_seccomp: !self.no_default_seccomp,
            resolv_conf: self.resolv_conf,
            eviction_hard: self.eviction_hard,
            reserved: self.system_reserved.into_iter().collect(),
            shutdown_grace: self.shutdown_grace_period,
            image_gc_threshold_percent: self.image_gc_threshold.unwrap_or(default.image_gc_threshold_percent),
        })
    }
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Runtime {
    /// Run each container as a supervised process of this host; images are not pulled.
    Process,
    /// Run nothing, and report pods as if they ran.
    Simulated,
    /// Run containers from images, with a network for pods and Services; needs root and containerd.
    Cri,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Shutdown {
    /// Leave the pods running; the agent finds them again when it restarts.
    Leave,
    /// Terminate the pods, within their grace period.
    Stop,
}

impl Agent {
    pub(crate) fn run(self, directives: &str) -> anyhow::Result<()> {
        if let Some(Command::Reset { data_dir, confirm }) = self.command {
            return reset(&data_dir, confirm);
        }

        super::start_service(directives)?;
        let mut options = self.options()?;
        quilt_host::restart::program::offer_to_agent(&mut options);

        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        let result = runtime.block_on(quilt_agent::run(options, signals::termination()));
        runtime.shutdown_timeout(Duration::from_secs(1));
        result.map_err(agent_error)
    }

    /// Fails if the agent could not start with these flags. It makes only those checks that are possible while an agent
    /// is still running on this host.
    pub(super) fn check(self) -> anyhow::Result<()> {
        let options = self.options()?;
        let ca_pem = options.ca_file.as_deref().map(files::read).transpose()?;
        roots::load(ca_pem.as_deref().unwrap_or(roots::SYSTEM_LINE)).context("--ca")?;
        quilt_agent::StoredNode::check_name(&options).map_err(agent_error)?;
        if options.runtime == RuntimeKind::Cri {
            quilt_agent::check_host(&options.containers).map_err(agent_error)?;
        }
        Ok(())
    }

    pub(super) fn options(self) -> anyhow::Result<AgentOptions> {
        require_ca(self.ca.as_deref(), &self.server)?;
        // clap requires `--cluster` unless there is a subcommand, so the default is never used.
        let cluster = self.cluster.unwrap_or_default();

        let mut options = AgentOptions::new(self.server, cluster, PathBuf::new(), self.data_dir);
        options.ca_file = self.ca;
        options.join_token_file = self.join_token_file;
        self.node.fill_options(&mut options)?;
        options.name = self.name;
        options.address = self.address;
        options.kubelet_port = self.kubelet_port;
        options.metrics_listen = self.metrics_listen;
        options.keeper = Some(vec![std::env::current_exe()?.into(), CONTAINER_KEEPER.into()]);
        options.runtime = match self.runtime {
            Runtime::Process => RuntimeKind::Process,
            Runtime::Simulated => RuntimeKind::Simulated,
            Runtime::Cri => RuntimeKind::Cri,
        };
        options.containers = self.containers.options(options.runtime)?;
        options.on_shutdown = match self.on_shutdown {
            Shutdown::Leave => OnShutdown::LeavePods,
            Shutdown::Stop => OnShutdown::StopPods,
        };

        options.check().map_err(agent_error)?;
        Ok(options)
    }
}

fn reset(data_dir: &Path, confirm: Confirm) -> anyhow::Result<()> {
    let opened = Reset::open(data_dir).map_err(|error| match error {
        AgentError::DirectoryInUse { .. } => hinted(
            Failure::Refused(format!("the agent of {} is running", data_dir.display())),
            "stop it first; under systemd with systemctl disable --now quiltd-agent",
        ),
        AgentError::NoDataDirectory { .. } => {
            hinted(Failure::Refused(error.to_string()), error.hint().unwrap_or_default())
        }
        error => agent_error(error),
    })?;
    let Some(reset) = opened else {
        output::line(&format!("nothing to remove: {} has no data of an agent", data_dir.display()));
        return Ok(());
    };

    let directory = data_dir.display();
    let pods = reset.pods();
    let claims = reset.claims();
    confirm.ask(&format!(
        "Remove the agent of {directory} from this host, with its Pods ({pods}) and the data of its claims ({claims})?"
    ))?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(reset.run(output::line)).map_err(agent_error)
}
