//! Writes objects as a manifest.

use serde_json::{Value, json};

use super::yaml;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// One document for each object.
    Yaml,
    /// One `List`.
    Json,
}

impl Format {
    /// The format that clients call `name`.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        match name {
            "yaml" => Some(Self::Yaml),
            "json" => Some(Self::Json),
            _ => None,
        }
    }
}

/// Returns a manifest that [`super::read`], and other parsers too, read as `objects`.
#[must_use]
pub fn write(objects: &[Value], format: Format) -> String {
    match format {
        Format::Json => format!("{:#}\n", json!({"apiVersion": "v1", "kind": "List", "items": objects})),
        Format::Yaml => objects.iter().map(yaml::document).collect::<Vec<_>>().join("---\n"),
    }
}
