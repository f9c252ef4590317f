//! [`Projection`]: the workloads and placements of a cluster at one revision, computed from its Kubernetes objects.
//!
//! A *workload* is a Quilt Workload object, or another owner of Pods such as a Deployment. A Workload object has one
//! *slot* in its status for each replica. A *placement* is such a slot with the Pod that fills it, or any other Pod.
//! Placements are not stored, but computed for each read. Pods are read one at a time, since all Pods of a large
//! cluster together need gigabytes as JSON values.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use quilt_api_types::Strings;
use quilt_api_types::workloads::{Placement, PlacementState, Workload};
use quilt_kube_api::store::{
    DAEMON_SETS, DEPLOYMENTS, JOBS, NODES, Owner, PODS, REPLICA_SETS, ResourceKind, STATEFUL_SETS, StoredObject,
    WORKLOADS, parse, visit,
};
use quilt_objects::kinds::Kind;
use quilt_proto::Key;
use quilt_raft::{ReadError, View};
use quilt_values::{field, well_known};
use serde_json::Value;

use super::view::node::exact_name;
use super::view::placement;
use super::view::workload::Source;

/// Kubernetes kinds that are shown as workloads; ReplicaSets only if no Deployment owns them.
pub(super) const OWNERS: [ResourceKind; 5] = [DEPLOYMENTS, STATEFUL_SETS, REPLICA_SETS, DAEMON_SETS, JOBS];

/// Whether objects of this kind are shown as workloads.
pub(crate) fn is_shown(kind: &Kind) -> bool {
    let shown = OWNERS.iter().chain([&PODS, &WORKLOADS]);
    shown.into_iter().any(|shown| shown.group == kind.group && shown.resource == kind.plural)
}

/// One slot in the status of a Workload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slot<'a> {
    pub(crate) index: u64,
    /// The id under which the Quilt API shows the slot as a placement.
    pub(crate) placement_id: &'a str,
    /// The Pod that fills the slot; empty if there is none.
    pub(crate) pod_name: &'a str,
    /// The whole entry in `status.slots`.
    facts: &'a Value,
}

/// Returns the slots of a Workload, without the slots above `spec.replicas`.
pub(crate) fn slots(workload: &StoredObject) -> impl Iterator<Item = Slot<'_>> {
    let wanted = field::get(&workload.value, &["spec", "replicas"]).and_then(Value::as_u64).unwrap_or(0);
    let slots = field::items(&workload.value, &["status", "slots"]).iter();
    slots
        .map(|slot| Slot {
            index: slot["index"].as_u64().unwrap_or(0),
            placement_id: field::text_or_empty(slot, &["placementId"]),
            pod_name: field::text_or_empty(slot, &["podName"]),
            facts: slot,
        })
        // Hide the surplus slots after a scale-down at once, although the controller removes them from the status only
        // later.
        .filter(move |slot| slot.index < wanted)
}

/// The objects from which a projection is computed.
#[derive(Clone, Copy)]
enum Objects<'a> {
    All,
    Only(&'a BTreeSet<Key>),
}

impl Objects<'_> {
    /// Calls `each` for these objects of one kind, one at a time and in the order of their keys.
    fn each(
        self,
        kind: ResourceKind,
        view: &View,
        cluster: &str,
        mut each: impl FnMut(StoredObject) -> Result<(), ReadError>,
    ) -> Result<(), ReadError> {
        let Some(prefix) = kind.prefix(cluster) else { return Ok(()) };
        let Self::Only(keys) = self else {
            return visit(view, &prefix, |key, record| each(parse(key, record)?).map(ControlFlow::Continue));
        };

        for key in keys.iter().filter(|key| prefix.contains(key)) {
            if let Some(record) = view.get(key)? {
                each(parse(key, &record)?)?;
            }
        }
        Ok(())
    }
}

/// A node, as placements show it.
#[derive(Debug)]
struct NodeFacts {
    id: String,
    name: String,
}

/// Workloads and placements of one cluster.
#[derive(Debug, Default)]
pub(crate) struct Projection {
    /// The objects that are shown as workloads.
    sources: Vec<Source>,
    /// The placements of each workload, by its uid.
    placements: BTreeMap<String, Vec<Placement>>,
    /// The nodes that Pods name, by the name of the Node object. `None` if the node was removed.
    nodes: BTreeMap<String, Option<NodeFacts>>,
}

impl Projection {
    pub(crate) fn read(view: &View, cluster: &str) -> Result<Self, ReadError> {
        Self::compute(view, cluster, Objects::All)
    }

    /// Computes the projection as if the cluster had only these Pods and owners of Pods.
    pub(super) fn read_only(view: &View, cluster: &str, keys: &BTreeSet<Key>) -> Result<Self, ReadError> {
        Self::compute(view, cluster, Objects::Only(keys))
    }

