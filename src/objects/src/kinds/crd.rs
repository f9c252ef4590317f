//! The parts of a kind that only kinds from a CustomResourceDefinition (CRD, or "definition") have: schema, printer
//! columns, scale and conversion.

pub mod columns;
mod scale;
pub mod structural;
mod versions;

use std::any::Any;
use std::sync::{Arc, OnceLock};

use serde_json::Value;

use crate::kinds::crd::columns::Column;
use crate::kinds::crd::structural::Structural;

pub use crate::kinds::crd::scale::Scale;
pub(crate) use crate::kinds::crd::scale::WrittenPart;
pub use crate::kinds::crd::versions::{Converter, Purpose, VersionSchema, Versions};

/// One version of a definition: the part of a custom kind that built-in kinds do not have.
#[derive(Debug)]
pub struct Version {
    pub schema: Arc<Structural>,
    /// The name of the definition.
    pub definition: String,
    /// The printer columns that follow the column with the object's name.
    pub columns: Vec<Column>,
    pub scale: Option<Scale>,
    /// The warning of a deprecated version.
    pub deprecation: Option<String>,
    pub conversion: Conversion,
    /// The version's CEL rules, compiled when the first object is checked. They are `Any` because their type is in the
    /// module `rules`, which this module must not import.
    pub(crate) rules: OnceLock<Box<dyn Any + Send + Sync>>,
    /// The definition is being deleted, so no new objects may be created.
    pub is_terminating: bool,
}

/// How objects are converted between the versions of their definition.
#[derive(Clone, Debug, PartialEq)]
pub enum Conversion {
    /// Only `apiVersion` changes.
    None,
    Webhook {
        /// `clientConfig`: where the webhook is.
        client_config: Value,
        /// `conversionReviewVersions`, in the order of preference.
        review_versions: Vec<String>,
    },
}
