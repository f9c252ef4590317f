//! Reads the YAML configuration files and the environment file into [`Settings`]. Each key is the name of a flag, and
//! its value is validated as that flag's would be. Errors name the file, the line and the key.

use std::collections::BTreeSet;
use std::error::Error as _;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::builder::{BoolishValueParser, PossibleValue, TypedValueParser};
use clap::{Arg, ArgAction, Command};
use serde_json::Value;

use super::{Setting, Settings, Source, find_nearest, is_switch, k3s};
use crate::exit::{self, Failure, hinted};
use crate::{input, log, output};

/// Normalizes a key, so that `data-dir`, `data_dir`, `dataDir` and `--data-dir` are equal.
pub(super) fn simplify(key: &str) -> String {
    key.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}

/// Whether `key` names the setting. Some flags have the name that k3s gives them as an alias.
fn has_name(setting: &Setting, key: &str) -> bool {
    setting.flag.get_long_and_visible_aliases().into_iter().flatten().any(|name| simplify(name) == simplify(key))
}

pub(super) fn parse_switch(text: &str) -> Option<bool> {
    BoolishValueParser::new().parse_ref(&Command::new(""), None, text.as_ref()).ok()
}

/// Fails if the `missing` file exists under a similar extension, such as `.yml`, where it would be ignored.
pub(super) fn refuse_misnamed(missing: &Path) -> anyhow::Result<()> {
    let Some(found) = ["yml", "yaml.txt"].iter().map(|ending| missing.with_extension(ending)).find(|it| it.exists())
    else {
        return Ok(());
    };

    let found = found.display();
    let missing = missing.display();
    Err(hinted(Failure::Usage(format!("{found} would be ignored")), format!("mv {found} {missing}")))
}

/// Lists the YAML files of a drop-in directory in order. The directory need not exist.
pub(super) fn list_drop_ins(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    if !directory.is_dir() {
        return Ok(paths);
    }

    for entry in std::fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        // Skip the swap and backup files of editors.
        if name.starts_with('.') || name.ends_with('~') {
            continue;
        }

        if name.ends_with(".yaml") || name.ends_with(".yml") {
            paths.push(path);
        } else {
            output::note(&format!("warning: ignoring {}: its name does not end with .yaml", path.display()));
        }
    }

    paths.sort();
    Ok(paths)
}

/// Reads one file into `settings`. Every error has exit code 2, after which systemd does not restart the service.
pub(super) fn read(settings: &mut Settings, path: &Path, source: &Source) -> anyhow::Result<()> {
    let result = input::read(path).and_then(|text| parse(settings, path, &text, source));
    Ok(result.map_err(|error| Failure::Usage(exit::text(&error)))?)
}

/// Parses `text`, the content of the file at `path`, into `settings`.
pub fn parse(settings: &mut Settings, path: &Path, text: &str, source: &Source) -> anyhow::Result<()> {
    let name = path.display().to_string();
    let mut seen = BTreeSet::new();
    for document in input::documents(&name, text)? {
        let Value::Object(entries) = &document.parsed.value else {
            anyhow::bail!("{name}:{}: expected lines of the form `key: value`", document.line);
        };

        for (key, value) in entries {
            let has_key =
                |line: &str| line.split(':').next().is_some_and(|it| it.trim_matches([' ', '"', '\'']) == key);
            let (line, number) = text.lines().zip(1..).find(|(line, _)| has_key(line)).unwrap_or((text, document.line));
            let place = format!("{name}:{number}");

            let Some(setting) = settings.all.iter_mut().find(|setting| has_name(setting, key)) else {
                return Err(refuse_unknown(settings, &place, key));
            };

            let is_new = seen.insert(setting.key().to_owned());
            let is_first = is_new && !document.parsed.duplicates.contains(key);
            anyhow::ensure!(is_first, "{place}: '{}' is set twice; keep one", setting.key());

            let (items, written) = match value {
                Value::Array(items) => (items.as_slice(), text),
                value => (std::slice::from_ref(value), line),
            };
            let is_list = matches!(setting.flag.get_action(), ArgAction::Append);
            anyhow::ensure!(is_list || items.len() == 1, "{place}: '{key}' takes one value, not a list");

            let mut values = Vec::new();
            // As in k3s, a key that ends with `+` appends to the values of earlier files, but not to a default.
            if key.trim_end().ends_with('+') && setting.is_from_file() {
                anyhow::ensure!(is_list, "{place}: '{key}' takes one value, so nothing can be appended; remove the +");
                values.clone_from(&setting.values);
            }
            for item in items {
                let found = parse_item(setting, item, written, path);
                values.extend(found.map_err(|why| anyhow::anyhow!("{place}: invalid value for '{key}': {why}"))?);
            }

            setting.offer(values, source.clone());
        }
    }
    Ok(())
}