    fn compute(view: &View, cluster: &str, objects: Objects<'_>) -> Result<Self, ReadError> {
        let mut projection = Self::default();
        let owners = Owners::read(view, cluster, objects)?;

        // The Pods of Workload objects, by namespace and name.
        let mut in_slots: BTreeMap<(String, String), PodFacts> = BTreeMap::new();
        // All other Pods, by the uid of the object that is shown as their workload.
        let mut pods_by_owner: BTreeMap<String, Vec<PodFacts>> = BTreeMap::new();
        // The owners of kinds that are not in `OWNERS`, by uid.
        let mut foreign: BTreeMap<String, Source> = BTreeMap::new();
        objects.each(PODS, view, cluster, |pod| {
            if pod.is_terminating() {
                return Ok(());
            }

            let node = projection.find_node(view, cluster, pod.text(&["spec", "nodeName"]))?;
            let facts = PodFacts::new(&pod, node);
            match owners.find_owner(&pod) {
                PodOwner::Workload => {
                    in_slots.insert((pod.namespace().to_owned(), pod.name().to_owned()), facts);
                }
                PodOwner::Bare => {
                    pods_by_owner.entry(pod.uid().into()).or_default().push(facts);
                    let api_version = PODS.api_version.into();
                    let kind = PODS.kind.into();
                    projection.sources.push(Source::Projected { api_version, kind, object: pod });
                }
                PodOwner::Known(uid) => pods_by_owner.entry(uid).or_default().push(facts),
                PodOwner::Foreign(owner) => {
                    let uid = owner.uid.to_owned();
                    foreign.entry(uid.clone()).or_insert_with(|| Source::foreign(owner, pod.clone()));
                    pods_by_owner.entry(uid).or_default().push(facts);
                }
            }
            Ok(())
        })?;

        objects.each(WORKLOADS, view, cluster, |mut workload| {
            if workload.is_terminating() {
                return Ok(());
            }
            let placements = slots(&workload).map(|slot| {
                let pod = in_slots.remove(&(workload.namespace().to_owned(), slot.pod_name.to_owned()));
                place_slot(&workload, slot, pod)
            });
            projection.placements.insert(workload.uid().into(), placements.collect());

            field::remove(&mut workload.value, &["status", "slots"]);
            projection.sources.push(Source::Own(workload));
            Ok(())
        })?;

        projection.sources.extend(owners.into_sources());
        for mut source in foreign.into_values() {
            if let Source::Foreign { uid, pods, .. } = &mut source {
                *pods = pods_by_owner.get(uid).map_or(0, |pods| pods.len() as u64);
            }
            projection.sources.push(source);
        }

        for (owner, pods) in pods_by_owner {
            let placements = place_pods(cluster, &owner, pods);
            projection.placements.insert(owner, placements);
        }

        // Newest first; ties by id.
        projection
            .sources
            .sort_by(|one, two| two.created_at().cmp(&one.created_at()).then_with(|| one.id().cmp(two.id())));

        Ok(projection)
    }

    /// Returns the node whose Node object has this name. Each Node is read once.
    fn find_node(&mut self, view: &View, cluster: &str, name: &str) -> Result<Option<&NodeFacts>, ReadError> {
        if name.is_empty() {
            return Ok(None);
        }

        if !self.nodes.contains_key(name) {
            let node = NODES.get(view, cluster, "", name)?;
            let facts = node.map(|node| NodeFacts { id: node.uid().into(), name: exact_name(&node).into() });
            self.nodes.insert(name.to_owned(), facts);
        }
        Ok(self.nodes.get(name).and_then(Option::as_ref))
    }

    /// Removes the workloads that have neither the id nor the name `word`, and with them their placements.
    pub(super) fn retain_matching(&mut self, word: &str) {
        self.sources.retain(|source| source.id() == word || source.name() == word);
    }

    /// Returns the names of the workloads and of the nodes of their Pods, by id.
    pub(super) fn list_names(&self) -> Strings {
        let workloads = self.sources.iter().map(|source| (source.id().to_owned(), source.name().to_owned()));
        let nodes = self.nodes.values().flatten().map(|node| (node.id.clone(), node.name.clone()));
        workloads.chain(nodes).collect()
    }

    /// Renders every workload, newest first.
    pub(crate) fn workloads(&self, cluster: &str) -> Vec<Workload> {
        self.sources.iter().map(|source| self.render(source, cluster)).collect()
    }

    /// Returns every placement, ordered by the creation of its workload and then by index.
    pub(crate) fn into_placements(mut self) -> Vec<Placement> {
        self.sources.sort_by(|one, two| one.created_at().cmp(&two.created_at()).then_with(|| one.id().cmp(two.id())));
        self.sources.iter().filter_map(|source| self.placements.remove(source.id())).flatten().collect()
    }

