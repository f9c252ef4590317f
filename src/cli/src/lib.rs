//! The command line of `quiltd`, with one file for each command. Its definition for clap is also the source of help and
//! completions.
//!
//! Read the crate in this order:
//!
//! 1. This file lists the commands, and `help` arranges them by task. `arguments` completes a command line from
//!    configuration files and the stored login.
//! 2. `client` sends requests to the replicas, and `scope` chooses a tenant's cluster for them. `format`, `listing` and
//!    `confirm` talk to the user.
//! 3. `status` is a small command that shows how these fit together. Any other command can be read on its own.
#![forbid(unsafe_code)]

mod add_on;
mod agent;
mod arguments;
mod backup_status;
mod client;
mod cluster;
mod completions;
mod config;
mod confirm;
mod deletion;
mod dev;
mod discovery;
mod envtest;
mod exec_credential;
mod find;
mod follow;
mod format;
mod help;
mod history;
mod host;
mod image;
mod init;
mod kubeconfig;
mod listing;
mod login;
mod man_pages;
mod manifest;
mod migrate;
mod node;
mod operator;
mod placement;
mod proxy;
#[cfg(test)]
mod reference;
mod restore;
mod scope;
mod server;
mod setup;
mod setup_token;
mod status;
mod system;
mod tenant;
mod token;
mod ui;
mod undo;
mod version;
mod wait;
mod workload;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use quilt_host::exit::{self, Failure};
use quilt_host::options::Servers;
use quilt_host::tls::files::ReplicaFiles;
use quilt_host::{log, output, restart, signals};

use crate::dev::command;
use crate::help::ArrangeHelp;

/// Highly available control plane for container hosts, with the Kubernetes API and the Quilt API.
#[derive(Debug, Parser)]
#[command(name = "quiltd", version = quilt_host::version::full(), max_term_width = 110, after_help = help::AFTER_HELP, arrange_help())]
pub(crate) struct Cli {
    /// Log levels, in RUST_LOG syntax.
    #[arg(
        long,
        global = true,
        env = "QUILTD_LOG",
        default_value = "info,openraft=error",
        value_name = "DIRECTIVES",
        help_heading = "Global options"
    )]
    log: String,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Dev(command::Dev),
    Envtest(envtest::Envtest),
    Setup(setup::Setup),
    Uninstall(setup::uninstall::Uninstall),
    Login(login::Login),
    Config(config::Config),
    Init(init::Init),
    Server(Box<server::Server>),
    Agent(agent::Agent),
    Image(image::Image),
    Proxy(proxy::Proxy),
    Status(status::Status),
    Tenant(tenant::Tenant),
    Cluster(cluster::Cluster),
    Host(host::Host),
    Node(node::Node),
    Workload(workload::Workload),
    Placement(placement::Placement),
    Apply(manifest::Apply),
    Diff(manifest::Diff),
    Export(manifest::Export),
    Addon(add_on::AddOn),
    Migrate(migrate::Migrate),
    History(history::History),
    Undo(undo::Undo),
    Restore(restore::Restore),
    #[command(rename_examples("quiltd operator snapshot", "quiltd backup"))]
    Backup(operator::Snapshot),
    Ui(ui::Ui),
    Token(token::Token),
    Kubeconfig(kubeconfig::Kubeconfig),
    ExecCredential(exec_credential::ExecCredential),
    Operator(operator::Operator),
    Completions(completions::Completions),
    ManPages(man_pages::ManPages),
    Version(version::Version),
}

/// Lets a command have a second name: `quiltd backup` and `quiltd operator snapshot` are two names of one command.
trait RenameExamples {
    /// Replaces `old` with `new` in the examples of this command and of those below it.
    fn rename_examples(self, old: &str, new: &str) -> Self;
}

impl RenameExamples for clap::Command {
    fn rename_examples(self, old: &str, new: &str) -> Self {
        let examples = self.get_after_help().map(|help| help.to_string().replace(old, new));
        self.after_help(examples.unwrap_or_default()).mut_subcommands(|command| command.rename_examples(old, new))
    }
}

