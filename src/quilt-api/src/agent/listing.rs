//! [`Listing`]: the revisions of the Pods of a node, and of the objects that they refer to. It does not contain the
//! objects: the agent fetches those whose revision has changed. To build a listing, only objects that have changed
//! since the node's previous listing are parsed.
//!
//! Agents refer to a Pod by its *placement id*, which is the Pod's uid or, for a Pod of a Quilt Workload, the value of
//! an annotation. A Pod that replaces another one keeps that value, so several Pods can have the same placement id.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quilt_api_types::agents::{ObjectRevision, ObjectRevisions, PlacedPod};
use quilt_kube_api::access::authn::issuer::Issuer;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::index::Indexes;
use quilt_kube_api::store::pods_by_node::{OnNode, PodsByNode, PodsVersion};
use quilt_kube_api::store::{self, StoredObject};
use quilt_proto::{Key, KeyPrefix, Revision};
use quilt_raft::{ReadError, View};
use quilt_values::references::{Referred, references};

use super::assignments::{is_orphan, rank, sole_workload};
use super::materials::referred_key;
use super::node_cache::NodeCache;
use crate::request::call::Call;
use crate::response::reply::EntityTag;

/// Returns the id of an object in a listing, `RESOURCE/NAMESPACE/NAME`.
pub(super) fn listing_id(key: &Key) -> String {
    let parts = key.parts();
    format!("{}/{}/{}", parts.resource, parts.namespace, parts.name)
}

/// The fields of a Pod or a PersistentVolumeClaim that a listing needs.
struct ParsedObject {
    revision: Revision,
    references: Vec<Key>,
    uid: String,
    created_at: u64,
    is_terminating: bool,
    workload: Option<(Key, String)>,
}

impl ParsedObject {
    fn new(object: &StoredObject) -> Self {
        let named = if object.key.parts().resource == Referred::Claim.resource() {
            // A user can write the name of any volume into a claim, and that must not let the node read the volume. So
            // the name counts only once the claim is bound.
            if object.text(&["status", "phase"]) == "Bound" {
                BTreeSet::from([(Referred::Volume, object.text(&["spec", "volumeName"]).to_owned())])
            } else {
                BTreeSet::new()
            }
        } else {
            references(&object.value)
        };

        let key =
            |(kind, name): &(Referred, String)| referred_key(object.key.cluster(), *kind, object.namespace(), name);
        Self {
            revision: object.revision,
            references: named.iter().filter(|(_, name)| !name.is_empty()).filter_map(key).collect(),
            uid: object.uid().to_owned(),
            created_at: object.created_at(),
            is_terminating: object.is_terminating(),
            workload: sole_workload(object),
        }
    }
}

#[derive(Default)]
pub(super) struct Listing {
    /// The entity tag, which is the same on all replicas.
    pub(super) tag: String,
    pub(super) objects: BTreeMap<Key, ObjectRevision>,
    /// The keys that the listing depends on besides the Pods of the node, including objects that do not exist.
    pub(super) dependencies: Vec<Key>,
    token_key: String,
    revision: Revision,
    pods: PodsVersion,
    parsed: BTreeMap<Key, Arc<ParsedObject>>,
}

impl Listing {
    /// Builds the listing of `pods`, and reuses what `last` has parsed.
    fn build(view: &View, cluster: &str, pods: OnNode, version: PodsVersion, last: &Self) -> Result<Self, Problem> {
        let mut listing = Self { revision: view.revision(), pods: version, ..Self::default() };

        // If several Pods have the same placement id, the node gets only one: a terminating Pod, or else the newest.
        let mut owners = BTreeMap::new();
        let mut by_placement = BTreeMap::<String, (u64, Key, Arc<ParsedObject>, bool)>::new();
        for (key, placement) in pods {
            let Some(parsed) = listing.parse(view, &key, last)? else { continue };
            let terminating = parsed.is_terminating || is_orphan(view, parsed.workload.as_ref(), &mut owners)?;
            let rank = rank(terminating, parsed.created_at);
            if by_placement.get(&placement).is_none_or(|(other, ..)| rank > *other) {
                by_placement.insert(placement, (rank, key, parsed, terminating));
            }
        }

        let mut referred = BTreeSet::new();
        for (placement, (_, key, parsed, terminating)) in by_placement {
            referred.extend(parsed.references.iter().cloned());
            let pod = Some(PlacedPod { uid: parsed.uid.clone(), placement, terminating });
            listing.objects.insert(key, ObjectRevision { revision: parsed.revision.get(), pod });
        }

        // Bound claims in turn refer to their PersistentVolumes.
        let is_claim = |key: &&Key| key.parts().resource == Referred::Claim.resource();
        for claim in referred.iter().filter(is_claim).cloned().collect::<Vec<_>>() {
            referred.extend(listing.parse(view, &claim, last)?.iter().flat_map(|claim| claim.references.clone()));
        }

        for key in &referred {
            if let Some(revision) = view.revision_of(key)? {
                listing.objects.insert(key.clone(), ObjectRevision { revision: revision.get(), pod: None });
            }
        }

        if let Some((key, id)) = Issuer::service_accounts(cluster).key_in_use(view)? {
            referred.insert(key);
            listing.token_key = id;
        }

        listing.dependencies = referred.into_iter().chain(owners.into_keys()).collect();
        listing.tag = listing.compute_tag();
        Ok(listing)
    }

