//! Decodes request bodies and checks them against their type: JSON, YAML, and protobuf for built-in kinds.
//!
//! A decoded object has only declared fields of the declared types, no nulls, and no zero values that Go would omit. So equal
//! objects have equal bytes, whatever the encoding of the request.

mod check;
mod custom;
mod json;
mod protobuf;
mod scalar;
mod wire;

use quilt_values::document::{DecodeError, FieldWarning};
use serde_json::Value;

use crate::kinds::Target;
use crate::kinds::registry::Registry;

pub(crate) use check::zero;
pub use json::{json, parsed, value};
pub use protobuf::{is_protobuf, protobuf};

/// How to treat unknown and duplicate fields (the query parameter `fieldValidation`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FieldValidation {
    Ignore,
    /// Drop them and warn.
    #[default]
    Warn,
    Strict,
}

impl FieldValidation {
    /// Parses the query parameter; empty means the default.
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "Ignore" => Some(Self::Ignore),
            "Warn" | "" => Some(Self::Warn),
            "Strict" => Some(Self::Strict),
            _ => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Decoded {
    /// The object, `apiVersion` and `kind` filled in.
    pub object: Value,
    /// The unknown and duplicate fields, which clients get in `Warning: 299` headers.
    pub warnings: Vec<FieldWarning>,
}

/// Decodes the body as protobuf if it starts with Kubernetes' magic bytes `k8s\0`, and otherwise as JSON.
pub fn any<'a>(
    registry: &Registry,
    target: impl Into<Target<'a>>,
    body: &[u8],
    validation: FieldValidation,
) -> Result<Decoded, DecodeError> {
    if is_protobuf(body) { protobuf(registry, target, body) } else { json(target, body, validation) }
}

#[cfg(test)]
mod tests;
