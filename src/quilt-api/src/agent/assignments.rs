//! [`Assignments`]: builds the list of the Pods that a node has to run at one revision, each with its workload and its
//! *materials* (the values that it takes from ConfigMaps and Secrets). The cost depends only on the Pods of this node.
//!
//! A *placement* is a Pod that is assigned to a node. Agents refer to it by its *placement id*, which is the Pod's uid
//! or, for a Pod of a Quilt Workload, the value of an annotation. A Pod that replaces another one keeps that value, so
//! several Pods can have the same placement id. The *owner* of a Pod is the object that controls it, such as a
//! ReplicaSet. A Pod's *workload* is the owner, or the Deployment above the owner, in the form in which the Quilt API
//! shows its own kind Workload. A Pod without an owner is its own workload.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use bytes::Bytes;
use quilt_api_types::workloads::Placement;
use quilt_kube_api::RootKey;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::index::Indexes;
use quilt_kube_api::store::pods_by_node::{OnNode, PodsByNode};
use quilt_kube_api::store::{
    self, DAEMON_SETS, DEPLOYMENTS, Head, JOBS, Owner, PODS, REPLICA_SETS, ResourceKind, STATEFUL_SETS, StoredObject,
    WORKLOADS,
};
use quilt_proto::{Key, Revision};
use quilt_raft::{ReadError, View};
use quilt_values::canonical::Prefix;
use quilt_values::{field, well_known};
use serde_json::json;

use super::materials::Materials;
use crate::resources::view::node::is_pod_agent;
use crate::resources::view::placement;
use crate::resources::view::workload::Source;
use crate::response::reply::{Document, EntityTag};

/// The response to a poll for placements, with what is needed to notice its next change.
pub(super) struct Assignments {
    pub(super) node: Key,
    pub(super) node_id: String,
    pub(super) revision: Revision,
    /// The JSON text, in parts, so that a value which several Pods use is in memory once.
    pub(super) document: Vec<Bytes>,
    /// The entity tag. It changes only if the agent may have something to do.
    pub(super) tag: String,
    /// The keys of everything that the list depends on besides the Pods of the node, including objects that do not
    /// exist.
    pub(super) dependencies: Arc<[Key]>,
    /// The first entries of `dependencies` are the keys of the Pods' owners. For each such owner, this field has a hash
    /// of what the owner contributes to the entity tag.
    pub(super) owners: Arc<[u64]>,
    /// Terminating Pods that the list omits, because this agent does not report the end of Pods and stops a Pod when it
    /// disappears from the list.
    ///
    /// They are removed from the store when the agent gets the list.
    pub(super) ended: Vec<StoredObject>,
}

/// A Pod that is bound to a node.
pub(super) struct BoundPod {
    pub(super) pod: StoredObject,
    /// Whether the agent has to stop the Pod.
    pub(super) terminating: bool,
    /// The id of the placement.
    placement: String,
    /// The Pod's JSON as it is stored.
    stored: Bytes,
}

/// Ranks Pods that have the same placement id. A node's list has only one Pod for each id, the one with the highest
/// rank: a terminating Pod, or else the newest. Of Pods with equal ranks, the list has the one that was read first.
pub(super) const fn rank(terminating: bool, created_at: u64) -> u64 {
    if terminating { u64::MAX } else { created_at }
}

impl BoundPod {
    fn takes_precedence(&self, other: &Self) -> bool {
        rank(self.terminating, self.pod.created_at()) > rank(other.terminating, other.pod.created_at())
    }
}

/// Reads `pods`. Returns the Pods that the agent of `node` sees, and the deleted Pods that it no longer sees.
fn bound_pods(view: &View, node: &StoredObject, pods: OnNode) -> Result<(Vec<BoundPod>, Vec<StoredObject>), Problem> {
    let mut by_placement = BTreeMap::<String, BoundPod>::new();
    let mut ended = Vec::new();
    let mut owners = BTreeMap::new();

    for (key, placement) in pods {
        let Some(record) = view.get(&key)? else { continue };
        let pod = store::parse(&key, &record)?;

        let terminating = pod.is_terminating() || is_orphan(view, sole_workload(&pod).as_ref(), &mut owners)?;
        // An agent that does not report the end of Pods stops a Pod when it disappears from the list.
        if terminating && !is_pod_agent(node) {
            if pod.is_terminating() {
                ended.push(pod);
            }
            continue;
        }

        let bound = BoundPod { pod, terminating, placement, stored: record.value };
        if by_placement.get(&bound.placement).is_none_or(|other| bound.takes_precedence(other)) {
            by_placement.insert(bound.placement.clone(), bound);
        }
    }

    Ok((by_placement.into_values().collect(), ended))
}

/// Finds the Pod of `placement` on `node`.
pub(super) fn find(
    bound: &Indexes<PodsByNode>,
    view: &View,
    cluster: &str,
    node: &StoredObject,
    placement: &str,
) -> Result<Option<BoundPod>, Problem> {
    let (view, mut pods) = bound.read(view, cluster, |pods| pods.on(node.name()))?;
    pods.retain(|(_, id)| id == placement);
    Ok(bound_pods(&view, node, pods)?.0.pop())
}

