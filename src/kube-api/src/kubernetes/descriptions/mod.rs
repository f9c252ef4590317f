//! Descriptions of Kubernetes' types, for OpenAPI and `kubectl explain`.
//!
//! The texts are by the Kubernetes Authors, under Apache-2.0. A test writes them into `texts.json` from the schemas of
//! the crate `k8s-openapi`. Only the test depends on that crate, because it takes too long to compile. The types have
//! the same names as in the table of built-in kinds in `quilt_objects`, which holds their structure. Nothing is loaded
//! until a client asks for OpenAPI.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The descriptions, keyed by the name of the type and of the field. A type's own description has the empty field name.
type Texts = BTreeMap<String, BTreeMap<String, String>>;

static TEXTS: LazyLock<Texts> =
    LazyLock::new(|| serde_json::from_str(include_str!("texts.json")).expect("a test has written the file"));

/// Returns the description of a type, or of one of its fields, if it has one.
pub(crate) fn describe(definition: &str, field: Option<&str>) -> Option<String> {
    TEXTS.get(definition)?.get(field.unwrap_or_default()).cloned()
}
