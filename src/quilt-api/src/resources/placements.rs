//! `/api/clusters/{c}/placements`: lists the placements of a cluster, of one workload or on one node. A *placement* is
//! one replica of a workload, backed by a Pod.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use quilt_api_types::workloads::Placements;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::index::Indexes;
use quilt_kube_api::store::pods_by_node::PodsByNode;
use quilt_kube_api::store::{Owner, StoredObject, WORKLOADS, parse};
use quilt_proto::Key;
use quilt_raft::{ReadError, View};

use super::projection::{OWNERS, Projection, names_kind, read_replica_index};
use super::workload_index::{WorkloadIndex, project_matching};
use crate::request::call::Call;
use crate::response::refuse;
use crate::response::reply::Reply;

pub(crate) async fn list(
    workloads: &Arc<Indexes<WorkloadIndex>>,
    bound: &Arc<Indexes<PodsByNode>>,
    call: &Call<'_>,
    cluster: &str,
    query: &str,
) -> Result<Reply, Problem> {
    let query = call.parse_query(cluster, query).await?;
    let filter = Filter { workload: query.all("workload_id").next(), node: query.all("node_id").next() };
    if filter.node.is_some() {
        call.build_tenant_index(bound, cluster).await?;
    }
    if filter.is_set() {
        call.build_tenant_index(workloads, cluster).await?;
    }

    call.read(|view| {
        let (_, entry) = call.tenant_cluster(view, cluster)?;
        let cluster = entry.cluster.id.as_str();

        let projection = match (filter.node, filter.workload) {
            (Some(id), _) => match call.api.store.by_uid.node(view, cluster, id)? {
                Some(node) => project_node(workloads, bound, view, &node)?,
                None => Projection::default(),
            },
            (None, Some(id)) => project_matching(workloads, view, cluster, id)?,
            (None, None) => Projection::read(view, cluster)?,
        };
        Ok(Reply::text(serde_json::to_vec(&filter.apply(projection)).map_err(refuse::internal)?.into()))
    })
    .await
}

/// The ids of the workload and of the node whose placements are wanted.
struct Filter<'a> {
    workload: Option<&'a str>,
    node: Option<&'a str>,
}

impl Filter<'_> {
    const fn is_set(&self) -> bool {
        self.workload.is_some() || self.node.is_some()
    }

    fn apply(&self, projection: Projection) -> Placements {
        if !self.is_set() {
            return Placements { placements: projection.into_placements(), names: None };
        }

        let mut names = projection.list_names();
        let mut placements = projection.into_placements();
        placements.retain(|placement| {
            self.workload.is_none_or(|id| placement.workload_id == id)
                && self.node.is_none_or(|id| placement.node_id.as_deref() == Some(id))
        });

        let mut ids = HashSet::new();
        for placement in &placements {
            ids.insert(&placement.workload_id);
            ids.extend(&placement.node_id);
        }
        names.retain(|id, _| ids.contains(id));

        Placements { placements, names: Some(names) }
    }
}

/// Returns a projection in which the placements on `node` are complete. Those on other nodes are missing or wrong.
fn project_node(
    workloads: &Indexes<WorkloadIndex>,
    bound: &Indexes<PodsByNode>,
    view: &View,
    node: &StoredObject,
) -> Result<Projection, ReadError> {
    let cluster = node.key.cluster();
    let (view, pods) = bound.read(view, cluster, |pods| pods.on(node.name()))?;

    let mut keys = BTreeSet::new();
    // The ids of the workloads of which all Pods are needed.
    let mut whole = BTreeSet::new();
    for (key, _) in pods {
        let Some(pod) = read_object(&view, &key)? else { continue };
        keys.insert(key);

        let Some(owner) = pod.controller() else { continue };
        let Some(owner_key) = locate_owner(&pod, &owner) else {
            // An owner of another kind has the age of its first Pod.
            whole.insert(owner.uid.to_owned());
            continue;
        };

        let mut workload = owner.uid.to_owned();
        // A Workload has no further owner, and is as large as its number of replicas.
        if !names_kind(&owner, WORKLOADS)
            && let Some(set) = read_object(&view, &owner_key)?
            && let Some(top) = set.controller()
            && let Some(top_key) = locate_owner(&set, &top)
        {
            top.uid.clone_into(&mut workload);
            keys.insert(top_key);
        }
        keys.insert(owner_key);

        // A Pod that the scheduler has not numbered gets an index that no other Pod of its workload has.
        if read_replica_index(&pod).is_none() {
            whole.insert(workload);
        }
    }

    for id in whole {
        keys.extend(workloads.newest(&view, cluster, |index| index.find(&id))?);
    }
    Projection::read_only(&view, cluster, &keys)
}

fn read_object(view: &View, key: &Key) -> Result<Option<StoredObject>, ReadError> {
    view.get(key)?.map(|record| parse(key, &record)).transpose()
}

/// Returns the key of an object's owner, if its kind is one that a projection reads.
fn locate_owner(object: &StoredObject, owner: &Owner<'_>) -> Option<Key> {
    let kind = OWNERS.into_iter().chain([WORKLOADS]).find(|kind| names_kind(owner, *kind))?;
    kind.key(object.key.cluster(), object.namespace(), owner.name)
}
