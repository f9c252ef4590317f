//! [`Draft`]: the configuration that `quiltd setup` is about to write. Setup writes a drop-in file of its own,
//! `00-setup.yaml`, so that it never rewrites a file of the operator.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::path::PathBuf;

use clap::builder::Resettable;
use clap::{Arg, ArgMatches, Command, CommandFactory};
use quilt_host::config::{self, Role, Settings, Source};
use quilt_host::exit::{Failure, hinted};
use quilt_host::output;
use quilt_values::manifest::yaml;
use serde_json::{Value, json};

use super::service::write_shared;
use crate::{Cli, arguments};

/// The IDs of the flags that setup does not store. Setup has the flag `--join-file` instead of `--join` and
/// `--token-file`.
const NOT_STORED: [&str; 3] = [config::FILE_FLAG, "join", "token_file"];

/// Adds the flags of the command `T` to another command, all as optional ones. Their values are read as [`Settings`].
#[derive(Debug)]
pub(super) struct FlagsOf<T>(PhantomData<T>);

impl<T: clap::Args> clap::Args for FlagsOf<T> {
    fn augment_args(command: Command) -> Command {
        add_flags::<T>(command, &[])
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

/// Adds the flags of `T` as optional ones, except for those whose ID is `omitted`.
pub(super) fn add_flags<T: clap::Args>(command: Command, omitted: &[&str]) -> Command {
    let other = T::augment_args(Command::new(""));
    let stored = other.get_arguments().filter(|flag| NOT_STORED.iter().chain(omitted).all(|id| flag.get_id() != id));
    let optional = |flag: &Arg| flag.clone().required(false).requires(Resettable::Reset).default_value(None::<&str>);
    command.args(stored.map(|flag| optional(flag).help_heading(super::STORED_FLAGS)))
}

impl<T> clap::FromArgMatches for FlagsOf<T> {
    fn from_arg_matches(_: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(PhantomData))
    }

    fn update_from_arg_matches(&mut self, _: &ArgMatches) -> Result<(), clap::Error> {
        Ok(())
    }
}

pub(super) fn drop_in_path(role: Role) -> PathBuf {
    role.default_file().with_extension("d").join("00-setup.yaml")
}

#[derive(Clone)]
pub(super) struct Draft {
    /// All settings, as the service will have them once the draft is written.
    pub(super) settings: Settings,
    /// The path of setup's drop-in file.
    path: PathBuf,
    /// The keys and values that the drop-in file will have.
    own: BTreeMap<String, Vec<String>>,
    /// The keys and values that the drop-in file has now.
    stored: BTreeMap<String, Vec<String>>,
}

impl Draft {
    /// Returns the present configuration, changed by the flags and variables in `matches`.
    pub(super) fn open(role: Role, matches: &ArgMatches) -> anyhow::Result<Self> {
        for warning in arguments::check_variables() {
            output::note(&format!("warning: {warning}"));
        }

        let program = Cli::command();
        let path = drop_in_path(role);
        let defaults = Settings::new(role, &program, &ArgMatches::default());
        let mut draft = Self { settings: defaults.read_files()?, path, own: BTreeMap::new(), stored: BTreeMap::new() };
        if draft.path.exists() {
            let stored = Settings { file: Some(draft.path.clone()), ..defaults }.read_files()?.all;
            let stored = stored.into_iter().filter(|setting| setting.source != Source::Default);
            draft.own = stored.map(|setting| (setting.key().to_owned(), setting.values)).collect();
            draft.stored = draft.own.clone();
        }

        let mut given = Settings::new(role, &program, matches).all;
        given.retain(|setting| setting.is_given());
        for value in given.iter_mut().filter(|setting| setting.is_path()).flat_map(|setting| &mut setting.values) {
            *value = std::path::absolute(&value)?.display().to_string();
        }

        if config::other_root().is_some() {
            let data_dir = config::host_path(draft.settings.value("data-dir").unwrap_or_default());
            draft.set_default("data-dir", &data_dir.display().to_string())?;
        }
        // The data directory is set first, because the file `server.env` is read from it next. The systemd unit of a
        // replica takes environment variables from that file, and they override the configuration files.
        if let Some(data_dir) = given.iter().find(|setting| setting.key() == "data-dir") {
            draft.set("data-dir", data_dir.values.clone())?;
        }
        draft.settings.read_environment_file()?;
        for setting in &given {
            draft.set(setting.key(), setting.values.clone())?;
        }

        Ok(draft)
    }

    /// Sets a key, or removes it if `values` is empty. Fails if another source of settings overrides the key.
    pub(super) fn set(&mut self, key: &str, values: Vec<String>) -> anyhow::Result<()> {
        for setting in self.settings.all.iter_mut().filter(|setting| setting.key() == key) {
            setting.offer(values.clone(), Source::DropIn(self.path.clone()));
            if setting.values != values {
                let error = Failure::Usage(format!("cannot set {key}: {} overrides it", setting.origin()));
                return Err(hinted(error, "change or remove it there"));
            }
        }

        self.own.insert(key.to_owned(), values);
        self.own.retain(|_, values| !values.is_empty());
        Ok(())
    }

    pub(super) fn is_changed(&self, key: &str) -> bool {
        self.own.get(key) != self.stored.get(key)
    }

    /// Returns the value that an earlier setup has stored.
    pub(super) fn stored_value(&self, key: &str) -> Option<&str> {
        self.stored.get(key)?.first().map(String::as_str)
    }

    /// Sets a key unless some source of settings has set it.
    pub(super) fn set_default(&mut self, key: &str, value: &str) -> anyhow::Result<()> {
        let is_unset = self.settings.all.iter().any(|it| it.key() == key && it.source == Source::Default);
        if is_unset { self.set(key, vec![value.to_owned()]) } else { Ok(()) }
    }

    fn text(&self) -> String {
        let value = |values: &[String]| if let [one] = values { json!(one) } else { json!(values) };
        let entries = self.own.iter().map(|(key, values)| (key.clone(), value(values))).collect();
        let entries = if self.own.is_empty() { String::new() } else { yaml::document(&Value::Object(entries)) };
        format!("# The flags of quiltd setup {}, which rewrites this file.\n{entries}", self.settings.role.name())
    }

    pub(super) fn print(&self) {
        output::line(&format!("would write {}:\n{}", self.path.display(), self.text().trim_end()));
    }

    /// Writes the drop-in file, and the main file if that is missing. Returns whether the drop-in file has changed.
    pub(super) fn write(&self) -> anyhow::Result<bool> {
        let role = self.settings.role.name();
        let main = self.settings.role.default_file();
        if !main.exists() {
            let text = format!(
                "# The keys are the flags of quiltd {role}. Files in {} override this one.\n\
                 # To check it: quiltd config show {role}\n\n# log: debug,openraft=error\n",
                main.with_extension("d").display()
            );
            write_shared(&main, &text)?;
        }

        write_shared(&self.path, &self.text())
    }
}
