//! `quiltd setup`: makes this host a replica, a node or both, as services of systemd. This file has the command line,
//! and passes each subcommand to its module.

mod addresses;
mod agent;
mod checks;
mod draft;
mod host;
mod join;
mod journal;
mod keys;
mod leave;
mod packages;
mod proxy;
mod server;
mod service;
mod steps;
pub(super) mod uninstall;

use std::path::PathBuf;
use std::time::Duration;

use clap::ArgMatches;
use quilt_host::config::Role;
use quilt_host::exit::Failure;
use quilt_host::output;

use self::draft::{Draft, FlagsOf};
use self::host::{Host, WithBothRoles};
use self::leave::{Leave, Membership, Scope};
use self::service::Service;
use super::client::{Connection, duration};
use super::confirm::Confirm;
use crate::setup_token::{NewSetupToken, Purpose, SetupToken};

/// The heading in the help for the flags that `setup` only stores in the configuration.
pub(super) const STORED_FLAGS: &str = "Settings, which are stored in /etc/quiltd";

/// Make this host a replica, a node or both under systemd, and make tokens for further hosts.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd setup host\n  quiltd setup server\n  quiltd setup token agent --uses 10\n  quiltd setup agent --join-file -"
)]
pub(crate) struct Setup {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Run a replica and a node on this host, and connect kubectl to them.
    ///
    /// Without --join-file, the command starts a new cluster, which further hosts can join at any time. It takes the
    /// flags of quiltd server and quiltd agent; set data-dir and metrics-listen in their configuration files. The
    /// command can be repeated.
    #[command(
        with_both_roles(),
        after_help = "Examples:\n  quiltd setup host --install-packages\n  quiltd setup host --pod-cidr 10.42.0.0/16 --service-cidr 10.43.0.0/16 --addon traefik\n  quiltd setup host --join-file -"
    )]
    Host(Host),
    /// Run a replica on this host: the first of a new control plane, one that joins, or the one whose data is here.
    ///
    /// The command checks the host, stores the given flags of quiltd server, writes and starts the systemd unit quiltd,
    /// and waits until the replica serves. The first replica prints tokens for two more replicas, for nodes, and for
    /// quiltd login. The command can be repeated, and never restarts a replica that runs.
    #[command(
        after_help = "Examples:\n  quiltd setup server\n  quiltd setup server --join-file -\n  quiltd setup server --node-allow 10.0.0.0/16\n  quiltd setup server --remove"
    )]
    Server {
        #[command(flatten)]
        options: Options,
        /// Give the replica the Linux capabilities that it needs to hold a floating address: a virtual IP address that
        /// moves between replicas.
        #[arg(long, conflicts_with = "remove")]
        allow_vip: bool,
        #[command(flatten)]
        _settings: FlagsOf<super::server::Server>,
    },
    /// Run an agent on this host, with containers unless --runtime says otherwise.
    ///
    /// The command checks the host, stores the given flags of quiltd agent, writes and starts the systemd unit
    /// quiltd-agent, and waits until the node has joined. The agent gets the proxy variables of this command. Repeating
    /// the command restarts the agent; Pods keep running.
    #[command(
        after_help = "Examples:\n  quiltd setup agent --join-file -\n  quiltd setup agent --join-file agent.token --runtime process\n  quiltd setup agent --remove"
    )]
    Agent {
        #[command(flatten)]
        options: Options,
        #[command(flatten)]
        _settings: FlagsOf<super::agent::Agent>,
    },
    /// Print a token for setup host, setup server, setup agent or login. The token includes the control plane's
    /// addresses and the hash of its CA certificate.
    #[command(
        after_help = "Examples:\n  quiltd setup token server\n  quiltd setup token agent --cluster prod --uses 10\n  quiltd setup token login --view --key-ttl 720h"
    )]
    Token {
        #[command(flatten)]
        token: NewSetupToken,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Debug, clap::Args)]
