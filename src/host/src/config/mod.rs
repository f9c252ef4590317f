//! The configuration of `quiltd server` and `quiltd agent`. It comes from defaults, files, environment variables and
//! flags, each of which overrides the one before. Keys and their types come from the definition of the flags, so there
//! is no second schema.

pub mod file;
pub mod k3s;
mod running;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::builder::BoolishValueParser;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

pub use running::{describe_running, reload, remember};

/// If this variable is set, `quiltd server` and `quiltd agent` only check their configuration and exit.
pub const CHECK_ONLY: &str = "QUILTD_CHECK_CONFIG";
/// The variable that names a directory to use in place of `/`.
const ROOT: &str = "QUILTD_ROOT";
/// The flag that names the configuration file.
pub const FILE_FLAG: &str = "config";
/// The known variables that belong to no flag, without their prefix `QUILTD_`: the program's own, and those of the
/// build and test scripts.
const OTHER_VARIABLES: &str = "BIN CACHE CHECK_CONFIG CLIENTS COMMIT EXAMPLES FAULT_SHIM KUBECTL NODE_PROGRAMS PREVIOUS ROOT \
    STOP_WITH_STDIN TEST_NOTES";

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Role {
    Server,
    Agent,
}

impl Role {
    /// The name of the role's subcommand.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Agent => "agent",
        }
    }

    pub fn default_file(self) -> PathBuf {
        host_path(if self == Self::Server { "/etc/quiltd/config.yaml" } else { "/etc/quiltd/agent.yaml" })
    }

    /// Returns the environment variable for a key. Agents have their own prefix, because `QUILTD_ADDRESS` and
    /// `QUILTD_NAME` already belong to flags of other commands.
    pub fn variable(self, key: &str) -> String {
        let prefix = if self == Self::Server { "QUILTD" } else { "QUILTD_AGENT" };
        format!("{prefix}_{}", key.to_uppercase().replace('-', "_"))
    }

    /// Gives a flag its variable, unless it has one.
    pub fn add_variable(self, flag: Arg) -> Arg {
        let variable = self.variable(flag.get_long().unwrap_or_default());
        let flag = if flag.get_env().is_some() { flag } else { flag.env(variable) };
        if is_switch(&flag) { flag.value_parser(BoolishValueParser::new()) } else { flag }
    }
}

/// Returns the directory in `QUILTD_ROOT`, which stands for `/`.
pub fn other_root() -> Option<PathBuf> {
    std::env::var_os(ROOT).filter(|root| !root.is_empty()).map(PathBuf::from)
}

/// Returns an absolute path of this host, moved below [`other_root`] if that is set.
pub fn host_path(path: &str) -> PathBuf {
    other_root().map_or_else(|| path.into(), |root| root.join(path.trim_start_matches('/')))
}

fn is_switch(flag: &Arg) -> bool {
    !flag.get_action().takes_values()
}

/// The origin of a value. A later variant overrides an earlier one, and drop-in files override each other in the order
/// of their paths.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    Default,
    File(PathBuf),
    DropIn(PathBuf),
    /// The file from which systemd sets variables.
    EnvironmentFile(PathBuf),
    Variable,
    Flag,
}

#[derive(Clone, Debug)]
pub struct Setting {
    flag: Arg,
    pub values: Vec<String>,
    pub source: Source,
}

impl Setting {
    /// Reads the values of a flag from the command line or its variable, or else takes its default.
    fn from_matches(flag: &Arg, matches: &ArgMatches) -> Self {
        let id = flag.get_id().as_str();
        let given = matches.try_get_raw(id).ok().flatten().and_then(|values| match matches.value_source(id)? {
            ValueSource::CommandLine => Some((values.collect(), Source::Flag)),
            ValueSource::EnvVariable => Some((values.collect(), Source::Variable)),
            _ => None,
        });

        let default = || flag.get_default_values().iter().map(|value| value.as_os_str()).collect::<Vec<_>>();
        let (values, source) = given.unwrap_or_else(|| (default(), Source::Default));
        Self { flag: flag.clone(), values: values.iter().map(|it| it.display().to_string()).collect(), source }
    }

    pub fn key(&self) -> &str {
        self.flag.get_long().unwrap_or_default()
    }

    pub fn is_path(&self) -> bool {
        self.flag.get_value_names().unwrap_or_default().iter().any(|name| name == "FILE" || name == "DIR")
    }

    /// Whether a variable or a flag has set the value.
    pub fn is_given(&self) -> bool {
        self.source >= Source::Variable
    }

    pub fn is_from_file(&self) -> bool {
        matches!(self.source, Source::File(_) | Source::DropIn(_))
    }

    pub fn origin(&self) -> String {
        match &self.source {
            Source::Default => "default".to_owned(),
            Source::File(path) | Source::DropIn(path) | Source::EnvironmentFile(path) => path.display().to_string(),
            Source::Variable => self.flag.get_env().unwrap_or_default().display().to_string(),
            Source::Flag => "flag".to_owned(),
        }
    }

