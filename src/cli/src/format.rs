//! [`Output`]: the flag `-o`, which selects the output format.

use std::borrow::Cow;
use std::collections::HashMap;
use std::io::IsTerminal;

use quilt_host::exit::Failure;
use quilt_host::output;
use quilt_values::jsonpath::JsonPath;
use quilt_values::manifest::yaml;
use serde::Serialize;
use serde_json::{Value, json};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Output {
    /// Output format: table, wide, json, yaml, name, or jsonpath={.FIELD} for a single value of the JSON output
    #[arg(short, long, global = true, default_value = "table", value_parser = Format::parse, value_name = "FORMAT")]
    output: Format,
}

#[derive(Clone, Debug)]
enum Format {
    Table(Detail),
    /// The response as it came.
    Json,
    Yaml,
    /// The name of each object, in the form that other commands accept.
    Name,
    /// Only the values at a path.
    JsonPath(JsonPath),
}

/// How much a table shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Detail {
    /// Only the columns that fit on a screen.
    Screen,
    /// Everything, for `-o wide`.
    Wide,
}

impl Format {
    fn parse(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            None if text == "table" => Ok(Self::Table(Detail::Screen)),
            None if text == "wide" => Ok(Self::Table(Detail::Wide)),
            None if text == "json" => Ok(Self::Json),
            None if text == "yaml" => Ok(Self::Yaml),
            None if text == "name" => Ok(Self::Name),
            Some(("jsonpath", path)) => {
                let inner = path.strip_prefix('{').and_then(|path| path.strip_suffix('}'));
                inner.ok_or("expected jsonpath={.FIELD}")?.parse().map(Self::JsonPath)
            }
            _ => Err("expected table, wide, json, yaml, name or jsonpath={.FIELD}".into()),
        }
    }
}

impl Output {
    /// The detail of the table, if that is the format.
    pub(crate) fn detail(&self) -> Option<Detail> {
        match self.output {
            Format::Table(detail) => Some(detail),
            _ => None,
        }
    }

    /// Prints a response; `print_table` does so for the table formats.
    pub(crate) fn show<T: Serialize>(&self, shown: &T, print_table: impl FnOnce(&T)) -> anyhow::Result<()> {
        let response = &json!(shown);
        match &self.output {
            Format::Table(_) => print_table(shown),
            Format::Json => output::line(&json_text(serde_json::to_string_pretty(response)?)),
            Format::Yaml => output::line(yaml::document(response).trim_end()),
            Format::Name => match names(response) {
                Some(names) => names.iter().for_each(|name| output::line(&output::printable(name))),
                None => return Err(Failure::NotFound("the output has no names".into()).into()),
            },
            Format::JsonPath(path) => match values(path, response) {
                Some(text) => output::line(&value_text(&text)),
                None => return Err(Failure::NotFound(format!("the output has no value at {path}")).into()),
            },
        }
        Ok(())
    }

    /// Prints one document of a stream. JSON takes one line for each document. Nothing is printed for the table
    /// formats, or if the document lacks the name or the value that `-o` asks for.
    pub(crate) fn show_next(&self, document: &Value) -> anyhow::Result<()> {
        match &self.output {
            Format::Table(_) => {}
            Format::Json => output::line(&json_text(document.to_string())),
            Format::Yaml => output::line(&format!("---\n{}", yaml::document(document).trim_end())),
            Format::Name => {
                names(document).iter().flatten().for_each(|name| output::line(&output::printable(name)));
            }
            Format::JsonPath(path) => values(path, document).iter().for_each(|text| output::line(&value_text(text))),
        }
        Ok(())
    }
}

/// Escapes the control characters that JSON allows unescaped.
pub(crate) fn json_text(text: String) -> String {
    let controls = |letter: char| letter.is_control() && letter != '\n';
    if !text.contains(controls) {
        return text;
    }

    let escaped = |letter: char| {
        if controls(letter) { format!("\\u{:04x}", u32::from(letter)) } else { letter.to_string() }
    };
    text.chars().map(escaped).collect()
}

/// Makes a value safe to print on a terminal. A script gets the value unchanged.
fn value_text(text: &str) -> Cow<'_, str> {
    if std::io::stdout().is_terminal() { output::printable(text) } else { Cow::Borrowed(text) }
}

/// The values at a path that are not null, separated by spaces.
fn values(path: &JsonPath, document: &Value) -> Option<String> {
    let values = path.find(document).into_iter().filter(|value| !value.is_null());
    let texts: Vec<String> =
        values.map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned)).collect();
    (!texts.is_empty()).then(|| texts.join(" "))
}

