//! `quiltd config`: shows and checks the configuration of the replica or the agent on this host.

use std::path::PathBuf;

use quilt_host::config::{Role, Setting, Settings, Source};
use quilt_host::output;
use serde::Serialize;

use super::format::Output;
use super::{Cli, arguments};

/// Show and check the configuration of the replica or the agent on this host.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd config show")]
pub(crate) struct Config {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Print each setting and its source, as the next start will have them; the exit code is 2 if one is wrong.
    #[command(
        after_help = "Examples:\n  quiltd config show\n  quiltd config show agent -o json\n  quiltd config show --config new.yaml"
    )]
    Show {
        /// Whose configuration to show: server or agent. By default the server's, unless only the agent has a file.
        role: Option<Role>,
        /// Configuration file to read instead of the one in /etc/quiltd.
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        #[command(flatten)]
        output: Output,
    },
}

#[derive(Serialize)]
struct Shown {
    settings: Vec<Row>,
}

#[derive(Serialize)]
struct Row {
    name: String,
    value: String,
    source: String,
}

impl Config {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let Verb::Show { role, config, output } = self.verb;
        let is_node = config.is_none() && Role::Agent.default_file().exists() && !Role::Server.default_file().exists();
        let mut given = arguments::read_variables(role.unwrap_or(if is_node { Role::Agent } else { Role::Server }))?;
        given.file = config.or(given.file);

        for warning in arguments::check_variables() {
            output::note(&format!("warning: {warning}"));
        }
        let mut settings = given.read_files()?;
        settings.read_environment_file()?;

        let row = |it: &Setting| Row { name: it.key().to_owned(), value: it.values.join(","), source: it.origin() };
        output.show(&Shown { settings: settings.all.iter().map(row).collect() }, |shown| {
            let cells = |row: &Row| {
                let value = if row.value.is_empty() { "-" } else { &row.value };
                vec![row.name.clone(), value.to_owned(), row.source.clone()]
            };
            output::table(&["KEY", "VALUE", "SOURCE"], &shown.settings.iter().map(cells).collect::<Vec<_>>());
        })?;

        parse(&settings)?.check()
    }
}

/// Parses the settings as the command line of the service that they are for, `quiltd server` or `quiltd agent`.
pub(super) fn parse(settings: &Settings) -> anyhow::Result<Cli> {
    let flags = settings.all.iter().filter(|it| it.source != Source::Default).flat_map(Setting::arguments);
    let words = ["quiltd", settings.role.name()].map(str::to_owned).into_iter().chain(flags);
    <Cli as clap::Parser>::try_parse_from(words).map_err(|error| arguments::explain(&error, settings))
}

#[cfg(test)]
mod tests;