/// If a Workload is the only owner of `pod`, returns the key and the uid of that Workload.
pub(super) fn sole_workload(pod: &StoredObject) -> Option<(Key, String)> {
    let is_alone = field::items(&pod.value, &["metadata", "ownerReferences"]).len() == 1;
    let owner = pod.controller().filter(|owner| is_alone && has_kind(*owner, WORKLOADS))?;
    Some((WORKLOADS.key(pod.key.cluster(), pod.namespace(), owner.name)?, owner.uid.to_owned()))
}

/// Whether the [`sole_workload`] of a Pod was deleted, so that the Pod has to stop even before the garbage collector
/// deletes it. This does not apply while the Workload is being deleted, since the deletion may orphan its Pods.
pub(super) fn is_orphan(
    view: &View,
    workload: Option<&(Key, String)>,
    owners: &mut BTreeMap<Key, Option<Head>>,
) -> Result<bool, ReadError> {
    let Some((key, uid)) = workload else { return Ok(false) };
    if !owners.contains_key(key) {
        let head = view.get(key)?.map(|record| Head::read(key, &record)).transpose()?;
        owners.insert(key.clone(), head);
    }
    Ok(owners.get(key).and_then(Option::as_ref).is_none_or(|head| head.uid != *uid))
}

fn has_kind(owner: Owner<'_>, resource: ResourceKind) -> bool {
    owner.kind == resource.kind && owner.api_version == resource.api_version
}