/// The names of the objects in a response. An object that has no name, or the same one as another, is named by its ID.
/// `None` if the response has no objects.
fn names(response: &Value) -> Option<Vec<String>> {
    let fields = response.as_object()?;
    let lists: Vec<&Vec<Value>> = fields.values().filter_map(Value::as_array).collect();
    if let Some(list) = lists.iter().find(|list| list.iter().any(|item| name(item).or_else(|| id(item)).is_some())) {
        let mut uses = HashMap::<String, usize>::new();
        for name in list.iter().filter_map(name) {
            *uses.entry(name).or_default() += 1;
        }
        let named = |item: &Value| {
            let unique = name(item).filter(|name| uses.get(name) == Some(&1));
            unique.or_else(|| id(item)).or_else(|| name(item))
        };
        return Some(list.iter().filter_map(named).collect());
    }

    let own = name(response).or_else(|| id(response));
    // The response to a GET of one node has the node in a field.
    let own = own.or_else(|| fields.values().filter(|field| field.is_object()).find_map(name));
    match own {
        Some(name) => Some(vec![name]),
        None => (!lists.is_empty()).then(Vec::new),
    }
}

/// Returns an object's name. Kubernetes objects are named as by kubectl, with their type.
fn name(object: &Value) -> Option<String> {
    let name = object["name"].as_str()?;
    match (object["kind"].as_str(), object["api_version"].as_str()) {
        (Some(kind), Some(api_version)) => Some(format!("{}/{name}", resource(api_version, kind))),
        _ => Some(name.to_owned()),
    }
}

fn id(object: &Value) -> Option<String> {
    let value = ["id", "token_id", "key_id", "tenant_id"].iter().find_map(|field| object.get(field))?;
    Some(value.as_str().map_or_else(|| value.to_string(), str::to_owned))
}

/// A Kubernetes type as kubectl writes it, such as `deployment.apps`.
pub(crate) fn resource(api_version: &str, kind: &str) -> String {
    let kind = kind.to_ascii_lowercase();
    match api_version.split_once('/') {
        Some((group, _)) => format!("{kind}.{group}"),
        None => kind,
    }
}

/// Deserializes JSON as a client would, for tests.
#[cfg(test)]
pub(crate) fn typed<T: serde::de::DeserializeOwned>(json: Value) -> T {
    serde_json::from_value(json).expect("JSON of this type")
}

#[cfg(test)]
mod tests {

    use quilt_values::document;

    use super::*;

    #[test]
    fn formats_are_parsed() {
        assert!(matches!(Format::parse("json"), Ok(Format::Json)));
        assert!(matches!(Format::parse("wide"), Ok(Format::Table(Detail::Wide))));
        assert!(matches!(Format::parse("jsonpath={.leader}"), Ok(Format::JsonPath(_))));
        for wrong in ["xml", "jsonpath", "jsonpath=leader", "jsonpath={leader}", "json=x", "table=", "yaml="] {
            assert!(Format::parse(wrong).is_err(), "{wrong}");
        }
    }

    /// `-o name` prints names or IDs that other commands accept.
    #[test]
    fn objects_are_named() {
        let names = |response: Value| names(&response);
        let of = |names: &[&str]| Some(names.iter().map(|name| (*name).to_owned()).collect());

        let twins =
            json!({"workloads": [{"id": "1", "name": "a"}, {"id": "2", "name": "b"}, {"id": "3", "name": "b"}]});
        assert_eq!(names(twins), of(&["a", "2", "3"]));
        assert_eq!(names(json!({"placements": [{"id": "p"}]})), of(&["p"]));
        assert_eq!(names(json!({"id": "1", "name": "a", "spec": {"name": "a"}})), of(&["a"]));
        assert_eq!(names(json!({"allocation": {"node_id": "1"}, "node": {"id": "1", "name": "n"}})), of(&["n"]));
        assert_eq!(names(json!({"nodes": []})), of(&[]));
        assert_eq!(names(json!({"id": 1, "members": [{"id": 1}, {"id": 2}]})), of(&["1", "2"]));
        let applied = [
            json!({"api_version": "v1", "kind": "Secret", "name": "s"}),
            json!({"api_version": "apps/v1", "kind": "Deployment", "name": "s"}),
        ];
        assert_eq!(names(json!({"diff": applied, "errors": []})), of(&["secret/s", "deployment.apps/s"]));
        assert_eq!(names(json!({"quiltd": "1.0"})), None);
    }

    #[test]
    fn json_has_no_control_characters() {
        let document = json!({"message": "\u{1b}[31m \u{9b}2J \u{7f}\n"});
        let text = json_text(document.to_string());
        assert!(!text.contains(char::is_control), "{text:?}");
        assert_eq!(serde_json::from_str::<Value>(&text).expect("JSON"), document);
    }

    /// Text stays text when the output is read again as YAML 1.1.
    #[test]
    fn yaml_can_be_read_again() {
        let texts = [
            "yes", "0644", "12:30:45", "null", "~", "1e3", "- a", "a: b", "#", "", " x ", "a\nb\n", "é\u{1b}", "=",
            "<<",
        ];
        let document = json!({"texts": texts, "yes": true, "0x10": 1.5, "none": null, "empty": {}, "list": [[], [1]]});
        let read = document::yaml(yaml::document(&document).as_bytes()).expect("read");
        assert_eq!(read.value, document);
    }
}