impl Cli {
    /// Checks the configuration of a replica or an agent, and the files that it names, without starting it.
    fn check(self) -> anyhow::Result<()> {
        log::check(&self.log)?;
        match self.command {
            Command::Server(command) => command.check(),
            Command::Agent(command) => command.check(),
            _ => Ok(()),
        }
    }
}

/// Runs this process: its `quiltd` command or, if it was started under the name `etcd` or `kube-apiserver`, the
/// imitation of that program.
pub fn run(servers: Servers) -> ExitCode {
    // Start a keeper, the process that supervises one container for the agent, without parsing the command line. It has
    // that container's environment, whose `QUILTD_*` variables must not be taken as options of quiltd.
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next().is_some_and(|first| first == agent::CONTAINER_KEEPER) {
        return quilt_agent::keeper::run(arguments);
    }

    // The whole process uses one TLS backend. Installing it fails only if one is installed already.
    let _ = quilt_tls::crypto_provider().install_default();

    let result = envtest::StandIn::called().map_or_else(|| run_command(servers), |stand_in| stand_in.run(servers));
    let result = result.and_then(|()| restart::program::execute_if_requested());
    let result = result.and_then(|()| match output::write_error() {
        None => Ok(()),
        Some(error) => Err(anyhow::anyhow!("cannot write to standard output: {error}")),
    });
    result.map_or_else(|error| exit::report(&error), |()| ExitCode::SUCCESS)
}

fn run_command(servers: Servers) -> anyhow::Result<()> {
    let matches = arguments::parse()?;
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let inner = arguments::innermost(&matches);
    client::run::name_program(&matches);

    let data_dir = inner.try_get_one::<PathBuf>("data_dir").ok().flatten();
    if let (Command::Server(_) | Command::Agent(_), Some(data_dir)) = (&cli.command, data_dir)
        && std::env::var_os(quilt_host::config::CHECK_ONLY).is_some()
    {
        let is_server = matches!(cli.command, Command::Server(_));
        cli.check()?;
        require_data(data_dir)?;
        if is_server {
            restart::program::check_data_level(data_dir)?;
        }
        return Ok(());
    }

    let opens_data = matches!(cli.command, Command::Server(_) | Command::Operator(_) | Command::Backup(_));
    let result = dispatch(cli, inner, servers);

    if opens_data
        && let Some(data_dir) = data_dir
        && let Err(error) = system::restore_owner(data_dir)
    {
        output::note(&format!("warning: {error:#}"));
    }
    result
}

/// Fails if `data_dir` has no data of a replica or a node. A replica that restarted in an empty directory would begin a
/// new control plane.
fn require_data(data_dir: &Path) -> anyhow::Result<()> {
    if ReplicaFiles::new(data_dir).bootstrap().exists() || quilt_agent::StoredNode::read(data_dir)?.is_some() {
        return Ok(());
    }
    Err(Failure::Usage(format!("data-dir '{}' has no data: move it while the service is stopped", data_dir.display()))
        .into())
}

/// Sets up signals and the log, which are the first steps of both a replica and an agent.
fn start_service(directives: &str) -> anyhow::Result<()> {
    signals::handle_sighup()?;
    log::start(directives)?;
    for warning in arguments::check_variables() {
        tracing::warn!("{warning}");
    }
    Ok(())
}