impl Assignments {
    /// Builds the list of `node`, which has `pods` in `view`.
    pub(super) fn build(
        view: &View,
        cluster: &str,
        root: &RootKey,
        node: &StoredObject,
        pods: OnNode,
    ) -> Result<Self, Problem> {
        let (pods, ended) = bound_pods(view, node, pods)?;
        let mut workloads = WorkloadReader { view, cluster, known: BTreeMap::new(), read: BTreeMap::new() };
        let mut list = Vec::with_capacity(pods.len());
        for bound in pods {
            let workload = workloads.find(&bound.pod)?;
            list.push((placement(node, &bound, &workload), workload, bound));
        }

        list.sort_by(|(one, ..), (two, ..)| {
            (one.created_at, one.replica_index, &one.id).cmp(&(two.created_at, two.replica_index, &two.id))
        });

        let mut materials = Materials::new(view, cluster, root);
        let typed = Prefix::new(PODS.api_version, PODS.kind);
        let mut document = Document::default();
        let mut tag = EntityTag::default();
        document.write(r#"{"assignments":["#);
        for (index, (placement, workload, bound)) in list.iter().enumerate() {
            // The entity tag is a hash of JSON text, and every replica must compute the same tag, whichever quiltd
            // release it runs. So the materials and the placement are both rendered with their JSON keys in
            // alphabetical order (`json!` sorts them).
            let materials = materials.render_for_pod(&bound.pod)?;
            let placement = json!(placement).to_string();
            let terminating = if bound.terminating { "true" } else { "false" };

            tag.add(placement.as_bytes());
            tag.add(workload.relevant.as_bytes());
            tag.add_joined(&materials);
            tag.add(terminating.as_bytes());
            tag.add(&bound.stored);

            document.write(format!(r#"{}{{"placement":{placement},"workload":"#, if index == 0 { "" } else { "," }));
            document.share(&workload.document);
            document.write(r#","pod":"#);
            // Stored objects have no `apiVersion` and `kind`. `typed` is an opening brace followed by both fields, and
            // replaces the opening brace of the stored JSON.
            document.write(typed.bytes());
            document.write(bound.stored.get(1..).unwrap_or(b"}"));
            document.write(r#","materials":"#);
            for part in &materials {
                document.share(part);
            }
            document.write(format!(r#","terminating":{terminating}}}"#));
        }
        document.write("]}");

        let owners = workloads.read.values().copied().collect();
        let dependencies = workloads.read.into_keys().chain(materials.into_keys()).collect();
        Ok(Self {
            node: node.key.clone(),
            node_id: node.uid().to_owned(),
            revision: view.revision(),
            document: document.finish(),
            tag: tag.finish(),
            dependencies,
            owners,
            ended,
        })
    }
}

fn placement(node: &StoredObject, bound: &BoundPod, workload: &RenderedWorkload) -> Placement {
    let pod = &bound.pod;
    Placement {
        id: bound.placement.clone(),
        workload_id: workload.id.clone(),
        cluster_id: pod.key.cluster().to_owned(),
        replica_index: pod.annotation(well_known::REPLICA_INDEX).and_then(|text| text.parse().ok()).unwrap_or(0),
        node_id: Some(node.uid().to_owned()),
        container_id: placement::container_id(&pod.value).map(str::to_owned),
        pod_ip: None,
        gpu_ids: placement::gpu_ids(&pod.value),
        state: placement::derive_state(&pod.value),
        message: placement::message(&pod.value),
        created_at: pod.created_at(),
        updated_at: placement::updated_at(pod),
    }
}

/// A workload as agents see it.
#[derive(Clone)]
struct RenderedWorkload {
    id: String,
    document: Bytes,
    /// The part that matters to a node, and goes into the entity tag. It lacks the status, which also counts the
    /// workload's other Pods.
    relevant: Arc<str>,
}

impl RenderedWorkload {
    fn new(source: &Source, cluster: &str) -> Self {
        let workload = source.render_as_stored(cluster);
        let relevant = json!([workload.id, workload.spec]).to_string().into();
        Self {
            id: source.id().to_owned(),
            document: serde_json::to_vec(&workload).unwrap_or_default().into(),
            relevant,
        }
    }
}

/// The kinds of a Pod's controller that are read. A Deployment is read as the controller of one of these.
const OWNERS: [ResourceKind; 5] = [WORKLOADS, REPLICA_SETS, STATEFUL_SETS, DAEMON_SETS, JOBS];

fn to_source(resource: ResourceKind, object: StoredObject) -> Source {
    if resource.kind == WORKLOADS.kind {
        return Source::Own(object);
    }
    Source::Projected { api_version: resource.api_version.into(), kind: resource.kind.into(), object }
}

/// Renders an owner, if it exists. Also returns its *fingerprint*: a hash of everything that the owner contributes to
/// the entity tag of a node's list.
fn render_owner(resource: ResourceKind, owner: Option<StoredObject>) -> (Option<RenderedWorkload>, u64) {
    let mut hasher = DefaultHasher::new();
    let Some(owner) = owner else { return (None, hasher.finish()) };

    field::get(&owner.value, &["metadata", "ownerReferences"]).hash(&mut hasher);
    let cluster = owner.key.cluster().to_owned();
    let rendered = RenderedWorkload::new(&to_source(resource, owner), &cluster);
    rendered.relevant.hash(&mut hasher);

    (Some(rendered), hasher.finish())
}

/// Returns the current fingerprint of the owner that is stored under `key`.
pub(super) fn read_fingerprint(view: &View, key: &Key) -> Result<Option<u64>, ReadError> {
    let owner = view.get(key)?.map(|record| store::parse(key, &record)).transpose()?;
    let resource = OWNERS.into_iter().chain([DEPLOYMENTS]).find(|kind| kind.resource == key.parts().resource);
    Ok(resource.map(|resource| render_owner(resource, owner).1))
}

/// Reads the workloads of a list, each only once.
struct WorkloadReader<'a> {
    view: &'a View,
    cluster: &'a str,
    /// The workloads found so far, by the Pod's namespace and its owner's uid. The namespace is part of the key,
    /// because a Pod can name any uid as its owner, and must not get the workload of another namespace that way.
    known: BTreeMap<(String, String), RenderedWorkload>,
    /// All objects that were read, with their fingerprint.
    read: BTreeMap<Key, u64>,
}

impl WorkloadReader<'_> {
    /// Finds the workload that `pod` belongs to, through its owner references.
    fn find(&mut self, pod: &StoredObject) -> Result<RenderedWorkload, Problem> {
        let Some(owner) = pod.controller() else {
            let bare =
                Source::Projected { api_version: PODS.api_version.into(), kind: PODS.kind.into(), object: pod.clone() };
            return Ok(RenderedWorkload::new(&bare, self.cluster));
        };

        let id = (pod.namespace().to_owned(), owner.uid.to_owned());
        if let Some(known) = self.known.get(&id) {
            return Ok(known.clone());
        }

        let shown = match OWNERS.into_iter().find(|resource| has_kind(owner, *resource)) {
            Some(resource) => self.load(resource, pod.namespace(), owner)?,
            None => Some(RenderedWorkload::new(&Source::foreign(owner, pod.clone()), self.cluster)),
        };

        // If the owner was just deleted, the Pod will be deleted too. Until then, list it with `null` as its workload.
        let shown = shown.unwrap_or_else(|| RenderedWorkload {
            id: owner.uid.to_owned(),
            document: Bytes::from_static(b"null"),
            relevant: Arc::default(),
        });

        self.known.insert(id, shown.clone());
        Ok(shown)
    }

    /// Renders `owner`, or the Deployment that controls it.
    fn load(
        &mut self,
        resource: ResourceKind,
        namespace: &str,
        owner: Owner<'_>,
    ) -> Result<Option<RenderedWorkload>, ReadError> {
        let Some(key) = resource.key(self.cluster, namespace, owner.name) else { return Ok(None) };
        let object = resource.get(self.view, self.cluster, namespace, owner.name)?;
        let found = object.as_ref().filter(|object| object.uid() == owner.uid);

        let is_top = [WORKLOADS.kind, DEPLOYMENTS.kind].contains(&resource.kind);
        let top = match found.and_then(StoredObject::controller).filter(|top| !is_top && has_kind(*top, DEPLOYMENTS)) {
            Some(top) => self.load(DEPLOYMENTS, namespace, top)?,
            None => None,
        };

        let is_found = found.is_some();
        let (rendered, fingerprint) = render_owner(resource, object);
        self.read.insert(key, fingerprint);
        Ok(if is_found { top.or(rendered) } else { None })
    }
}
