//! [`Pause`]: a time in which an owner that does not converge may create nothing. `plan/runaway.rs` begins such pauses.

use quilt_proto::Key;

use crate::typed;
use crate::view::{LoadError, View};

/// The uid and the generation of an owner.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SpecVersion(pub(crate) String, i64);

#[derive(Clone, Debug)]
pub struct Pause {
    pub(crate) message: String,
    pub(crate) until_ms: u64,
    /// The pause ends when the owner has another spec.
    pub(crate) spec: SpecVersion,
}

impl SpecVersion {
    pub(crate) fn load(view: &View<'_>, key: &Key) -> Result<Self, LoadError> {
        Ok(view.load(key)?.map(|owner| Self::read(&owner.value)).unwrap_or_default())
    }

    pub(crate) fn read(owner: &serde_json::Value) -> Self {
        let metadata = typed::Metadata(owner);
        Self(metadata.uid().to_owned(), metadata.generation().unwrap_or_default())
    }
}
