//! [`Pause`]: a back-off in which an *owner*, such as a ReplicaSet, may create nothing, because it keeps repeating its
//! work without converging. `plan/runaway.rs` begins such pauses.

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
    /// The version of the owner's spec that the pause applies to. The pause ends when the spec changes.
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
