//! [`KnownLists`]: when a node's agent polls for the list of its Pods (*placements*), recognises without parsing any
//! object that the agent has the current list already.
//!
//! A list depends on the Pods of its node and on the records that they refer to. While all of these are at the same
//! revisions, the list is the same. But the owner of a Pod, such as a ReplicaSet, gets a new revision whenever one of
//! its Pods on any node changes its status, and that rarely affects the list. So a changed owner is read and compared
//! before the list is built again.

use std::sync::Arc;

use quilt_kube_api::RootKey;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::StoredObject;
use quilt_kube_api::store::index::Indexes;
use quilt_kube_api::store::pods_by_node::{PodsByNode, PodsVersion};
use quilt_proto::{Key, KeyPrefix, Revision};
use quilt_raft::{ReadError, View};

use super::assignments::{Assignments, read_fingerprint};
use super::node_cache::NodeCache;
use crate::request::call::Call;
use crate::resources::view::node::is_pod_agent;
use crate::response::reply::is_known;

/// The last list of each node, by the key of its Node.
#[derive(Default)]
pub(crate) struct KnownLists(NodeCache<Key, Arc<KnownList>>);

/// The entity tag (`ETag`) of a list, and the versions of all that the list was built from.
#[derive(Clone)]
struct KnownList {
    tag: String,
    node_id: String,
    is_pod_agent: bool,
    pods: PodsVersion,
    dependencies: Arc<[Key]>,
    /// The first entries of `dependencies` are the keys of the Pods' owners. This field has a hash of what each owner
    /// contributes to the tag.
    owners: Arc<[u64]>,
    /// The revision of each of `dependencies`, as of `checked`.
    revisions: Arc<[Option<Revision>]>,
    checked: Revision,
}

fn read_revisions(view: &View, keys: &[Key]) -> Result<Arc<[Option<Revision>]>, ReadError> {
    keys.iter().map(|key| view.revision_of(key)).collect()
}

impl KnownList {
    /// Returns this list with the revisions of `view`, or `None` if a changed dependency makes it outdated.
    fn check_dependencies(&self, view: &View) -> Result<Option<Self>, ReadError> {
        let revisions = read_revisions(view, &self.dependencies)?;
        for (index, key) in self.dependencies.iter().enumerate() {
            if revisions[index] != self.revisions[index] {
                let Some(fingerprint) = self.owners.get(index) else { return Ok(None) };
                if read_fingerprint(view, key)? != Some(*fingerprint) {
                    return Ok(None);
                }
            }
        }

        Ok(Some(Self { revisions, checked: view.revision(), ..self.clone() }))
    }
}

impl KnownLists {
    /// Returns the list of `node` for `view`, or for a newer view. If the agent has that list already, the JSON text in
    /// the result (`document`) may be empty.
    ///
    /// Lists are built on worker threads, so that heartbeats do not wait behind them. Thousands of lists are needed at
    /// once when the nodes of a failed replica switch to this one, or when a ConfigMap that all nodes use changes.
    pub(super) async fn list(
        self: &Arc<Self>,
        call: &Call<'_>,
        bound: &Arc<Indexes<PodsByNode>>,
        view: View,
        node: StoredObject,
    ) -> Result<Assignments, Problem> {
        if let Some(list) = self.find(call, bound, &view, &node)? {
            return Ok(list);
        }

        let place = call.api.store.parsers.place(Some(node.key.cluster()), usize::MAX);
        let lists = Arc::clone(self);
        let bound = Arc::clone(bound);
        let api = Arc::clone(call.api);
        let built = place.run(async move { lists.build(&bound, &view, &api.options.root_key, &node) }).await;
        built.unwrap_or_else(|| Err(Problem::unavailable("this replica is stopping")))
    }

    /// Returns the remembered list, without its document, if the client has it and it is still current.
    fn find(
        &self,
        call: &Call<'_>,
        bound: &Indexes<PodsByNode>,
        view: &View,
        node: &StoredObject,
    ) -> Result<Option<Assignments>, Problem> {
        let Some(known) = self.0.get(&node.key).filter(|known| is_known(call.headers, &known.tag)) else {
            return Ok(None);
        };

        let (view, pods) = bound.read(view, node.key.cluster(), |pods| pods.version_on(node.name()))?;
        if known.pods != pods || known.node_id != node.uid() || known.is_pod_agent != is_pod_agent(node) {
            return Ok(None);
        }

        if !known.dependencies.iter().all(|key| view.is_unchanged(&KeyPrefix::exact(key), known.checked)) {
            let Some(checked) = known.check_dependencies(&view)? else { return Ok(None) };
            self.0.insert(node.key.clone(), Arc::new(checked));
        }

        Ok(Some(Assignments {
            node: node.key.clone(),
            node_id: known.node_id.clone(),
            revision: view.revision(),
            document: Vec::new(),
            tag: known.tag.clone(),
            dependencies: Arc::clone(&known.dependencies),
            owners: Arc::clone(&known.owners),
            ended: Vec::new(),
        }))
    }

    fn build(
        &self,
        bound: &Indexes<PodsByNode>,
        view: &View,
        root: &RootKey,
        node: &StoredObject,
    ) -> Result<Assignments, Problem> {
        let cluster = node.key.cluster();
        let name = node.name();
        let (view, (pods, version)) = bound.read(view, cluster, |pods| (pods.on(name), pods.version_on(name)))?;
        let list = Assignments::build(&view, cluster, root, node, pods)?;

        // `ended` has the terminating Pods that the list omits, and that the poll goes on to remove from the store. A
        // list with such Pods is not remembered, because their removal can fail. The next poll then has to build the
        // list again to find them.
        if list.ended.is_empty() {
            let known = KnownList {
                tag: list.tag.clone(),
                node_id: list.node_id.clone(),
                is_pod_agent: is_pod_agent(node),
                pods: version,
                dependencies: Arc::clone(&list.dependencies),
                owners: Arc::clone(&list.owners),
                revisions: read_revisions(&view, &list.dependencies)?,
                checked: view.revision(),
            };
            self.0.insert(node.key.clone(), Arc::new(known));
        }

        Ok(list)
    }
}
