//! [`Types`]: reads quiltd's tables of Kubernetes kinds and types. It keeps only what the comparisons need to find an
//! object's path in the API and to mutate the object's fields.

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
    /// Whether objects of this kind are stored. Reviews, such as a TokenReview, are only answered.
    pub is_stored: bool,
    pub subresources: Vec<String>,
}

#[derive(Debug)]
pub(super) struct Field {
    pub name: String,
    pub type_name: String,
    /// The values that the field allows. The list is empty unless the field is an enumeration.
    pub values: Vec<String>,
}

/// The form that a type has in JSON. A list and a map name the type of their items.
#[derive(Debug, Clone, Copy)]
pub(super) enum Shape<'a> {
    Struct(&'a [Field]),
    List(&'a str),
    Map(&'a str),
    /// A type without parts, such as `string`, `int32` or `quantity`.
    Scalar(&'a str),
}

#[derive(Debug, Default)]
pub(super) struct Types {
    /// All kinds. The key is the `apiVersion` and the kind's name.
    kinds: BTreeMap<(String, String), Kind>,
    /// The fields of each struct type.
    structs: BTreeMap<String, Vec<Field>>,
    /// Maps each type with a custom JSON encoding to the plain type, such as a scalar, that it usually has in JSON.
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

    /// Parses the table of kinds and the table of types. In both, an indented line belongs to the entry above it.
    pub(super) fn load(root: &Path) -> Result<Self> {
        let tables = read(&root.join(format!("{TABLES}.kinds")))? + &read(&root.join(format!("{TABLES}.types")))?;

        let mut types = Self::default();
        // The entries that indented lines belong to. `type_name` is empty until the table of types begins.
        let mut kind = <(String, String)>::default();
        let mut type_name = String::new();

        for line in tables.lines().filter(|line| !line.starts_with('#')) {
            let words: Vec<&str> = line.split_whitespace().collect();
            let option = |key: &str| words.iter().find_map(|word| word.strip_prefix(key)).unwrap_or_default();

            let is_indented = line.starts_with('\t');
            match (is_indented, words.as_slice()) {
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
                (true, [name, _number, field_type, ..]) => {
                    let values = option("enum=").split('|').filter(|value| !value.is_empty());
                    let values = values.map(str::to_owned).collect();
                    let field = Field { name: (*name).to_owned(), type_name: (*field_type).to_owned(), values };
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

    /// Returns the path to which an object is posted.
    pub(super) fn collection(&self, object: &Value, namespace: &str) -> Result<String> {
        let kind = self.kind_of(object)?;
        let version = text(&object["apiVersion"]);
        let prefix = if version.contains('/') { "apis" } else { "api" };
        let scope = if kind.is_namespaced { format!("/namespaces/{namespace}") } else { String::new() };
        Ok(format!("/{prefix}/{version}{scope}/{}", kind.plural))
    }

    /// Returns the JSON form of a type. In the tables, `[]T` and `<>T` are lists, and `{}T` is a map.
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

/// Returns the string that a value is, or an empty string for any other value.
pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
