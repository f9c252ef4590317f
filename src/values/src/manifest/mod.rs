//! Manifests: texts with objects, as people write, paste and generate them.
//!
//! YAML documents, JSON documents one after the other, an array and a `List` are all read as a sequence of objects. Text
//! around a Markdown code fence is skipped. Text that cannot be read is refused with its line, its column and the
//! cause.

mod fence;
mod json;
mod write;
pub mod yaml;

use serde_json::{Map, Value};
use thiserror::Error;

use crate::document::{self, DecodeError, MAX_DEPTH, MAX_VALUES, Parsed, YamlDocument};
use crate::field;

pub use write::{Format, write};

/// Largest manifest.
pub const BYTES_MAX: usize = 4 << 20;
/// Maximum number of objects in one manifest. Each object takes a few operations in a transaction of the store, and a
/// transaction may have only a limited number of operations.
pub const OBJECTS_MAX: usize = 1_000;
/// An upper bound on the combined length of a valid `apiVersion` and `kind`.
const TYPE_BYTES_MAX: usize = 400;

/// One object of a manifest.
#[derive(Clone, Debug, PartialEq)]
pub struct Document {
    /// The line on which the object begins, counted from 1. The items of a list have the list's line.
    pub line: usize,
    /// The parsed document, whose value is always an object.
    pub parsed: Parsed,
}

#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ManifestError {
    #[error("line {line}, column {column}: {problem}")]
    Syntax {
        /// Counted from 1, like `column`.
        line: usize,
        column: usize,
        problem: String,
    },
    #[error("the manifest has no object: it is empty or has only comments")]
    Empty,
    #[error("the manifest has {bytes} bytes, the limit is {BYTES_MAX}: split it")]
    TooLarge { bytes: usize },
    #[error("the manifest has more than {OBJECTS_MAX} objects: split it")]
    TooManyObjects,
    #[error("the manifest has more than {MAX_VALUES} values: split it")]
    TooManyValues,
    #[error("the manifest nests deeper than {MAX_DEPTH} levels")]
    TooDeep,
    #[error("the manifest must be UTF-8 text, but it is {0}")]
    Encoding(&'static str),
}

impl From<DecodeError> for ManifestError {
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::Yaml { line, column, problem } => Self::Syntax { line, column, problem },
            DecodeError::TooLarge { bytes } => Self::TooLarge { bytes },
            DecodeError::TooDeep => Self::TooDeep,
            DecodeError::TooMany => Self::TooManyValues,
            DecodeError::Encoding(found) => Self::Encoding(found),
            DecodeError::NoDocument => Self::Empty,
            other => Self::Syntax { line: 1, column: 1, problem: other.to_string() },
        }
    }
}

/// Reads all objects of a manifest, in order.
///
/// # Errors
/// See [`ManifestError`].
pub fn read(text: &str) -> Result<Vec<Document>, ManifestError> {
    if text.len() > BYTES_MAX {
        return Err(ManifestError::TooLarge { bytes: text.len() });
    }

    let text = &*document::replace_bare_returns(text);
    // Clients join several files into one manifest, and each may begin with a byte-order mark.
    let text = &text.strip_prefix('\u{feff}').unwrap_or(text).replace("\n\u{feff}", "\n");

    let found = match parse(text) {
        Ok(found) => found,
        // Look for Markdown code fences only after a parse error. In a text that parses, a fence can only be part of a
        // multi-line string, and must stay there.
        Err(error) => match fence::content(text) {
            Some(content) => parse(&content)?,
            None => return Err(find_stray_line(text, &error).unwrap_or(error)),
        },
    };

    let mut objects = Vec::new();
    for YamlDocument { line, parsed } in found {
        flatten(line, parsed, &mut objects)?;
    }

    if objects.is_empty() { Err(ManifestError::Empty) } else { Ok(objects) }
}

fn parse(text: &str) -> Result<Vec<YamlDocument>, ManifestError> {
    if let Some(error) = find_wide_space(text) {
        return Err(error);
    }

    match json::documents(text)? {
        Some(documents) => Ok(documents),
        None => Ok(document::documents_up_to(text.as_bytes(), BYTES_MAX)?),
    }
}