    pub(crate) fn workload(&self, cluster: &str, id: &str) -> Option<Workload> {
        Some(self.render(self.source(id)?, cluster))
    }

    /// Returns the Kubernetes object behind the workload `id`.
    pub(crate) fn source(&self, id: &str) -> Option<&Source> {
        self.sources.iter().find(|source| source.id() == id)
    }

    fn render(&self, source: &Source, cluster: &str) -> Workload {
        let placements = self.placements.get(source.id()).map_or(&[][..], Vec::as_slice);
        let states: Vec<PlacementState> = placements.iter().map(|placement| placement.state).collect();
        source.render(cluster, &states)
    }
}

/// Renders a Workload object. Reads only its own Pods.
pub(crate) fn own_workload(view: &View, cluster: &str, workload: StoredObject) -> Result<Workload, ReadError> {
    let mut states = Vec::new();
    for slot in slots(&workload) {
        let pod = PODS.get(view, cluster, workload.namespace(), slot.pod_name)?;

        states.push(match pod.filter(|pod| !pod.is_terminating()) {
            Some(pod) if has_node(view, cluster, &pod)? => placement::derive_state(&pod.value),
            _ => PlacementState::Pending,
        });
    }

    Ok(Source::Own(workload).render(cluster, &states))
}

/// Whether a Pod is bound to a node that exists. The node may be gone, because the Pods of a removed node are deleted
/// only a little later.
fn has_node(view: &View, cluster: &str, pod: &StoredObject) -> Result<bool, ReadError> {
    let node = NODES.key(cluster, "", pod.text(&["spec", "nodeName"]));
    Ok(node.map(|node| view.revision_of(&node)).transpose()?.flatten().is_some())
}

/// The fields of a Pod that its placement shows.
struct PodFacts {
    uid: String,
    name: String,
    created_at: u64,
    updated_at: u64,
    /// Its index among the Pods of its owner, if it has one.
    index: Option<u64>,
    /// The id of the Pod's node, and the state of its placement. `None` while it has no node, or if the node was
    /// removed.
    place: Option<(String, PlacementState)>,
    container_id: Option<String>,
    pod_ip: Option<String>,
    gpu_ids: Vec<String>,
    message: Option<String>,
}

impl PodFacts {
    fn new(pod: &StoredObject, node: Option<&NodeFacts>) -> Self {
        let place = node.map(|node| (node.id.clone(), placement::derive_state(&pod.value)));
        let removed = !pod.text(&["spec", "nodeName"]).is_empty() && place.is_none();

        Self {
            uid: pod.uid().to_owned(),
            name: pod.name().to_owned(),
            created_at: pod.created_at(),
            updated_at: placement::updated_at(pod),
            index: read_replica_index(pod),
            container_id: if place.is_some() { placement::container_id(&pod.value).map(str::to_owned) } else { None },
            pod_ip: Some(pod.text(&["status", "podIP"]))
                .filter(|ip| place.is_some() && !ip.is_empty())
                .map(str::to_owned),
            gpu_ids: if place.is_some() { placement::gpu_ids(&pod.value) } else { Vec::new() },
            message: if removed { Some("the node was removed".into()) } else { placement::message(&pod.value) },
            place,
        }
    }

    fn fill(self, placement: &mut Placement) {
        placement.updated_at = self.updated_at.max(placement.created_at);
        placement.message = self.message.or_else(|| placement.message.take());
        placement.container_id = self.container_id;
        placement.pod_ip = self.pod_ip;
        placement.gpu_ids = self.gpu_ids;

        if let Some((node, state)) = self.place {
            placement.node_id = Some(node);
            placement.state = state;
        }
    }
}

/// Returns the index of a Pod among the Pods of its owner, if it has one.
pub(super) fn read_replica_index(pod: &StoredObject) -> Option<u64> {
    if let Some(index) = pod.annotation(well_known::REPLICA_INDEX).and_then(|text| text.parse().ok()) {
        return Some(index);
    }
    if pod.controller()?.kind != "StatefulSet" {
        return None;
    }
    pod.name().rsplit('-').next()?.parse().ok()
}

/// Builds the placement of a Workload's slot, with the Pod that fills it.
fn place_slot(workload: &StoredObject, slot: Slot<'_>, pod: Option<PodFacts>) -> Placement {
    let made_at = slot.facts["createdAt"].as_u64();
    let mut placement = Placement {
        id: slot.placement_id.into(),
        workload_id: workload.uid().into(),
        cluster_id: workload.key.cluster().into(),
        replica_index: slot.index,
        message: slot.facts["message"].as_str().map(str::to_owned),
        created_at: made_at.unwrap_or_else(|| workload.created_at()),
        updated_at: made_at.unwrap_or_else(|| workload.created_at()),
        ..Placement::default()
    };

    if let Some(pod) = pod {
        let pod_created_at = pod.created_at;
        pod.fill(&mut placement);
        if made_at.is_none() {
            placement.created_at = pod_created_at.min(placement.updated_at);
        }
    }

    placement
}

