//! [`Types`]: as much of the tables of kinds and types as it takes to find an object's path and to mutate its fields.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::Value;

use super::read;

const TABLES: &str = "src/objects/kinds/v1.36";

#[derive(Debug, Clone, Default)]
pub(super) struct Kind {
    pub type_name: String,
    pub plural: String,
    pub is_namespaced: bool,
    /// Reviews are only answered.
    pub is_stored: bool,
    pub subresources: Vec<String>,
}

#[derive(Debug)]
pub(super) struct Field {
    pub name: String,
    pub type_name: String,
    /// Empty unless it is an enumeration.
    pub values: Vec<String>,
}

/// What a type is in JSON.
#[derive(Debug, Clone, Copy)]
pub(super) enum Shape<'a> {
    Struct(&'a [Field]),
    List(&'a str),
    Map(&'a str),
    /// Such as `string`, `int32` or `quantity`.
    Scalar(&'a str),
}

#[derive(Debug, Default)]
pub(super) struct Types {
    /// By `apiVersion` and kind.
    kinds: BTreeMap<(String, String), Kind>,
    structs: BTreeMap<String, Vec<Field>>,
    /// Types with a JSON form of their own, and the type that is usual in their place.
    aliases: BTreeMap<String, String>,
}

impl Types {
    /// Returns a kind in its newest stable `apiVersion`. The core group comes before others with the same kind.
    pub(super) fn find_newest(&self, name: &str) -> Option<(&str, &Kind)> {
        let mut newest_first = self.kinds.iter().rev();
        let ((api_version, _), kind) =
            newest_first.find(|((version, kind), _)| kind == name && !version.contains("beta"))?;
        Some((api_version, kind))
    }

    pub(super) fn load(root: &Path) -> Result<Self> {
        let mut types = Self::default();
        let mut kind = <(String, String)>::default();
        let mut type_name = String::new();
        let tables = read(&root.join(format!("{TABLES}.kinds")))? + &read(&root.join(format!("{TABLES}.types")))?;
        for line in tables.lines().filter(|line| !line.starts_with('#')) {
            let words: Vec<&str> = line.split_whitespace().collect();
            let option = |key: &str| words.iter().find_map(|word| word.strip_prefix(key)).unwrap_or_default();
            match (line.starts_with('\t'), words.as_slice()) {
                (false, ["kind", version, name, ..]) => {
                    kind = ((*version).to_owned(), (*name).to_owned());
                    let described = Kind {
                        type_name: option("type=").to_owned(),
                        plural: option("plural=").to_owned(),
                        is_namespaced: option("scope=") == "namespaced",
                        is_stored: option("verbs=").contains("update"),
                        subresources: Vec::new(),
                    };
                    types.kinds.insert(kind.clone(), described);
                }
                (false, ["type", name, "=", .., alias]) => {
                    types.aliases.insert((*name).to_owned(), (*alias).to_owned());
                }
                (false, ["type", name, ..]) => {
                    (*name).clone_into(&mut type_name);
                    types.structs.entry(type_name.clone()).or_default();
                }
                (true, ["sub", name, ..]) if type_name.is_empty() => {
                    types.kinds.entry(kind.clone()).or_default().subresources.push((*name).to_owned());
                }
                (true, [name, _number, of, ..]) => {
                    let values = option("enum=").split('|').filter(|value| !value.is_empty());
                    let values = values.map(str::to_owned).collect();
                    let field = Field { name: (*name).to_owned(), type_name: (*of).to_owned(), values };
                    types.structs.entry(type_name.clone()).or_default().push(field);
                }
                _ => {}
            }
        }
        Ok(types)
    }

    pub(super) fn kind_of(&self, object: &Value) -> Result<&Kind> {
        let key = (text(&object["apiVersion"]).to_owned(), text(&object["kind"]).to_owned());
        self.kinds.get(&key).with_context(|| format!("there is no kind {} in {}", key.1, key.0))
    }

    /// The path to which an object is posted.
    pub(super) fn collection(&self, object: &Value, namespace: &str) -> Result<String> {
        let kind = self.kind_of(object)?;
        let version = text(&object["apiVersion"]);
        let prefix = if version.contains('/') { "apis" } else { "api" };
        let scope = if kind.is_namespaced { format!("/namespaces/{namespace}") } else { String::new() };
        Ok(format!("/{prefix}/{version}{scope}/{}", kind.plural))
    }

    pub(super) fn shape<'a>(&'a self, type_name: &'a str) -> Shape<'a> {
        let name = self.aliases.get(type_name).map_or(type_name, String::as_str);
        if let Some(item) = name.strip_prefix("[]").or_else(|| name.strip_prefix("<>")) {
            Shape::List(item)
        } else if let Some(item) = name.strip_prefix("{}") {
            Shape::Map(item)
        } else {
            self.structs.get(name).map_or(Shape::Scalar(name), |fields| Shape::Struct(fields))
        }
    }
}

/// Empty unless it is a string.
pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
