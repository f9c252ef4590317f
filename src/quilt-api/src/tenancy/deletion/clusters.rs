//! Deletes and undeletes clusters, and lists the deleted ones. A deleted cluster is *kept* for a day, during which it
//! can be undeleted, unless it is deleted *for good*. The *directory* is the stored list of the clusters that exist.

use quilt_api_types::clusters::{DeletedCluster, DeletedClusters, Undelete};
use quilt_kube_api::Api;
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::store::commit::{Change, WritePlan};
use quilt_kube_api::store::directory::{Cluster, DELETED_CLUSTERS, Entry};
use quilt_kube_api::store::tenant_policy::TenantPolicy;
use quilt_kube_api::store::{put_expiring_record, put_record};
use quilt_proto::{ClusterId, Compare, Op};
use quilt_raft::View;
use serde_json::{Map, Value, json};

use super::kept::{self, KEPT_SECS, Kept, KeptCluster};
use super::{Deletion, MARKS, commit, keep_since, record_key};
use crate::request::call::Call;
use crate::request::fields::{self, check_length};
use crate::response::refuse;
use crate::response::reply::Reply;
use crate::tenancy::admin::policies;
use crate::tenancy::clusters::{name_is_free, render};

/// The maximum number of deleted clusters that are kept for a tenant.
pub(crate) const KEPT_MAX: usize = 100;

impl Kept<KeptCluster> {
    pub(super) fn delete_for_good(&self, deletion: &mut Deletion) {
        self.remove(deletion);
        deletion.answer.push(self.id().to_owned());
    }

    /// Enters the cluster into the directory again, with the record `cluster`.
    pub(super) fn undelete<A>(&self, cluster: &Cluster, change: &mut Change<A>) -> Result<(), Problem> {
        let key = record_key("clusters", "", self.id())?;
        let name_key = record_key("clusternames", &cluster.tenant_id, &cluster.name)?;

        self.remove(change);
        change.compares.push(Compare::absent(&name_key));
        change.ops.extend([
            Op::delete(&record_key(MARKS, "", self.id())?),
            put_record(&key, &json!(cluster)),
            put_record(&name_key, &json!({"cluster_id": cluster.id})),
        ]);
        Ok(())
    }
}

/// Removes a cluster from the directory. If `kept` is `None`, the cluster is deleted for good.
pub(super) fn leave_directory(
    entry: &Entry,
    kept: Option<KeptCluster>,
    deletion: &mut Deletion,
) -> Result<(), Problem> {
    let Cluster { id, tenant_id, name, .. } = &entry.cluster;
    deletion.compares.push(Compare::at(&entry.key, entry.revision));
    deletion.ops.extend([
        Op::delete(&entry.key),
        Op::delete(&record_key("clusternames", tenant_id, name)?),
        put_record(&record_key(MARKS, "", id)?, &json!({"id": id})),
    ]);

    match kept {
        Some(kept) => {
            let key = record_key(DELETED_CLUSTERS, tenant_id, id)?;
            deletion.ops.push(put_expiring_record(&key, &json!(kept), KEPT_SECS * 1000));
        }
        None => deletion.answer.push(id.clone()),
    }
    Ok(())
}

/// Builds the transaction that deletes one cluster. Keeping this cluster may take the tenant's kept clusters over
/// `KEPT_MAX`, or over the tenant's limit of stored bytes. In that case clusters that the tenant has deleted earlier
/// are deleted for good.
pub(super) fn plan_deletion(
    api: &Api,
    view: &View,
    entry: &Entry,
    keep_since: Option<u64>,
) -> Result<Deletion, Problem> {
    let mut deletion = Deletion { compares: Vec::new(), ops: Vec::new(), answer: Vec::new() };
    let Cluster { id, tenant_id, .. } = &entry.cluster;

    if keep_since.is_some() {
        let budget = TenantPolicy::read(view, tenant_id)?.budget_of(tenant_id);
        let bytes_left = budget.bytes.filter(|bytes| *bytes >= 0).unwrap_or(i64::MAX) - api.budgets.cluster_bytes(id);
        let mut earlier = kept::list_kept_clusters(api, view, tenant_id)?;
        // Clusters with a time to live are the first to be deleted for good, so that short-lived test clusters do not
        // displace a cluster that was meant to stay.
        earlier.sort_by_key(|kept| kept.value.cluster.expiry.is_some());
        for excess in kept::find_excess(api, earlier, KEPT_MAX - 1, bytes_left) {
            excess.delete_for_good(&mut deletion);
        }
    }

    let keep = |deleted_at| KeptCluster { cluster: entry.cluster.clone(), deleted_at, with_tenant: false };
    leave_directory(entry, keep_since.map(keep), &mut deletion)?;
    Ok(deletion)
}

