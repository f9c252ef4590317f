//! [`Summary`]: the few fields of a stored object that controllers, scheduler and indexes keep in memory, read without
//! building a document. All readers of the same version of a Pod or a Node share one summary, which they find in a
//! process-wide table. See `docs/decisions/0050-one-summary.md`.

mod node;
mod pod;
mod table;
mod text;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use quilt_proto::{Key, Revision};
use serde::Deserialize;

use crate::timestamp::Timestamp;
use crate::well_known::{
    API_APPROVAL, GPU_IDS, GPU_INVENTORY, PLACEMENT_ID, POD_AGENT, POD_DELETION_COST, POD_NETWORK, REPLACES, SPEC_HASH,
    SPREAD,
};

pub use crate::labels::Labels;
pub use node::{NodeFacts, NodeNetwork, Ready, Taint};
pub use pod::{Phase, PodFacts, PodSpec, Port};
pub use text::Text;

/// The annotation of a Node that lets the attach controller manage the Node's volumes.
pub const ATTACH_MANAGED: &str = "volumes.kubernetes.io/controller-managed-attach-detach";
/// The prefix of the annotations that count the failures of a Job's index.
const JOB_INDEX_ANNOTATIONS: &str = "batch.kubernetes.io/job-index-";

/// The summary of one version of an object. `F` holds the fields that are specific to its kind.
#[derive(Debug)]
pub struct Summary<F: ?Sized> {
    pub meta: Meta,
    /// The hash of the stored bytes, or `UNLISTED` if the summary is not in the shared table.
    digest: u64,
    facts: F,
}

impl Summary<()> {
    /// Builds a summary outside the shared table, for an object that has only one reader.
    #[must_use]
    pub const fn unshared(meta: Meta) -> Self {
        Self { meta, digest: table::UNLISTED, facts: () }
    }
}

impl<F: ?Sized> Deref for Summary<F> {
    type Target = F;

    fn deref(&self) -> &F {
        &self.facts
    }
}

/// The metadata that the summaries of all kinds have.
#[derive(Debug)]
pub struct Meta {
    /// The key under which the object is stored.
    pub key: Key,
    /// The same key behind a pointer. Indexes store this pointer, which takes a quarter of the space of a `Key`.
    pub handle: Arc<Key>,
    pub revision: Revision,
    /// `metadata.uid`.
    pub uid: Text,
    /// `metadata.labels`.
    pub labels: Arc<Labels>,
    /// The annotations that [`is_kept`] accepts. A map would need several times the memory.
    annotations: Box<[(Text, Text)]>,
    /// `metadata.ownerReferences`.
    pub owners: Arc<[Owner]>,
    /// `metadata.finalizers`.
    pub finalizers: Box<[String]>,
    /// `metadata.deletionTimestamp`: when the object's grace period ends.
    pub deletion: Option<Timestamp>,
    /// `metadata.creationTimestamp`.
    pub created: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    pub api_version: String,
    pub kind: String,
    pub name: String,
    pub uid: String,
    /// Whether the owner is the managing controller.
    pub controller: bool,
    /// Whether foreground deletion of the owner waits for this object.
    pub blocks: bool,
}

impl Meta {
    #[must_use]
    pub fn new(key: &Key, revision: Revision, raw: RawMeta) -> Self {
        // The key is copied: in a watch event it may be a slice of a large buffer, which it would keep alive.
        let key = Key::from_bytes(Bytes::copy_from_slice(key.bytes())).unwrap_or_else(|_| key.clone());
        let annotations = raw.annotations.unwrap_or_default().into_iter().filter(|(name, _)| is_kept(name));

        Self {
            handle: Arc::new(key.clone()),
            key,
            revision,
            uid: raw.uid.unwrap_or_default().into(),
            labels: Arc::new(raw.labels.unwrap_or_default()),
            annotations: annotations.map(|(name, value)| (name.into(), value.into())).collect(),
            owners: raw.owner_references.unwrap_or_default().into_iter().map(Owner::from).collect(),
            finalizers: raw.finalizers.unwrap_or_default().into(),
            deletion: time(raw.deletion_timestamp.as_deref()),
            created: time(raw.creation_timestamp.as_deref()).unwrap_or_default(),
        }
    }

