//! Patches: JSON patch, merge patch and strategic merge patch. Server-side apply is in [`crate::apply`].

pub mod json;
pub mod merge;
pub mod strategic;

use quilt_shares::allowance;
use quilt_values::document::{self, DecodeError, Parsed};
use quilt_values::field_error::{FieldError, FieldErrorReason, Path};
use quilt_values::status::{Resource, Status};
use serde_json::Value;
use thiserror::Error;

use crate::codec::decode::{self, Decoded, FieldValidation};
use crate::kinds::Target;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchType {
    /// `application/json-patch+json`: a list of operations (RFC 6902).
    Json,
    /// `application/merge-patch+json`: a partial object in which null removes a field (RFC 7386).
    Merge,
    /// `application/strategic-merge-patch+json`: a partial object whose lists merge as their type declares; built-in kinds only.
    Strategic,
}

#[derive(Debug, Error, PartialEq, Eq)]
pub enum PatchError {
    /// The body is not a patch of this type.
    #[error("the patch is not valid: {0}")]
    Malformed(String),
    /// The patch does not fit the object.
    #[error("the patch cannot be applied: {0}")]
    Unprocessable(String),
    /// A `test` operation does not hold.
    #[error("the patch cannot be applied: {0}")]
    TestFailed(String),
    /// The patch exceeds a limit on operations, copied values or depth.
    #[error("the patch is too large: {0}")]
    TooLarge(String),
    /// The body is not JSON, or the result is not a valid object of the kind.
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

impl PatchError {
    pub fn status(&self) -> Status {
        match self {
            Self::Malformed(_) => Status::bad_request(self.to_string()),
            Self::Unprocessable(_) | Self::TestFailed(_) => Status::unprocessable(self.to_string()),
            Self::TooLarge(_) => Status::too_large(&self.to_string()),
            Self::Decode(error @ (DecodeError::Field { .. } | DecodeError::Strict { .. })) => {
                // Report only the error. Kubernetes also quotes the whole patched object here, but that object may be a
                // Secret.
                let error = FieldError::new(FieldErrorReason::Invalid, &Path::new("patch"), None, &error.to_string());
                Status::invalid(Resource { group: "", plural: "", kind: "" }, "", &[error])
            }
            Self::Decode(error) => error.status(),
        }
    }
}

/// Applies a patch to `current` and checks the result against its type, like a request body.
pub fn apply<'a>(
    target: impl Into<Target<'a>>,
    patch_type: PatchType,
    current: &Value,
    body: &[u8],
    validation: FieldValidation,
) -> Result<Decoded, PatchError> {
    let target = target.into();
    let Parsed { value: mut patch, duplicates, lines } = document::parse(body)?;
    if let Value::Object(patch) = &mut patch {
        // Ignore `apiVersion` and `kind`, which a patch cannot change. Some clients send those of the whole object in a
        // patch of its `scale` subresource.
        patch.remove("apiVersion");
        patch.remove("kind");
    }

    let value = match patch_type {
        PatchType::Json => json::apply(current, patch)?,
        PatchType::Merge => merge::apply(current, &patch)?,
        PatchType::Strategic => strategic::apply(target.node, current, patch)?,
    };

    allowance::charge().map_err(DecodeError::from)?;
    Ok(decode::parsed(target, Parsed { value, duplicates, lines }, validation)?)
}

#[cfg(test)]
mod tests;