fn find(api: &Api, view: &View, tenant: &str, id: &str) -> Result<Option<Kept<KeptCluster>>, Problem> {
    Ok(kept::list_kept_clusters(api, view, tenant)?.into_iter().find(|kept| kept.id() == id))
}

pub(crate) async fn delete(call: &Call<'_>, id: &str, query: &str) -> Result<Reply, Problem> {
    call.check(|view| call.tenant(view)).await?;
    let keep_since = keep_since(call, query)?;

    commit(call, |view| {
        let tenant = call.tenant(view)?;

        // `?now=true` asks for a deletion for good, and also applies to a cluster that is deleted already but still
        // kept.
        if keep_since.is_none()
            && let Some(kept) = find(call.api, view, &tenant.id, id)?
        {
            let mut deletion = Deletion { compares: tenant.compares, ops: Vec::new(), answer: Vec::new() };
            kept.delete_for_good(&mut deletion);
            return Ok(deletion);
        }

        let (_, entry) = call.tenant_cluster(view, id)?;
        if entry.cluster.id == ClusterId::built_in().as_str() {
            return Err(refuse::with(Code::BuiltIn, "the built-in cluster cannot be deleted"));
        }

        let mut deletion = plan_deletion(call.api, view, &entry, keep_since)?;
        deletion.compares.extend(tenant.compares);
        Ok(deletion)
    })
    .await?;

    Ok(Reply::success())
}

pub(crate) async fn list(call: &Call<'_>) -> Result<Reply, Problem> {
    call.check(|view| call.tenant(view)).await?;
    call.api.budgets.wait_for_count().await;

    call.read(|view| {
        let tenant = call.tenant(view)?;

        let kept =
            kept::list_kept_clusters(call.api, view, &tenant.id)?.into_iter().filter(|kept| tenant.sees(kept.id()));
        let clusters = kept.map(|kept| {
            let KeptCluster { cluster: Cluster { id, name, .. }, deleted_at, .. } = kept.value;
            let bytes = call.api.budgets.cluster_bytes(&id);
            DeletedCluster { id, name, bytes, deleted_at, kept_until: kept.until }
        });
        Ok(Reply::ok(&DeletedClusters { clusters: clusters.collect(), kept_secs: KEPT_SECS }))
    })
    .await
}

pub(crate) async fn undelete(call: &Call<'_>, id: &str, body: &Map<String, Value>) -> Result<Reply, Problem> {
    let Undelete { name } = fields::read(body)?;

    let plan = |view: &View| {
        let tenant = call.tenant(view)?;
        let kept = find(call.api, view, &tenant.id, id)?.ok_or_else(|| refuse::not_found("deleted cluster"))?;

        let name = name.clone().unwrap_or_else(|| kept.value.cluster.name.clone());
        check_length("name", &name, 128)?;
        name_is_free(view, &tenant.id, &name, "give it another name: quiltd cluster undelete CLUSTER --name NAME")?;

        let (TenantPolicy { pod_security_floor, .. }, same_policy) = policies::read(view, &tenant.id)?;
        let cluster = Cluster { name, pod_security_floor, expiry: None, ..kept.value.cluster.clone() };
        let mut change = Change { compares: tenant.compares, ops: Vec::new(), answer: render(&cluster) };
        change.compares.push(same_policy);
        kept.undelete(&cluster, &mut change)?;
        call.record_reply(WritePlan::Commit(change), Reply::ok)
    };

    Ok(Reply::ok(&call.write(plan).await?.answer))
}
