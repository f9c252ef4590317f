//! Parses the command line, and fills in missing flags from the configuration files of this host and from the stored
//! login.
//!
//! The *stored login* is what `quiltd login` has saved: the replicas' addresses, the control plane's CA certificate and
//! an API key. A *role* is one of the two services that have configuration files, `quiltd server` and `quiltd agent`.

use std::ffi::OsString;

use clap::error::{ContextKind, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, CommandFactory};
use quilt_host::config::{self, Role, Setting, Settings};
use quilt_host::exit::{Failure, hinted};

use super::Cli;
use super::login::StoredLogin;

/// Parses the arguments of this process. It exits for `--help` and for wrong usage.
pub(super) fn parse() -> anyhow::Result<ArgMatches> {
    let words: Vec<OsString> = std::env::args_os().collect();
    let strict = Cli::command().try_get_matches_from(&words);
    let first = match &strict {
        Ok(matches) => matches.clone(),
        // A configuration file may have the missing argument.
        Err(error) if error.kind() == ErrorKind::MissingRequiredArgument => {
            Cli::command().ignore_errors(true).get_matches_from(&words)
        }
        Err(error) => return Err(explain_flag_of_k3s(error, &words).unwrap_or_else(|| error.exit())),
    };

    let inner = innermost(&first);
    let (role, runs_role) = match first.subcommand() {
        Some((name @ ("server" | "operator"), _)) => (Some(Role::Server), name == "server"),
        Some(("agent" | "image", matches)) => (Some(Role::Agent), matches.subcommand().is_none()),
        _ => (None, false),
    };

    let mut defaults = read_login(inner)?;
    match role {
        Some(role) if runs_role => {
            let given = Settings::new(role, &Cli::command(), inner);
            let settings = given.read_files()?;
            let from_files = settings.all.iter().filter(|it| it.is_from_file());
            let added: Vec<OsString> = from_files.flat_map(Setting::arguments).map(OsString::from).collect();
            config::remember(given, settings.clone());
            if !added.is_empty() {
                let parsed = Cli::command().try_get_matches_from(words.iter().chain(&added));
                return parsed.map_err(|error| explain(&error, &settings));
            }
        }
        Some(role) if source(inner, "data_dir") == Some(ValueSource::DefaultValue) => {
            defaults.push(("data_dir", read_variables(role)?.read_files()?.values("data-dir").to_vec()));
        }
        _ => {}
    }

    if defaults.is_empty() {
        return Ok(strict.unwrap_or_else(|error| error.exit()));
    }
    Ok(set_defaults(Cli::command(), &defaults).get_matches_from(words))
}

/// Returns a better error than clap's if a command that sets up or runs a service was given a flag of k3s. clap would
/// suggest a flag that only looks similar.
pub(super) fn explain_flag_of_k3s(error: &clap::Error, words: &[OsString]) -> Option<anyhow::Error> {
    if error.kind() != ErrorKind::UnknownArgument {
        return None;
    }
    let flag = error.get(ContextKind::InvalidArg)?.to_string();
    let advice = config::k3s::find_advice(flag.strip_prefix('-')?)?;

    let matches = Cli::command().ignore_errors(true).try_get_matches_from(words).ok()?;
    let (name, inner) = matches.subcommand()?;
    let command = match (name, inner.subcommand_name()) {
        ("server" | "agent", None) => name.to_owned(),
        ("setup", Some(verb @ ("host" | "server" | "agent"))) => format!("setup {verb}"),
        _ => return None,
    };
    Some(hinted(Failure::Usage(format!("{flag} is a flag of k3s, and not of quiltd {command}")), advice))
}

/// The arguments of the last subcommand.
pub(super) fn innermost(matches: &ArgMatches) -> &ArgMatches {
    matches.subcommand().map_or(matches, |(_, inner)| innermost(inner))
}

/// Returns where the value of a flag comes from, or `None` if it has no value or the command has no such flag.
fn source(matches: &ArgMatches, id: &str) -> Option<ValueSource> {
    matches.try_get_raw(id).ok().flatten().and_then(|_| matches.value_source(id))
}

/// Default values, each with the ID of its flag.
type Defaults = Vec<(&'static str, Vec<String>)>;

/// Returns the stored login as defaults for `--address`, `--ca` and `--token-file` (the file with the API key).
///
/// Returns no defaults if the command is no API client, or has `--join-file`. It also returns none if the command has
/// `--ca` or an `http://` address, so that the API key only goes to a server that the login's CA vouches for.
fn read_login(matches: &ArgMatches) -> anyhow::Result<Defaults> {
    let has = |id| source(matches, id).is_some();
    let mut addresses = matches.try_get_many::<String>("address").ok().flatten().into_iter().flatten();
    let is_client = has("address") && has("timeout");
    if !is_client || has("ca") || has("join_file") || addresses.any(|url| url.starts_with("http://")) {
        return Ok(Vec::new());
    }

    let context = matches.try_get_one::<String>("context").ok().flatten();
    let Some(login) = StoredLogin::choose(context.map(String::as_str))? else { return Ok(Vec::new()) };
    let [ca, key] = [login.ca, login.token_file].map(|path| vec![path.display().to_string()]);
    Ok(vec![("address", login.addresses), ("ca", ca), ("token_file", key)])
}

fn set_defaults(command: Command, defaults: &Defaults) -> Command {
    let set = |flag: Arg| match defaults.iter().find(|(id, _)| flag.get_id() == id) {
        Some((_, values)) if !flag.is_required_set() => flag.default_values(values.clone()),
        _ => flag,
    };
    command.mut_args(set).mut_subcommands(|inner| set_defaults(inner, defaults))
}

/// Converts an error of clap about settings that do not fit together, and adds a hint on how to find the files that
/// have them.
pub(super) fn explain(error: &clap::Error, settings: &Settings) -> anyhow::Error {
    let text = error.to_string();
    let words: Vec<_> = text.split("\n\n").next().unwrap_or_default().split_whitespace().skip(1).collect();
    let hint = format!("see where each setting comes from: quiltd config show {}", settings.role.name());
    hinted(Failure::Usage(words.join(" ")), hint)
}

/// Returns a warning for each unknown `QUILTD_*` variable in the environment of this process.
pub(super) fn check_variables() -> Vec<String> {
    config::check_variables(&Cli::command(), std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()))
}

/// Returns the settings that `role` gets from the environment variables of this process and from the defaults of its
/// flags. Its configuration files are not read.
pub(super) fn read_variables(role: Role) -> anyhow::Result<Settings> {
    let matches = Cli::command().ignore_errors(true).try_get_matches_from(["quiltd", role.name()])?;
    Ok(Settings::new(role, &Cli::command(), innermost(&matches)))
}