fn refuse_unknown(settings: &Settings, place: &str, key: &str) -> anyhow::Error {
    let problem = format!("{place}: unknown key '{}'", output::printable(key));
    if let Some(advice) = k3s::find_advice(key) {
        return hinted(anyhow::anyhow!("{problem}, which is a key of k3s"), advice);
    }

    let nearest = find_nearest(key, settings.all.iter().map(Setting::key));
    let nearest = nearest.map(|key| format!("; did you mean '{key}'?")).unwrap_or_default();
    let hint = format!("the keys are the flags in quiltd {} --help", settings.role.name());
    hinted(anyhow::anyhow!("{problem}{nearest}"), hint)
}

/// Converts a YAML scalar into the values that the flag takes. `written` is the text that contains the scalar in the
/// file at `path`.
fn parse_item(setting: &Setting, item: &Value, written: &str, path: &Path) -> Result<Vec<String>, String> {
    let text = match item {
        Value::String(text) => text.trim().to_owned(),
        Value::Bool(_) | Value::Number(_) => item.to_string(),
        Value::Null => return Err("it is empty; give one, or remove the line".to_owned()),
        Value::Array(_) | Value::Object(_) => return Err("expected text, not further keys or lists".to_owned()),
    };

    if is_switch(&setting.flag) {
        return Ok(vec![parse_switch(&text).ok_or_else(|| format!("'{text}': expected true or false"))?.to_string()]);
    }

    // Refuse a scalar that YAML has changed by reading it as a boolean or a number, such as `no` or `010`.
    if !item.is_string() && !written.split(|c: char| c.is_whitespace() || ":,[]{}".contains(c)).any(|it| it == text) {
        return Err(format!("YAML reads it as {text}; put it in quotes"));
    }

    if setting.is_path() && !text.is_empty() {
        // Refuse a leading tilde, unless the path exists with the tilde as a literal directory name. Earlier releases
        // of quiltd read it that way, so such a directory may hold data, and stays in use.
        if text.starts_with('~') && !path.with_file_name(&text).exists() {
            return Err(format!("'{}': only a shell expands ~; write the whole path", output::printable(&text)));
        }
        // A relative path is relative to the directory of the file.
        return Ok(vec![path.parent().unwrap_or(path).join(text).display().to_string()]);
    }

    let parts = text.split(|c| Some(c) == setting.flag.get_value_delimiter()).map(str::trim);
    parts
        .map(|part| check_value(setting, part).map_err(|why| format!("'{}': {why}", output::printable(part))))
        .collect()
}

/// Validates a value with the flag's parser, and returns it. A value from a fixed set is returned in the flag's
/// spelling.
fn check_value(setting: &Setting, value: &str) -> Result<String, String> {
    let choices = setting.flag.get_possible_values();
    let choices: Vec<&str> = choices.iter().map(PossibleValue::get_name).collect();
    if !choices.is_empty() {
        let chosen = choices.iter().find(|choice| simplify(choice) == simplify(value));
        return chosen.map(|choice| (*choice).to_owned()).ok_or_else(|| format!("expected {}", choices.join(" or ")));
    }

    if setting.key() == "log" {
        log::check(value).map_err(|error| exit::first_line(&error))?;
    }

    let alone = Command::new("").arg(Arg::new("value").value_parser(setting.flag.get_value_parser().clone()));
    let Err(error) = alone.try_get_matches_from(["", "--", value]) else { return Ok(value.to_owned()) };
    let why = error.source().map_or_else(|| "it is empty".to_owned(), ToString::to_string);
    match setting.flag.get_value_names().and_then(<[_]>::first) {
        Some(form) if !why.contains("expected") => Err(format!("{why}; expected {form}")),
        _ => Err(why),
    }
}

/// Reads a systemd environment file, whose lines have the form `VARIABLE=value`.
pub(super) fn read_environment(settings: &mut Settings, path: &Path) -> anyhow::Result<()> {
    for (variable, value) in input::read(path)?.lines().filter_map(|line| line.split_once('=')) {
        let has_variable = |setting: &&mut Setting| setting.flag.get_env().is_some_and(|name| name == variable.trim());
        if let Some(setting) = settings.all.iter_mut().find(has_variable) {
            let parts = value.trim().trim_matches(['"', '\'']).split(|c| Some(c) == setting.flag.get_value_delimiter());
            setting.offer(parts.map(str::to_owned).collect(), Source::EnvironmentFile(path.to_owned()));
        }
    }
    Ok(())
}
