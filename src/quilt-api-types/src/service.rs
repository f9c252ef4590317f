//! Responses that all routes share, and the responses about the server itself.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::Object;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Success {
    /// Always true.
    pub success: bool,
}

/// The response to deletions and actions.
pub const SUCCESS: Success = Success { success: true };

/// The body of every error.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Error", extend("examples" = [{
    "error": "cluster name 'prod' is already in use", "error_code": "NAME_TAKEN",
    "request_id": "6b0d6a0e-5f0b-4a0c-a9f4-0c7c0e8a4f52", "retry_after": null,
    "details": {"field": "name", "expected": ["an unused name"], "received": "prod"},
    "hint": "choose another name or delete the old cluster"
}]))]
pub struct ErrorBody {
    /// A message for people.
    pub error: String,
    /// The cause, for programs.
    pub error_code: String,
    /// The value of the header `X-Request-Id`.
    pub request_id: String,
    pub details: Option<ErrorDetails>,
    /// The value of the header `Retry-After`.
    pub retry_after: Option<u64>,
    /// What to do about the error.
    pub hint: Option<String>,
}

/// The invalid part of a request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ErrorDetails {
    pub field: String,
    /// The values that `field` may have, or a description of them. If fields of the request body are missing or have
    /// the wrong type, this instead lists each such field with its expected type, such as `replicas: integer`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub expected: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub received: Option<Value>,
}

impl ErrorDetails {
    #[must_use]
    pub fn new(field: &str, expected: &[&str]) -> Self {
        Self { field: field.into(), expected: expected.iter().map(|&text| text.into()).collect(), received: None }
    }

    #[must_use]
    pub fn received(self, value: impl Into<Value>) -> Self {
        Self { received: Some(value.into()), ..self }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Health {
    /// Always `ok`.
    pub status: String,
}

/// An OpenAPI 3.1 document.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Document {
    /// The version of OpenAPI.
    pub openapi: String,
    #[serde(flatten)]
    pub other: Object,
}
