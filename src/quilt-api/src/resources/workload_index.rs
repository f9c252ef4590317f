//! [`WorkloadIndex`]: finds the Kubernetes objects that make up a workload, by the workload's id or name. A request about
//! one workload then costs the same in a cluster of any size.
//!
//! The index only names keys, and a [`Projection`] of their objects gives the answer. So a needless key costs time and
//! never changes an answer.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use quilt_kube_api::store::index::{Index, Indexes};
use quilt_kube_api::store::{Owner, PODS, WORKLOADS, corrupt};
use quilt_proto::{Key, KeyPrefix, Record};
use quilt_raft::{ReadError, View};
use serde::Deserialize;

use super::projection::{OWNERS, Projection, is_owner, names_kind};

/// Returns the projection of the workloads whose id or name is `word`.
pub(super) fn project_matching(
    index: &Indexes<WorkloadIndex>,
    view: &View,
    cluster: &str,
    word: &str,
) -> Result<Projection, ReadError> {
    let (view, keys) = index.read(view, cluster, |index| index.find(word))?;

    let mut projection = Projection::read_only(&view, cluster, &keys)?;
    projection.retain_matching(word);
    Ok(projection)
}

/// The hash of an id or a name. The index keeps no texts, because a tenant chooses their length.
type Word = u64;

#[derive(Debug, Default)]
pub(crate) struct WorkloadIndex {
    hasher: RandomState,
    entries: HashMap<Arc<Key>, Entry>,
    by_word: HashMap<Word, BTreeSet<Arc<Key>>>,
}

#[derive(Debug)]
struct Entry {
    /// The ids and names by which the object is found.
    words: Vec<Word>,
    /// The id by which further objects of the same workload are found, such as the Pods of a `ReplicaSet`.
    next: Option<Word>,
}

impl WorkloadIndex {
    /// Returns the keys of all objects of the workloads whose id or name is `word`.
    pub(super) fn find(&self, word: &str) -> BTreeSet<Key> {
        let mut open = vec![self.hasher.hash_one(word)];
        let mut seen = HashSet::new();

        let mut keys = BTreeSet::new();
        while let Some(word) = open.pop() {
            // References to owners can form a cycle.
            if !seen.insert(word) {
                continue;
            }
            for key in self.by_word.get(&word).into_iter().flatten() {
                keys.insert(Key::clone(key));
                open.extend(self.entries.get(key).and_then(|entry| entry.next));
            }
        }
        keys
    }

    fn read_entry(&self, key: &Key, record: &Record) -> Result<Entry, ReadError> {
        let Object { metadata, spec } = serde_json::from_slice(&record.value).map_err(|error| corrupt(key, &error))?;
        let uid = metadata.uid.as_str();
        let parts = key.parts();
        let is_pod = parts.resource == PODS.resource;

        let (words, next) = match metadata.controller() {
            _ if parts.resource == WORKLOADS.resource => {
                (vec![uid, spec.as_ref().and_then(|spec| spec.name.as_deref()).unwrap_or_default()], Some(uid))
            }
            Some(owner) if is_pod && (is_owner(&owner) || names_kind(&owner, WORKLOADS)) => (vec![owner.uid], None),
            // An owner of any other kind is known only from its Pods.
            Some(owner) if is_pod => (vec![owner.uid, owner.name], Some(owner.uid)),
            Some(owner) if is_owner(&owner) => (vec![uid, owner.uid], Some(uid)),
            _ => (vec![uid, parts.name], Some(uid)),
        };

        let hash = |word: &str| self.hasher.hash_one(word);
        Ok(Entry { words: words.into_iter().map(hash).collect(), next: next.map(hash) })
    }

    fn remove(&mut self, key: &Key) {
        let Some(entry) = self.entries.remove(key) else { return };

        for word in entry.words {
            let Some(keys) = self.by_word.get_mut(&word) else { continue };
            keys.remove(key);
            if keys.is_empty() {
                self.by_word.remove(&word);
            }
        }
    }
}

impl Index for WorkloadIndex {
    fn prefixes(cluster: &str) -> impl IntoIterator<Item = KeyPrefix> {
        OWNERS.into_iter().chain([PODS, WORKLOADS]).filter_map(move |kind| kind.prefix(cluster))
    }

    fn put(&mut self, key: Key, record: Option<&Record>) -> Result<(), ReadError> {
        let entry = record.map(|record| self.read_entry(&key, record)).transpose()?;
        self.remove(&key);
        let Some(entry) = entry else { return Ok(()) };

        let key = Arc::new(key);
        for word in &entry.words {
            self.by_word.entry(*word).or_default().insert(Arc::clone(&key));
        }
        self.entries.insert(key, entry);
        Ok(())
    }
}

/// The fields of an object that the index needs.
#[derive(Deserialize)]
struct Object {
    metadata: Metadata,
    spec: Option<Spec>,
}

#[derive(Deserialize)]
struct Spec {
    name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    uid: String,
    owner_references: Option<Vec<Reference>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Reference {
    api_version: String,
    kind: String,
    name: String,
    uid: String,
    controller: Option<bool>,
}

impl Metadata {
    fn controller(&self) -> Option<Owner<'_>> {
        let Reference { api_version, kind, name, uid, .. } =
            self.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))?;
        Some(Owner { api_version, kind, name, uid })
    }
}
