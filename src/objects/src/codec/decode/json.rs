//! Decodes JSON request bodies, and documents that are already parsed, against the type of their kind.

use quilt_values::document::{DecodeError, FieldWarning, Place, name_of};
use quilt_values::document::{Parsed, parse};
use serde_json::{Map, Value};

use super::check::{Mismatch, check};
use super::custom::check_custom;
use super::{Decoded, FieldValidation};
use crate::kinds::{Target, split_api_version};

/// Decodes a JSON body with an object of the expected kind.
pub fn json<'a>(
    target: impl Into<Target<'a>>,
    body: &[u8],
    validation: FieldValidation,
) -> Result<Decoded, DecodeError> {
    parsed(target, parse(body)?, validation)
}

/// Checks a parsed document: a YAML body, or the result of a patch.
pub fn value<'a>(
    target: impl Into<Target<'a>>,
    value: Value,
    validation: FieldValidation,
) -> Result<Decoded, DecodeError> {
    parsed(target, value.into(), validation)
}

/// Checks a parsed document, and reports the duplicate keys that the parser found.
pub fn parsed<'a>(
    target: impl Into<Target<'a>>,
    parsed: Parsed,
    validation: FieldValidation,
) -> Result<Decoded, DecodeError> {
    let target = target.into();
    let Parsed { mut value, duplicates, lines } = parsed;
    let Value::Object(map) = &value else {
        return Err(DecodeError::NotAnObject { found: name_of(&value) });
    };
    check_type_meta(target, map)?;

    let mut unknown = Vec::new();
    let checked = match target.custom {
        Some(schema) => check_custom(target.node, schema, &mut value, &mut unknown),
        None => check(target.node, &mut value, &Place::ROOT, &mut unknown),
    };
    checked.map_err(|mismatch| field_error(target, mismatch))?;
    complete(target, &mut value);

    let mut problems: Vec<FieldWarning> = unknown.into_iter().map(FieldWarning::Unknown).collect();
    problems.extend(duplicates.into_iter().map(FieldWarning::Duplicate));

    let warnings = match validation {
        FieldValidation::Strict if !problems.is_empty() => {
            return Err(DecodeError::Strict {
                kind: target.kind.to_owned(),
                version: target.version.to_owned(),
                problems,
                lines,
            });
        }
        FieldValidation::Ignore => Vec::new(),
        FieldValidation::Warn | FieldValidation::Strict => problems,
    };

    Ok(Decoded { object: value, warnings })
}

pub(super) fn field_error(target: Target<'_>, mismatch: Mismatch) -> DecodeError {
    DecodeError::Field {
        kind: target.kind.to_owned(),
        version: target.version.to_owned(),
        path: mismatch.path,
        problem: mismatch.problem,
    }
}

/// Refuses a body whose `apiVersion` or `kind` names another type than `target`.
fn check_type_meta(target: Target<'_>, map: &Map<String, Value>) -> Result<(), DecodeError> {
    let text = |name: &str| match map.get(name) {
        None | Some(Value::Null) => Ok(""),
        Some(Value::String(text)) => Ok(text.as_str()),
        Some(other) => Err(field_error(
            target,
            Mismatch { path: name.to_owned(), problem: format!("expected a string, got {}", name_of(other)) },
        )),
    };
    expect_type(target, text("apiVersion")?, text("kind")?)
}

/// Sets `apiVersion` and `kind`, and adds an empty `metadata` if the type has one and the object lacks it.
pub(super) fn complete(target: Target<'_>, object: &mut Value) {
    let Value::Object(map) = object else { return };
    map.insert("apiVersion".to_owned(), target.api_version().into());
    map.insert("kind".to_owned(), target.kind.into());
    if target.node.field("metadata").is_some() && !map.contains_key("metadata") {
        map.insert("metadata".to_owned(), Value::Object(Map::new()));
    }
}

/// Checks `api_version` and `kind` against `target`. Both may be empty, and `DeleteOptions` may have the version of any
/// group.
pub(super) fn expect_type(target: Target<'_>, api_version: &str, kind: &str) -> Result<(), DecodeError> {
    let other_version = !api_version.is_empty() && split_api_version(api_version) != (target.group, target.version);
    if other_version && target.kind != "DeleteOptions" {
        return Err(DecodeError::ApiVersion { found: api_version.to_owned(), expected: target.api_version() });
    }
    if !kind.is_empty() && kind != target.kind {
        return Err(DecodeError::Kind { found: kind.to_owned(), expected: target.kind.to_owned() });
    }
    Ok(())
}
