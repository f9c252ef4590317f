//! Parses JSON and YAML as people write them, within limits of size and depth, and says where an error is.

mod parse;
mod syntax;
mod text;
mod yaml;

use quilt_shares::allowance::Exceeded;
use serde_json::Value;
use thiserror::Error;

use crate::shorten::shortened;
use crate::status::Status;

pub use crate::parsed_size::{
    OBJECT_PARSED_BYTES_MAX, TOO_MANY_VALUES, fit_when_parsed, parsed_bytes, parsed_bytes_max,
};
pub use parse::{
    Parsed, RESERVED_KEY, describe_reserved_key, has_reserved_key, parse, parse_large, parse_long, parse_unique,
};
pub use text::{replace_bare_returns, utf8};
pub(crate) use yaml::documents_up_to;
pub use yaml::{YamlDocument, YamlStep, yaml, yaml_documents, yaml_line};

/// The largest request body, the same as in Kubernetes.
pub const MAX_BODY_BYTES: usize = 3 * 1024 * 1024;
/// Deepest nesting of objects and lists, which limits recursion.
pub const MAX_DEPTH: usize = 64;
/// Maximum number of values in one body, which limits memory: see [`parsed_bytes`].
pub const MAX_VALUES: usize = 250_000;
/// Maximum number of unknown fields, and separately of duplicate fields, that are reported for one body.
pub const MAX_FIELD_ERRORS: usize = 100;
/// The length at which a field's path is truncated in messages. Keys may be megabytes long.
pub const PATH_BYTES_MAX: usize = 1024;

#[derive(Debug, Error, PartialEq, Eq)]
pub enum DecodeError {
    #[error("the body has {bytes} bytes, the limit is {MAX_BODY_BYTES}")]
    TooLarge { bytes: usize },
    #[error("the body nests deeper than {MAX_DEPTH} levels")]
    TooDeep,
    #[error("the body holds more than {MAX_VALUES} values")]
    TooMany,
    #[error(transparent)]
    Exceeded(#[from] Exceeded),
    #[error("the body is not valid JSON: {0}")]
    Syntax(String),
    #[error("the body is not valid YAML: line {line}, column {column}: {problem}")]
    Yaml {
        /// Counted from 1, like `column`.
        line: usize,
        column: usize,
        problem: String,
    },
    /// A YAML body without any value.
    #[error("the body has no object: it is empty or has only comments")]
    NoDocument,
    #[error("the body must be UTF-8 text, but it is {0}")]
    Encoding(&'static str),
    /// Not a protobuf envelope, or a broken message.
    #[error("the body is not a valid protobuf object: {0}")]
    Wire(String),
    #[error("the body must be a JSON object, not {found}")]
    NotAnObject { found: &'static str },
    #[error("the API version in the data ({found}) does not match the expected API version ({expected})")]
    ApiVersion { found: String, expected: String },
    #[error("the kind in the data ({found}) does not match the expected kind ({expected})")]
    Kind { found: String, expected: String },
    /// A value of the wrong type or form.
    #[error("{kind} in version {version:?} cannot be handled as a {kind}: {path}: {problem}")]
    Field { kind: String, version: String, path: String, problem: String },
    /// Unknown or duplicate fields under strict validation.
    #[error(
        "{kind} in version {version:?} cannot be handled as a {kind}: strict decoding error: {}",
        list_problems(problems, lines)
    )]
    Strict {
        kind: String,
        version: String,
        problems: Vec<FieldWarning>,
        /// For a YAML body, one message for each duplicate key, with the key's line.
        lines: Vec<String>,
    },
}

fn list_problems(problems: &[FieldWarning], lines: &[String]) -> String {
    let mut texts = FieldWarning::texts(problems);
    texts.extend_from_slice(lines);
    texts.join(", ")
}

impl DecodeError {
    pub fn status(&self) -> Status {
        match self {
            Self::TooLarge { .. } => Status::too_large(&self.to_string()),
            Self::Exceeded(exceeded) => (*exceeded).into(),
            _ => Status::bad_request(self.to_string()),
        }
    }
}

/// A field of a document that decoding drops, with the field's path. Strict validation makes it an error.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum FieldWarning {
    /// The object's type does not declare the field.
    #[error("unknown field {0:?}")]
    Unknown(String),
    /// The document has the field more than once. The last value counts.
    #[error("duplicate field {0:?}")]
    Duplicate(String),
}

impl FieldWarning {
    /// Returns the message of each warning.
    #[must_use]
    pub fn texts(warnings: &[Self]) -> Vec<String> {
        warnings.iter().map(ToString::to_string).collect()
    }

    /// Returns the field's path, with quotes, backslashes and unprintable characters escaped as in the message.
    #[must_use]
    pub fn escaped_path(&self) -> String {
        let (Self::Unknown(path) | Self::Duplicate(path)) = self;
        let quoted = format!("{path:?}");
        let escaped = quoted.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
        escaped.unwrap_or_default().to_owned()
    }
}

/// The path of a value in a document, for messages. It is a linked list on the stack of the code that walks the
/// document.
#[derive(Clone, Copy)]
pub struct Place<'a> {
    parent: Option<&'a Place<'a>>,
    step: Step<'a>,
}

#[derive(Clone, Copy)]
enum Step<'a> {
    Root,
    Key(&'a str),
    Index(usize),
}

impl<'a> Place<'a> {
    pub const ROOT: Place<'static> = Place { parent: None, step: Step::Root };

    pub fn key(&'a self, key: &'a str) -> Place<'a> {
        Place { parent: Some(self), step: Step::Key(key) }
    }

    pub fn index(&'a self, index: usize) -> Place<'a> {
        Place { parent: Some(self), step: Step::Index(index) }
    }

    /// Returns the path, truncated for a report of an unknown or duplicate field.
    pub fn reported(&self) -> String {
        shortened(self, PATH_BYTES_MAX)
    }
}

impl std::fmt::Display for Place<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some(parent) = self.parent {
            parent.fmt(f)?;
        }

        match self.step {
            Step::Root => Ok(()),
            Step::Key(key) if self.parent.is_some_and(|parent| matches!(parent.step, Step::Root)) => f.write_str(key),
            Step::Key(key) => write!(f, ".{key}"),
            Step::Index(index) => write!(f, "[{index}]"),
        }
    }
}

/// Returns the name of a value's JSON type, for messages.
pub fn name_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}
