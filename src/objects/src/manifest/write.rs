//! Writes objects as a manifest.

use serde_json::Value;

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

/// A manifest that [`super::read`] reads as `objects`, and other YAML parsers too: text that looks like a number, a boolean
/// or a time is quoted.
///
/// # Errors
/// An object cannot be written. None that was decoded from a request is like that.
pub fn write(objects: &[Value], format: Format) -> Result<String, String> {
    match format {
        Format::Json => {
            let list = serde_json::json!({"apiVersion": "v1", "kind": "List", "items": objects});
            serde_json::to_string_pretty(&list).map(|text| text + "\n").map_err(|error| error.to_string())
        }
        Format::Yaml => {
            // Long text stays on one line, as in other tools.
            let options = || serde_saphyr::ser_options! { folded_wrap_chars: usize::MAX };
            let mut text = String::new();
            for object in objects {
                if !text.is_empty() {
                    text.push_str("---\n");
                }
                let one = serde_saphyr::to_string_with_options(object, options()).map_err(|error| error.to_string())?;
                text.push_str(&one);
                if !text.ends_with('\n') {
                    text.push('\n');
                }
            }
            Ok(text)
        }
    }
}