struct Options {
    /// File with a token that quiltd setup has printed, or - for standard input.
    #[arg(long, value_name = "FILE", conflicts_with = "remove")]
    join_file: Option<PathBuf>,
    /// How long to wait for the service.
    #[arg(long, default_value = "5m", value_parser = duration, value_name = "TIME")]
    wait_timeout: Duration,
    /// Stop the service and remove its unit; data and configuration stay. A replica first leaves its control plane,
    /// unless it is the only one, and a host takes its node and its admin key along.
    #[arg(long)]
    remove: bool,
    #[command(flatten)]
    membership: Membership,
    /// Use apt-get to install what a node lacks: containerd and its tools, and for setup host also kubectl.
    #[arg(long, conflicts_with = "remove")]
    install_packages: bool,
    /// Only check the host, and print what would be done.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: Confirm,
}

impl Options {
    fn read_token(&self, purpose: Purpose) -> anyhow::Result<Option<SetupToken>> {
        self.join_file.as_deref().map(|file| SetupToken::read(file, purpose)).transpose()
    }
}

impl Setup {
    /// Runs the subcommand. `matches` has the flags that are stored as settings.
    pub(crate) fn run(self, matches: &ArgMatches) -> anyhow::Result<()> {
        let scope = if matches!(self.verb, Verb::Host(_)) { Scope::Host } else { Scope::Replica };
        let (role, options, allow_vip) = match self.verb {
            Verb::Token { token, connection } => return token.print(&connection),
            Verb::Host(Host { options, .. }) | Verb::Server { options, .. } if options.remove => {
                return remove_replica(scope, &options, matches);
            }
            Verb::Host(Host { options, .. }) | Verb::Server { options, .. } | Verb::Agent { options, .. }
                if options.membership.keep_membership =>
            {
                return Err(Failure::Usage(
                    "--keep-membership has an effect only with --remove of a host or a server".into(),
                )
                .into());
            }
            Verb::Host(host) => return host.set_up(matches),
            Verb::Server { options, allow_vip, .. } => (Role::Server, options, allow_vip),
            Verb::Agent { options, .. } => (Role::Agent, options, false),
        };

        let service = Service::open(role)?;
        let draft = Draft::open(role, matches)?;
        if options.remove {
            return remove(&[&draft], &options, None);
        }

        service.check_unit()?;
        match role {
            Role::Server => server::set_up(&service, &draft, &options, allow_vip.into()),
            Role::Agent => {
                proxy::adopt_stored()?;
                agent::set_up(&service, draft, &options, options.read_token(Purpose::Agent)?)
            }
        }
    }
}

fn remove_replica(scope: Scope, options: &Options, matches: &ArgMatches) -> anyhow::Result<()> {
    let leave = Leave::plan(scope, options.membership, matches)?;
    let replica = Draft::open(Role::Server, matches)?;
    match scope {
        Scope::Replica => remove(&[&replica], options, Some(&leave)),
        Scope::Host => remove(&[&Draft::open(Role::Agent, matches)?, &replica], options, Some(&leave)),
    }
}

/// Asks for confirmation, and removes the services of these drafts. Their data and configuration stay. Only the agent's
/// service is removed without a `leave`.
fn remove(drafts: &[&Draft], options: &Options, leave: Option<&Leave>) -> anyhow::Result<()> {
    let mut services = Vec::new();
    for Draft { settings, .. } in drafts {
        let name = Service::open(settings.role)?.name();
        let pods = if settings.role == Role::Agent { ", and Pods keep running until quiltd agent reset" } else { "" };
        services.push((name, format!("{} stays{pods}", settings.data_dir().display())));
    }

    if !options.dry_run {
        let names: Vec<_> = services.iter().map(|(name, _)| *name).collect();
        let question = format!("Stop and remove {}? The data directory stays.", names.join(" and "));
        options.confirm.ask(&leave.map_or_else(|| question.clone(), |leave| leave.extend_question(&question)))?;
        leave.map_or_else(|| Service::open(Role::Agent)?.remove(), Leave::run)?;
    }

    let verb = if options.dry_run { "would stop and remove" } else { "removed" };
    for (name, rest) in services {
        output::line(&format!("{verb} the service {name}; {rest}"));
    }
    Ok(())
}
