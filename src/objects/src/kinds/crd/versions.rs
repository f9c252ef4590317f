//! The versions of a CustomResourceDefinition, and the interface for converting objects between them.

use std::fmt;
use std::sync::Arc;

use serde_json::Value;

use super::structural::Structural;
use crate::kinds::schema::{Node, Schema, TypeId};

/// The schema of one version of a definition, whether that version is served or not.
#[derive(Debug)]
pub struct VersionSchema {
    /// Such as `example.com/v1`.
    pub api_version: String,
    pub structural: Arc<Structural>,
    pub types: Arc<Schema>,
    /// The type of the objects in `types`.
    pub id: TypeId,
}

impl VersionSchema {
    pub(crate) fn node(&self) -> Node<'_> {
        self.types.node(self.id)
    }
}

/// All versions of a custom kind's definition, including the kind's own. Built-in kinds have none.
#[derive(Clone, Debug, Default)]
pub struct Versions {
    pub(crate) all: Arc<[VersionSchema]>,
    converter: Option<Arc<dyn Converter>>,
}

impl Versions {
    pub(crate) fn new(all: Vec<VersionSchema>) -> Self {
        Self { all: all.into(), converter: None }
    }

    /// The version with this `apiVersion`.
    #[must_use]
    pub fn get(&self, api_version: &str) -> Option<&VersionSchema> {
        self.all.iter().find(|version| version.api_version == api_version)
    }

    /// Returns a copy that uses `converter` to call the definition's conversion webhook.
    #[must_use]
    pub fn converted_by(&self, converter: Arc<dyn Converter>) -> Self {
        Self { converter: Some(converter), ..self.clone() }
    }

    pub(crate) fn convert(&self, object: &Value, to: &str, purpose: Purpose) -> Option<Value> {
        self.converter.as_ref()?.convert(object, to, purpose)
    }
}

/// Why an object has to be in another version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The object was read in its storage version and is wanted in another.
    Read,
    /// The object is about to be stored.
    Store,
    /// A change is compared with the fields that a field manager owns in that version.
    Compare,
}

/// Converts objects by the webhook of their definition.
pub trait Converter: fmt::Debug + Send + Sync {
    /// Returns `object` in the version `to`, such as `example.com/v1`.
    ///
    /// Returns `None` if the webhook has not been asked yet, or if it cannot convert the object. In the first case the
    /// converter notes the missing conversion, and the operation is started again once the webhook has answered.
    fn convert(&self, object: &Value, to: &str, purpose: Purpose) -> Option<Value>;
}
