//! [`Listing`]: the revisions of the Pods of a node, and of the objects that they refer to. It has no contents, and only
//! what has changed since the last one is parsed for it.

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
use super::materials::key_of;
use super::node_cache::NodeCache;
use crate::request::call::Call;
use crate::response::reply::Tag;

/// `RESOURCE/NAMESPACE/NAME`.
pub(super) fn id_of(key: &Key) -> String {
    let parts = key.parts();
    format!("{}/{}/{}", parts.resource, parts.namespace, parts.name)
}

/// What a listing needs of a Pod or a claim.
struct Parsed {
    revision: Revision,
    references: Vec<Key>,
    uid: String,
    created_at: u64,
    is_terminating: bool,
    workload: Option<(Key, String)>,
}

impl Parsed {
    fn of(object: &StoredObject) -> Self {
        let named = if object.key.parts().resource == Referred::Claim.resource() {
            // A claim can name any volume.
            let is_bound = object.text(&["status", "phase"]) == "Bound";
            BTreeSet::from_iter(is_bound.then(|| (Referred::Volume, object.text(&["spec", "volumeName"]).to_owned())))
        } else {
            references(&object.value)
        };
        let key = |(kind, name): &(Referred, String)| key_of(object.key.cluster(), *kind, object.namespace(), name);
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
    /// The same on all replicas.
    pub(super) tag: String,
    pub(super) objects: BTreeMap<Key, ObjectRevision>,
    /// What it depends on besides the Pods of the node, also objects that do not exist.
    pub(super) dependencies: Vec<Key>,
    token_key: String,
    revision: Revision,
    pods: PodsVersion,
    parsed: BTreeMap<Key, Arc<Parsed>>,
}

impl Listing {
    fn build(view: &View, cluster: &str, (pods, version): (OnNode, PodsVersion), last: &Self) -> Result<Self, Problem> {
        let mut listing = Self { revision: view.revision(), pods: version, ..Self::default() };
        let mut owners = BTreeMap::new();
        let mut by_placement = BTreeMap::<String, (u64, Key, Arc<Parsed>, bool)>::new();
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

    fn parse(&mut self, view: &View, key: &Key, last: &Self) -> Result<Option<Arc<Parsed>>, ReadError> {
        let parsed = match last.parsed.get(key) {
            Some(known) if view.revision_of(key)? == Some(known.revision) => Arc::clone(known),
            _ => match view.get(key)? {
                Some(record) => Arc::new(Parsed::of(&store::parse(key, &record)?)),
                None => return Ok(None),
            },
        };
        self.parsed.insert(key.clone(), Arc::clone(&parsed));
        Ok(Some(parsed))
    }

    /// The revision of a Pod stands for its uid and its placement too.
    fn compute_tag(&self) -> String {
        let mut tag = Tag::default();
        tag.add(self.token_key.as_bytes());
        for (key, ObjectRevision { revision, pod }) in &self.objects {
            let terminating = [u8::from(pod.as_ref().is_some_and(|pod| pod.terminating))];
            tag.add_joined(&[&key.bytes()[..], &revision.to_be_bytes(), &terminating]);
        }
        tag.finish()
    }

    /// The changes since `known`, or else everything.
    pub(super) fn document(&self, known: Option<&Self>) -> ObjectRevisions {
        let changed = self.objects.iter().filter(|(key, now)| known.is_none_or(|it| it.objects.get(*key) != Some(now)));
        let removed =
            known.iter().flat_map(|known| known.objects.keys()).filter(|key| !self.objects.contains_key(*key));
        ObjectRevisions {
            is_delta: known.is_some(),
            objects: changed.map(|(key, listed)| (id_of(key), listed.clone())).collect(),
            removed: removed.map(id_of).collect(),
            token_key: self.token_key.clone(),
        }
    }
}

/// Listings by the key of their Node.
#[derive(Default)]
pub(crate) struct Listings {
    built: NodeCache<Key, Arc<Listing>>,
    /// What each agent has got last from this replica, and so what the next delta builds on.
    pub(super) sent: NodeCache<Key, Arc<Listing>>,
}

impl Listings {
    /// The listing of `node` for `view` or a newer view, and that view. It is built on other threads, so that heartbeats
    /// do not wait behind the nodes of a lost replica.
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
            let (view, pods) = bound.read(&view, cluster, |pods| (pods.on(name), pods.version_on(name)))?;
            Listing::build(&view, cluster, pods, &last.unwrap_or_default()).map(|listing| (view, Arc::new(listing)))
        };
        let built = call.api.store.parsers.place(Some(node.cluster()), usize::MAX).run(build).await;
        let (view, listing) = built.unwrap_or_else(|| Err(Problem::unavailable("this replica is stopping")))?;
        self.built.insert(node.clone(), Arc::clone(&listing));
        Ok((view, listing))
    }
}