    /// Takes the values, unless the current values come from a source that overrides `source`.
    pub fn offer(&mut self, values: Vec<String>, source: Source) {
        if source >= self.source {
            self.values = values;
            self.source = source;
        }
    }

    /// Returns the command-line arguments that give this setting its values.
    pub fn arguments(&self) -> Vec<String> {
        let key = self.key();
        let argument = |value: &String| match is_switch(&self.flag) {
            true => file::parse_switch(value)?.then(|| format!("--{key}")),
            false => Some(format!("--{key}={value}")),
        };
        self.values.iter().filter_map(argument).collect()
    }
}

/// All settings of a role, in the order of its flags.
#[derive(Clone, Debug)]
pub struct Settings {
    pub role: Role,
    pub all: Vec<Setting>,
    /// The configuration file that `--config` names.
    pub file: Option<PathBuf>,
}

impl Settings {
    /// Collects the defaults, variables and flags from `matches`, without reading files. `program` is the definition of
    /// the command line.
    pub fn new(role: Role, program: &Command, matches: &ArgMatches) -> Self {
        let own = program.find_subcommand(role.name()).into_iter().flat_map(Command::get_arguments);
        let flags = own.chain(program.get_arguments()).filter(|flag| flag.get_id() != FILE_FLAG);
        let all = flags.map(|flag| Setting::from_matches(flag, matches)).collect();

        Self { role, all, file: matches.try_get_one(FILE_FLAG).ok().flatten().cloned() }
    }

    /// Returns these settings with the values of the configuration file and its drop-in files added.
    pub fn read_files(&self) -> anyhow::Result<Self> {
        let mut settings = self.clone();
        let main = self.file.clone().unwrap_or_else(|| self.role.default_file());
        if self.file.is_some() || main.exists() {
            file::read(&mut settings, &main, &Source::File(main.clone()))?;
        } else {
            file::refuse_misnamed(&main)?;
        }

        for path in file::list_drop_ins(&main.with_extension("d"))? {
            file::read(&mut settings, &path, &Source::DropIn(path.clone()))?;
        }

        Ok(settings)
    }

    /// Adds the variables that the systemd unit of a replica takes from `server.env`.
    pub fn read_environment_file(&mut self) -> anyhow::Result<()> {
        let path = self.data_dir().join("server.env");
        if self.role == Role::Server && path.exists() { file::read_environment(self, &path) } else { Ok(()) }
    }

    pub fn values(&self, key: &str) -> &[String] {
        self.all.iter().find(|setting| setting.key() == key).map_or(&[], |setting| &setting.values)
    }

    pub fn value(&self, key: &str) -> Option<&str> {
        self.values(key).first().map(String::as_str)
    }

    pub fn data_dir(&self) -> &Path {
        Path::new(self.value("data-dir").unwrap_or_default())
    }

    /// Returns the keys whose values differ in `other`.
    pub(crate) fn changed_keys<'a>(&'a self, other: &Self) -> Vec<&'a str> {
        let changed = self.all.iter().zip(&other.all).filter(|(one, two)| one.arguments() != two.arguments());
        // A change of `join-token-file` is not reported. The setting matters only at the first start, after which
        // `quiltd setup` removes it.
        changed.map(|(setting, _)| setting.key()).filter(|key| *key != "join-token-file").collect()
    }
}

/// Returns the name of which `wrong` is most likely a misspelling, by Jaro-Winkler similarity.
fn find_nearest<'a>(wrong: &str, names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let rated = names.map(|name| (strsim::jaro_winkler(&file::simplify(wrong), &file::simplify(name)), name));
    rated.filter(|(likeness, _)| *likeness > 0.7).max_by(|one, two| one.0.total_cmp(&two.0)).map(|(_, name)| name)
}

/// Returns a warning for each unknown variable that begins with `QUILTD_`, and for each variable of k3s.
pub fn check_variables(program: &Command, variables: impl Iterator<Item = String>) -> Vec<String> {
    let mut known = BTreeSet::new();
    let mut commands = vec![program];
    while let Some(command) = commands.pop() {
        known.extend(command.get_arguments().filter_map(|flag| flag.get_env()?.to_str()?.strip_prefix("QUILTD_")));
        commands.extend(command.get_subcommands());
    }

    let warning = |variable: String| {
        let Some(name) = variable.strip_prefix("QUILTD_") else { return k3s::check_variable(&variable) };
        if known.contains(name) || OTHER_VARIABLES.split(' ').any(|other| other == name) {
            return None;
        }
        let nearest = find_nearest(name, known.iter().copied()).map(|name| format!("; did you mean QUILTD_{name}?"));
        Some(format!("ignoring the unknown variable {variable}{}", nearest.unwrap_or_default()))
    };
    variables.filter_map(warning).collect()
}
