//! The command line of `quiltd dev`, which runs a development control plane on this host.

use std::path::PathBuf;

use quilt_host::{log, signals};

use crate::dev::{self, Options, RuntimeChoice};
use crate::server::authentication::LoginFlags;

/// Run a development control plane on this host: several replicas and agents, with real TLS and Raft on loopback.
///
/// Prints `ready` on a line of its own once every replica is ready; Ctrl-C stops everything. `DIR/dev.json` lists
/// addresses, process IDs and keys for other programs; `. DIR/env` points a shell's kubectl and quiltd at this control
/// plane. Less strict than production: the keys of all replicas are in one directory, and plain HTTP is served on
/// loopback.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd dev\n  quiltd dev --runtime auto\n  quiltd dev --replicas 5 --agents 0 --dir ./cluster --restart"
)]
pub(crate) struct Dev {
    /// Number of replicas.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9), value_name = "N")]
    replicas: u16,
    /// Number of agents.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(0..=50), value_name = "N")]
    agents: u16,
    /// Directory for all data; by default a temporary one that is removed at the end.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Delete the data of an earlier run in DIR first.
    #[arg(long, requires = "dir")]
    fresh: bool,
    /// Restart a replica or an agent when it exits.
    #[arg(long)]
    restart: bool,
    /// How Pods run: process, simulated, cri for containers, or auto for containers where this host allows them. By
    /// default the runtime of the last run in DIR, or else process.
    #[arg(long, value_enum)]
    runtime: Option<RuntimeChoice>,
    /// File with the mirrors, CAs and logins of registries, as for quiltd agent.
    #[arg(long, value_name = "FILE")]
    registries_file: Option<PathBuf>,
    /// Only remove the containers, mounts, links and firewall rules that killed runs have left.
    #[arg(long, conflicts_with_all = ["dir", "fresh", "runtime"])]
    clean_up: bool,
    /// API port of replica 1; the other replicas use the ports after it. 0 picks free ports.
    #[arg(long, default_value_t = 6443, value_name = "PORT")]
    api_port: u16,
    /// Plain-HTTP port of replica 1, on loopback only; the other replicas use the ports after it. 0 picks free ports.
    #[arg(long, default_value_t = 8080, value_name = "PORT")]
    http_port: u16,
    /// Raft port of replica 1; the other replicas use the ports after it. 0 picks free ports.
    #[arg(long, default_value_t = 7443, value_name = "PORT")]
    peer_port: u16,
    /// Make the replicas also serve a plain key-value API for operators and benchmarks.
    #[arg(long)]
    kv_api: bool,
    /// Record requests by this audit policy. The logs are DIR/replica-N/audit/audit.log.
    #[arg(long, value_name = "FILE")]
    audit_policy_file: Option<PathBuf>,
    #[command(flatten)]
    logins: LoginFlags,
}

impl Dev {
    pub(crate) fn run(self, directives: &str) -> anyhow::Result<()> {
        signals::handle_sighup()?;
        // Silence the agent's crate. This process calls that crate to remove leftover containers, and the crate's log
        // does not belong in this terminal.
        log::start_without(directives, &["quilt_agent"])?;

        if self.clean_up {
            return dev::clean_up();
        }
        dev::run(&Options {
            replicas: self.replicas,
            agents: self.agents,
            dir: self.dir,
            fresh: self.fresh,
            restart: self.restart,
            runtime: self.runtime,
            registries_file: self.registries_file.map(std::path::absolute).transpose()?,
            api_port: self.api_port,
            http_port: self.http_port,
            peer_port: self.peer_port,
            kv_api: self.kv_api.into(),
            audit_policy_file: self.audit_policy_file,
            logins: self.logins.arguments(),
            log: directives.to_owned(),
        })
    }
}