fn dispatch(cli: Cli, matches: &ArgMatches, servers: Servers) -> anyhow::Result<()> {
    match cli.command {
        Command::Dev(command) => command.run(&cli.log),
        Command::Envtest(command) => command.run(),
        Command::Setup(command) => command.run(matches),
        Command::Uninstall(command) => command.run(),
        Command::Login(command) => command.run(),
        Command::Config(command) => command.run(),
        Command::Init(command) => command.run(),
        Command::Server(command) => command.run(&cli.log, servers),
        Command::Agent(command) => command.run(&cli.log),
        Command::Image(command) => command.run(),
        Command::Proxy(command) => command.run(&cli.log),
        Command::Status(command) => command.run(),
        Command::Tenant(command) => command.run(),
        Command::Cluster(command) => command.run(),
        Command::Host(command) => command.run(),
        Command::Node(command) => command.run(),
        Command::Workload(command) => command.run(),
        Command::Placement(command) => command.run(),
        Command::Apply(command) => command.run(),
        Command::Diff(command) => command.run(),
        Command::Export(command) => command.run(),
        Command::Addon(command) => command.run(),
        Command::Migrate(command) => command.run(),
        Command::History(command) => command.run(),
        Command::Undo(command) => command.run(),
        Command::Restore(command) => command.run(),
        Command::Backup(command) => command.run(),
        Command::Ui(command) => command.run(),
        Command::Token(command) => command.run(),
        Command::Kubeconfig(command) => command.run(),
        Command::ExecCredential(command) => command.run(),
        Command::Operator(command) => command.run(),
        Command::Completions(command) => command.run(Cli::command()),
        Command::ManPages(command) => command.run(Cli::command()),
        Command::Version(command) => command.run(),
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    /// Calls `visit` with every command and how it is typed, such as `quiltd tenant create`.
    pub(super) fn each(command: &clap::Command, words: &str, visit: &mut impl FnMut(&str, &clap::Command)) {
        visit(words, command);
        for subcommand in command.get_subcommands() {
            each(subcommand, &format!("{words} {}", subcommand.get_name()), visit);
        }
    }

    /// The examples in a command's help, each on one line and without its comment.
    fn examples(command: &clap::Command) -> Vec<String> {
        let help = command.get_after_help().map(ToString::to_string).unwrap_or_default().replace(" \\\n   ", "");
        let lines = help.lines().filter_map(|line| line.strip_prefix("  "));
        lines.map(|line| line.split(" # ").next().unwrap_or_default().trim_end().to_owned()).collect()
    }

    /// As with kubectl, connection flags may be given before and after the subcommand.
    #[test]
    fn connection_flags_are_global() {
        for line in ["quiltd tenant create acme --ca ca.crt", "quiltd tenant --ca ca.crt create acme"] {
            assert!(super::Cli::try_parse_from(line.split(' ')).is_ok(), "{line}");
        }
    }

    /// clap finds no mistake in the definition, such as a flag that is declared twice or a default that does not parse.
    #[test]
    fn the_definition_is_consistent() {
        super::Cli::command().debug_assert();
    }

    /// Every command's help has examples, and each of them parses as that command.
    #[test]
    fn examples_parse() {
        each(&super::Cli::command(), "quiltd", &mut |words, command| {
            let examples = examples(command);
            assert!(!examples.is_empty(), "{words} --help gives no example");
            for example in examples {
                assert!(example.starts_with(words), "{words} --help shows `{example}`");
                // A redirection is for the shell.
                let typed = example.split(" > ").next().unwrap_or_default().split_whitespace();
                let parsed = super::Cli::try_parse_from(typed);
                let help = |error: &clap::Error| error.kind() == clap::error::ErrorKind::DisplayHelp;
                assert!(parsed.as_ref().map_or_else(help, |_| true), "{example}: {}", parsed.expect_err("an error"));
            }
        });
    }

    #[test]
    fn every_command_and_flag_has_help() {
        each(&super::Cli::command(), "quiltd", &mut |words, command| {
            assert!(command.get_about().is_some(), "{words} has no help");
            for argument in command.get_arguments() {
                assert!(argument.get_help().is_some(), "{words}: {} has no help", argument.get_id());
            }
        });
    }

    #[test]
    fn completions_are_generated_for_every_shell() {
        use clap::ValueEnum;
        for shell in clap_complete::Shell::value_variants() {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut super::Cli::command(), "quiltd", &mut script);
            let script = String::from_utf8(script).expect("text");
            assert!(script.contains("kubeconfig"), "{shell}");
            assert!(script.contains("revoke-key"), "{shell}");
        }
    }
}