    /// Returns the owner that is the object's managing controller.
    #[must_use]
    pub fn controller(&self) -> Option<&Owner> {
        self.owners.iter().find(|owner| owner.controller)
    }

    #[must_use]
    pub fn name(&self) -> &str {
        self.key.parts().name
    }

    /// The object's namespace; empty for cluster-scoped kinds.
    #[must_use]
    pub fn namespace(&self) -> &str {
        self.key.parts().namespace
    }

    #[must_use]
    pub fn annotation(&self, name: &str) -> Option<&str> {
        self.shared_annotation(name).map(Text::as_str)
    }

    /// Returns an annotation like [`Meta::annotation`], but as a [`Text`] that callers can keep without a copy.
    #[must_use]
    pub fn shared_annotation(&self, name: &str) -> Option<&Text> {
        debug_assert!(is_kept(name), "annotation {name} is not kept");
        self.annotations.iter().find(|(known, _)| known.as_str() == name).map(|(_, value)| value)
    }

    /// Shares memory with `other` for the fields that are equal, as they often are between versions of an object and
    /// between Pods of one owner.
    pub fn share(&mut self, other: &Self) {
        share(&mut self.key, &other.key);
        share(&mut self.handle, &other.handle);
        share(&mut self.uid, &other.uid);
        share(&mut self.labels, &other.labels);
        share(&mut self.owners, &other.owners);

        for ((name, value), (other_name, other_value)) in self.annotations.iter_mut().zip(&other.annotations) {
            share(name, other_name);
            share(value, other_value);
        }
    }
}

/// Replaces `own` by a clone of `other` if they are equal. This saves memory for reference-counted types.
pub fn share<T: PartialEq + Clone>(own: &mut T, other: &T) {
    if own == other {
        own.clone_from(other);
    }
}

/// Whether summaries keep this annotation, because some code reads it from them.
fn is_kept(name: &str) -> bool {
    [PLACEMENT_ID, SPEC_HASH, REPLACES, SPREAD, POD_DELETION_COST, GPU_IDS, API_APPROVAL].contains(&name)
        || [POD_AGENT, POD_NETWORK, GPU_INVENTORY, ATTACH_MANAGED].contains(&name)
        || name.starts_with(JOB_INDEX_ANNOTATIONS)
}

fn time(text: Option<&str>) -> Option<Timestamp> {
    text.and_then(Timestamp::parse)
}

#[derive(Deserialize)]
struct Raw<Spec, Status> {
    metadata: Option<RawMeta>,
    spec: Option<Spec>,
    status: Option<Status>,
}

/// An object's `metadata`, as it is deserialized.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RawMeta {
    uid: Option<String>,
    pub generation: Option<i64>,
    labels: Option<Labels>,
    annotations: Option<BTreeMap<String, String>>,
    owner_references: Option<Vec<RawOwner>>,
    finalizers: Option<Vec<String>>,
    deletion_timestamp: Option<String>,
    creation_timestamp: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawOwner {
    api_version: Option<String>,
    kind: Option<String>,
    name: Option<String>,
    uid: Option<String>,
    controller: Option<bool>,
    block_owner_deletion: Option<bool>,
}

impl From<RawOwner> for Owner {
    fn from(raw: RawOwner) -> Self {
        Self {
            api_version: raw.api_version.unwrap_or_default(),
            kind: raw.kind.unwrap_or_default(),
            name: raw.name.unwrap_or_default(),
            uid: raw.uid.unwrap_or_default(),
            controller: raw.controller.unwrap_or_default(),
            blocks: raw.block_owner_deletion.unwrap_or_default(),
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawCondition {
    r#type: Option<String>,
    status: Option<String>,
    reason: Option<String>,
    last_transition_time: Option<String>,
    last_heartbeat_time: Option<String>,
}
