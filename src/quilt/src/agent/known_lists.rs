//! [`KnownLists`]: recognises polls for placements that the agent has already, so that they cost no look into any object.
//!
//! A list depends on the Pods of its node and on the records that they refer to. While all of these are at the same
//! revisions, the list is the same. The owner of many Pods changes its status with each of them, on whichever node, so a
//! changed owner is read and compared before the list is built again.

use std::sync::Arc;

use bytes::Bytes;
use quilt_api::http::problem::Problem;
use quilt_api::store::StoredObject;
use quilt_api::store::cache::Cache;
use quilt_api::store::index::Indexes;
use quilt_api::store::pods_by_node::PodsByNode;
use quilt_proto::{Key, Revision};
use quilt_raft::{ReadError, View};

use super::assignments::{Assignments, read_fingerprint};
use crate::call::Call;
use crate::reply::{Tag, is_known};
use crate::view::node::is_pod_agent;

const NODES_MAX: usize = 50_000;

/// The last list of each node, by the key of its Node.
pub(crate) struct KnownLists(Cache<Key, Arc<Known>>);

impl Default for KnownLists {
    fn default() -> Self {
        Self(Cache::of_entries(NODES_MAX))
    }
}

#[derive(Clone)]
struct Known {
    tag: String,
    dependencies: Arc<[Key]>,
    /// The revisions of the first of `dependencies`, which are owners, and what they contribute to the tag.
    owners: Vec<(Revision, u64)>,
    /// See [`basis`].
    basis: String,
}

/// A digest of the revisions of everything that a list is made of, except for owners.
fn basis(view: &View, node: &StoredObject, pods: &[Key], others: &[Key]) -> Result<String, ReadError> {
    let mut digest = Tag::default();
    digest.add(node.uid().as_bytes());
    digest.add(&[u8::from(is_pod_agent(node))]);
    for key in pods.iter().chain(others) {
        digest.add(key.bytes());
        digest.add(&view.revision_of(key)?.unwrap_or_default().get().to_be_bytes());
    }
    Ok(digest.finish())
}

impl Known {
    /// Whether the list is still the same in `view`. If so, `known` has the owners' revisions of that view.
    fn refresh(known: &mut Arc<Self>, view: &View, node: &StoredObject, pods: &[Key]) -> Result<bool, ReadError> {
        let dependencies = Arc::clone(&known.dependencies);
        let (owners, others) = dependencies.split_at(known.owners.len());
        if known.basis != basis(view, node, pods, others)? {
            return Ok(false);
        }
        for (index, key) in owners.iter().enumerate() {
            let (revision, fingerprint) = known.owners[index];
            let now = view.revision_of(key)?.unwrap_or_default();
            if now != revision {
                if read_fingerprint(view, key)? != Some(fingerprint) {
                    return Ok(false);
                }
                Arc::make_mut(known).owners[index].0 = now;
            }
        }
        Ok(true)
    }
}

impl KnownLists {
    /// The list of `node` for `view`, or for a newer view. If the client has it, it may be without its document.
    pub(super) fn list(
        &self,
        call: &Call<'_>,
        bound: &Indexes<PodsByNode>,
        view: &View,
        cluster: &str,
        node: &StoredObject,
    ) -> Result<Assignments, Problem> {
        let (view, pods) = bound.read(view, cluster, |pods| pods.on(node.name()))?;
        let keys: Vec<Key> = pods.iter().map(|(key, _)| key.clone()).collect();
        if let Some(mut known) = self.0.get(&node.key).filter(|known| is_known(call.headers, &known.tag))
            && Known::refresh(&mut known, &view, node, &keys)?
        {
            self.0.insert(node.key.clone(), Arc::clone(&known));
            return Ok(Assignments {
                node: node.key.clone(),
                node_id: node.uid().to_owned(),
                revision: view.revision(),
                document: Bytes::new(),
                tag: known.tag.clone(),
                dependencies: Arc::clone(&known.dependencies),
                owners: known.owners.iter().map(|(_, fingerprint)| *fingerprint).collect(),
                ended: Vec::new(),
            });
        }
        let list = Assignments::of(&view, cluster, &call.api.options.root_key, node, pods)?;
        // Deleted Pods have to be found again until they are removed.
        if list.ended.is_empty() {
            let (owners, others) = list.dependencies.split_at(list.owners.len());
            let owners = owners.iter().zip(&list.owners);
            let owners =
                owners.map(|(key, fingerprint)| Ok((view.revision_of(key)?.unwrap_or_default(), *fingerprint)));
            let known = Known {
                tag: list.tag.clone(),
                dependencies: Arc::clone(&list.dependencies),
                owners: owners.collect::<Result<_, ReadError>>()?,
                basis: basis(&view, node, &keys, others)?,
            };
            self.0.insert(node.key.clone(), Arc::new(known));
        }
        Ok(list)
    }
}