/// Returns an error for the first line that begins with a non-ASCII space, as pasted from a web page or a word
/// processor. YAML takes such a space for text.
fn find_wide_space(text: &str) -> Option<ManifestError> {
    let is_wide = |line: &str| line.starts_with(|first: char| first.is_whitespace() && !first.is_ascii());
    let line = text.lines().position(is_wide)? + 1;
    let problem = "a special space, such as a no-break space: indent with normal spaces".into();
    Some(ManifestError::Syntax { line, column: 1, problem })
}

/// Returns a better error if a stray line, such as a title or a note, caused `error`. The parser reports a later
/// position.
fn find_stray_line(text: &str, error: &ManifestError) -> Option<ManifestError> {
    let ManifestError::Syntax { line: last, .. } = error else { return None };
    let is_stray = |line: &str| {
        let line = line.trim_end();
        line.starts_with(char::is_alphanumeric) && !line.contains(": ") && !line.ends_with(':')
    };
    let (at, line) = text.lines().enumerate().take(last + 1).find(|(_, line)| is_stray(line))?;

    let is_wide = |next: char| next.is_whitespace() && !next.is_ascii();
    let problem = if line.split(':').skip(1).any(|rest| rest.starts_with(is_wide)) {
        "a special space after \":\", such as a no-break space: type a normal one"
    } else if line.contains(':') && !line.contains(' ') {
        "a space is missing after \":\""
    } else {
        "this line belongs to no object: remove it, or begin it with \"#\""
    };

    Some(ManifestError::Syntax { line: at + 1, column: 1, problem: problem.into() })
}

/// Adds the objects of a document: itself, or the items of an array or a list.
fn flatten(line: usize, parsed: Parsed, objects: &mut Vec<Document>) -> Result<(), ManifestError> {
    let Parsed { value, duplicates, .. } = parsed;
    match value {
        Value::Null => Ok(()),
        Value::Array(items) => flatten_items(line, items, "", &duplicates, objects),
        Value::Object(map) if is_list(&map) => {
            let mut list = Value::Object(map);
            let Some(Value::Array(mut items)) = field::remove(&mut list, &["items"]) else { return Ok(()) };
            fill_item_types(&list, &mut items);
            flatten_items(line, items, "items", &duplicates, objects)
        }
        Value::Object(_) if objects.len() == OBJECTS_MAX => Err(ManifestError::TooManyObjects),
        Value::Object(_) => {
            objects.push(Document { line, parsed: Parsed { duplicates, ..value.into() } });
            Ok(())
        }
        _ => {
            let problem = "this is text, not an object: remove it, or begin the line with \"#\"".into();
            Err(ManifestError::Syntax { line, column: 1, problem })
        }
    }
}

fn flatten_items(
    line: usize,
    items: Vec<Value>,
    place: &str,
    duplicates: &[String],
    objects: &mut Vec<Document>,
) -> Result<(), ManifestError> {
    for (index, value) in items.into_iter().enumerate() {
        let place = format!("{place}[{index}]");
        let own = duplicates.iter().filter_map(|path| path.strip_prefix(&place)?.strip_prefix('.'));
        let duplicates = own.map(str::to_owned).collect();
        flatten(line, Parsed { duplicates, ..value.into() }, objects)?;
    }
    Ok(())
}

/// Whether the object is a `List` or a list of one kind, as `kubectl get -o yaml` writes it. The name of a custom kind
/// may end in `List` too, but its objects have a `metadata.name`.
fn is_list(map: &Map<String, Value>) -> bool {
    let kind = map.get("kind").and_then(Value::as_str).unwrap_or_default();
    let has_name = map.get("metadata").is_some_and(|metadata| field::get(metadata, &["name"]).is_some());
    kind.ends_with("List") && !has_name && map.get("items").is_some_and(Value::is_array)
}

/// Fills in `apiVersion` and `kind`, which the items of a list of one kind may omit.
fn fill_item_types(list: &Value, items: &mut [Value]) {
    let kind = field::text_or_empty(list, &["kind"]);
    let Some(kind) = kind.strip_suffix("List").filter(|kind| !kind.is_empty()) else { return };
    let api_version = field::text_or_empty(list, &["apiVersion"]);
    if api_version.len() + kind.len() > TYPE_BYTES_MAX {
        return;
    }

    for item in items.iter_mut().filter(|item| item.is_object()).take(OBJECTS_MAX) {
        field::fill(item, "apiVersion", api_version);
        field::fill(item, "kind", kind);
    }
}

#[cfg(test)]
mod tests;