    fn parse(&mut self, view: &View, key: &Key, last: &Self) -> Result<Option<Arc<ParsedObject>>, ReadError> {
        let parsed = match last.parsed.get(key) {
            Some(known) if view.revision_of(key)? == Some(known.revision) => Arc::clone(known),
            _ => match view.get(key)? {
                Some(record) => Arc::new(ParsedObject::new(&store::parse(key, &record)?)),
                None => return Ok(None),
            },
        };

        self.parsed.insert(key.clone(), Arc::clone(&parsed));
        Ok(Some(parsed))
    }

    /// Computes the entity tag. A Pod's uid and placement id are left out, since they cannot change without its
    /// revision.
    fn compute_tag(&self) -> String {
        let mut tag = EntityTag::default();
        tag.add(self.token_key.as_bytes());
        for (key, ObjectRevision { revision, pod }) in &self.objects {
            let terminating = [u8::from(pod.as_ref().is_some_and(|pod| pod.terminating))];
            tag.add_joined(&[&key.bytes()[..], &revision.to_be_bytes(), &terminating]);
        }
        tag.finish()
    }

    /// Renders the changes since the listing `known`, which the agent has. Without `known`, renders the whole listing.
    pub(super) fn document(&self, known: Option<&Self>) -> ObjectRevisions {
        let changed = self.objects.iter().filter(|(key, now)| known.is_none_or(|it| it.objects.get(*key) != Some(now)));
        let removed =
            known.iter().flat_map(|known| known.objects.keys()).filter(|key| !self.objects.contains_key(*key));

        ObjectRevisions {
            is_delta: known.is_some(),
            objects: changed.map(|(key, listed)| (listing_id(key), listed.clone())).collect(),
            removed: removed.map(listing_id).collect(),
            token_key: self.token_key.clone(),
        }
    }
}

/// The latest listings, by the key of their Node.
#[derive(Default)]
pub(crate) struct Listings {
    built: NodeCache<Key, Arc<Listing>>,
    /// The listing that each agent has got last from this replica. The next delta builds on it.
    pub(super) sent: NodeCache<Key, Arc<Listing>>,
}

impl Listings {
    /// Returns the listing of `node` for `view` or a newer view, and that view. When a replica fails, all its nodes may
    /// switch to this one and ask for their listings at once. So listings are built on worker threads, where they do
    /// not delay heartbeats.
    pub(super) async fn read(
        &self,
        call: &Call<'_>,
        bound: &Arc<Indexes<PodsByNode>>,
        view: &View,
        node: &Key,
    ) -> Result<(View, Arc<Listing>), Problem> {
        let (view, version) = bound.read(view, node.cluster(), |pods| pods.version_on(node.parts().name))?;
        let last = self.built.get(node);
        if let Some(last) = last.as_ref().filter(|last| last.pods == version && last.revision <= view.revision())
            && last.dependencies.iter().all(|key| view.is_unchanged(&KeyPrefix::exact(key), last.revision))
        {
            return Ok((view, Arc::clone(last)));
        }

        let bound = Arc::clone(bound);
        let key = node.clone();
        let build = async move {
            let cluster = key.cluster();
            let name = key.parts().name;
            let (view, (pods, version)) = bound.read(&view, cluster, |pods| (pods.on(name), pods.version_on(name)))?;
            Listing::build(&view, cluster, pods, version, &last.unwrap_or_default())
                .map(|listing| (view, Arc::new(listing)))
        };

        let built = call.api.store.parsers.place(Some(node.cluster()), usize::MAX).run(build).await;
        let (view, listing) = built.unwrap_or_else(|| Err(Problem::unavailable("this replica is stopping")))?;
        self.built.insert(node.clone(), Arc::clone(&listing));
        Ok((view, listing))
    }
}