/// Builds the placements of the Pods of the Kubernetes object with the uid `owner`.
fn place_pods(cluster: &str, owner: &str, mut pods: Vec<PodFacts>) -> Vec<Placement> {
    pods.sort_by(|one, two| (one.created_at, &one.name).cmp(&(two.created_at, &two.name)));
    let mut taken: BTreeSet<u64> = pods.iter().filter_map(|pod| pod.index).collect();

    let mut placements = Vec::with_capacity(pods.len());
    for pod in pods {
        // Pods that the controllers have not numbered yet get the free indexes, oldest first.
        let replica_index = if let Some(index) = pod.index {
            index
        } else {
            let free = (0..).find(|index| !taken.contains(index)).unwrap_or(0);
            taken.insert(free);
            free
        };

        let mut placement = Placement {
            id: pod.uid.clone(),
            workload_id: owner.into(),
            cluster_id: cluster.into(),
            replica_index,
            created_at: pod.created_at,
            updated_at: pod.created_at,
            ..Placement::default()
        };
        pod.fill(&mut placement);
        placements.push(placement);
    }

    placements.sort_by(|one, two| (one.replica_index, &one.id).cmp(&(two.replica_index, &two.id)));
    placements
}

/// The workload that a Pod belongs to.
#[derive(Debug)]
pub(crate) enum PodOwner<'a> {
    /// A Quilt Workload, whose Pods are shown as its slots.
    Workload,
    /// The Pod has no owner.
    Bare,
    /// The Kubernetes object with this uid.
    Known(String),
    /// An object of a kind that is not in [`OWNERS`].
    Foreign(Owner<'a>),
}

/// The owners of Pods in a cluster.
#[derive(Debug, Default)]
pub(crate) struct Owners {
    /// Each object with its kind, by uid.
    objects: BTreeMap<String, (ResourceKind, StoredObject)>,
}

impl Owners {
    fn read(view: &View, cluster: &str, wanted: Objects<'_>) -> Result<Self, ReadError> {
        let mut objects = BTreeMap::new();
        for resource in OWNERS {
            // Unlike `each`, a list refuses objects that would take too much memory together.
            let found = match wanted {
                Objects::All => resource.list(view, cluster, |_| true)?,
                Objects::Only(keys) => resource.get_all(view, cluster, keys)?,
            };
            for object in found {
                objects.insert(object.uid().to_owned(), (resource, object));
            }
        }
        Ok(Self { objects })
    }

    /// Returns the workload that a Pod belongs to. If a Deployment owns the Pod's ReplicaSet, that is the Deployment.
    pub(crate) fn find_owner<'a>(&self, pod: &'a StoredObject) -> PodOwner<'a> {
        let Some(owner) = pod.controller() else { return PodOwner::Bare };
        if names_kind(&owner, WORKLOADS) {
            return PodOwner::Workload;
        }

        match self.objects.get(owner.uid) {
            Some((_, object)) => match object.controller().filter(is_owner) {
                Some(top) => PodOwner::Known(top.uid.into()),
                None => PodOwner::Known(owner.uid.into()),
            },
            // The owner was deleted. Its Pods will be deleted too, and are no longer shown.
            None if is_owner(&owner) => PodOwner::Known(owner.uid.into()),
            None => PodOwner::Foreign(owner),
        }
    }

    /// Returns the objects that are shown as workloads. It leaves out objects that are being deleted, and objects whose
    /// controller has a kind in `OWNERS`, such as the ReplicaSets of a Deployment. That holds even if the controller
    /// was deleted, since the object will then be deleted too.
    fn into_sources(self) -> Vec<Source> {
        self.objects
            .into_values()
            .filter(|(_, object)| {
                !object.is_terminating() && !object.controller().is_some_and(|owner| is_owner(&owner))
            })
            .map(|(resource, object)| Source::Projected {
                api_version: resource.api_version.into(),
                kind: resource.kind.into(),
                object,
            })
            .collect()
    }
}

/// Whether `owner` is of a kind that is shown as a workload.
pub(super) fn is_owner(owner: &Owner<'_>) -> bool {
    OWNERS.into_iter().any(|kind| names_kind(owner, kind))
}

pub(super) fn names_kind(owner: &Owner<'_>, kind: ResourceKind) -> bool {
    kind.kind == owner.kind && kind.api_version == owner.api_version
}
