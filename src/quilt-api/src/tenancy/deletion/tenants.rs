//! Deletes and undeletes tenants with their API keys and clusters, and lists the deleted ones. A deleted tenant is
//! *kept* for a day, during which it can be undeleted. A deletion *for good* keeps nothing.

use quilt_api_types::clusters::Undelete;
use quilt_api_types::tenants::{DeletedTenant, DeletedTenants, Tenant};
use quilt_kube_api::Api;
use quilt_kube_api::access::authn::credential::TenantRecord;
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::store::commit::{Change, WritePlan};
use quilt_kube_api::store::directory::{Cluster, Entry};
use quilt_kube_api::store::tenant_policy::{BUILT_IN_TENANT, POLICIES, TenantPolicy};
use quilt_kube_api::store::{put_expiring_record, put_record, tenant_range};
use quilt_proto::{Compare, KeyPrefix, Op};
use quilt_raft::View;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::clusters::leave_directory;
use super::kept::{self, KEPT_SECS, Kept, KeptCluster};
use super::{Deletion, commit, keep_since, record_key};
use crate::request::call::Call;
use crate::request::fields::{self, check_length};
use crate::request::lookup::find_tenant;
use crate::response::refuse;
use crate::response::reply::Reply;
use crate::tenancy::admin::keys::list_key_records;
use crate::tenancy::admin::{policies, tenants};
use crate::tenancy::backup_records::PurgeOrder;

pub(crate) const DELETED_TENANTS: &str = "deletedtenants";

/// The stored form of a deleted tenant, with all that an undelete needs except its clusters.
#[derive(Serialize, Deserialize)]
struct KeptTenant {
    tenant: TenantRecord,
    policy: TenantPolicy,
    /// The digest and the record of each key, the oldest first.
    keys: Vec<(String, Value)>,
    /// Unix seconds.
    deleted_at: u64,
}

fn find(api: &Api, view: &View, id: &str) -> Result<Option<Kept<KeptTenant>>, Problem> {
    let Some(key) = tenant_range(DELETED_TENANTS, "", id) else { return Ok(None) };
    Ok(kept::read(api, view, &KeyPrefix::exact(&key))?.pop())
}

/// Removes a tenant with its *policy* (its storage limits and Pod Security level), its API keys and its clusters.
/// `keep_since` is the time of the deletion, or `None` for a deletion for good.
fn remove(view: &View, id: &str, keep_since: Option<u64>, deletion: &mut Deletion) -> Result<(), Problem> {
    let (tenant, key, revision) = find_tenant(view, id)?;
    if id == BUILT_IN_TENANT {
        return Err(refuse::with(Code::BuiltIn, "the built-in tenant cannot be deleted"));
    }

    let (policy, same_policy) = policies::read(view, id)?;
    deletion.compares.extend([Compare::at(&key, revision), same_policy]);
    let own = [key, record_key("tenantnames", "", &tenant.name)?, record_key(POLICIES, "", id)?];
    deletion.ops.extend(own.iter().map(Op::delete));

    let mut keys = Vec::new();
    for (key, record, revision) in list_key_records(view, id)? {
        deletion.compares.push(Compare::at(&key, revision));
        deletion.ops.push(Op::delete(&key));
        keys.push((key.parts().name.to_owned(), record.to_json()));
    }

    for (key, cluster, revision) in tenants::all::<Cluster>(view, "clusters")? {
        if cluster.tenant_id == id {
            let keep = |deleted_at| KeptCluster { cluster: cluster.clone(), deleted_at, with_tenant: true };
            let kept = keep_since.map(keep);
            leave_directory(&Entry { cluster, key, revision }, kept, deletion)?;
        }
    }

    if let Some(deleted_at) = keep_since {
        let kept = json!(KeptTenant { tenant, policy, keys, deleted_at });
        deletion.ops.push(put_expiring_record(&record_key(DELETED_TENANTS, "", id)?, &kept, KEPT_SECS * 1000));
    }
    Ok(())
}

pub(crate) async fn delete(call: &Call<'_>, id: &str, query: &str) -> Result<Reply, Problem> {
    // Authenticate with a linearizable read, so that the deletion below sees the clusters and keys that were just
    // created through another replica.
    call.read(|view| call.operator(view)).await?;
    let keep_since = keep_since(call, query)?;

    commit(call, |view| {
        let mut deletion = Deletion { compares: call.operator(view)?, ops: Vec::new(), answer: Vec::new() };

        // `?now=true` asks for a deletion for good, and also applies to a tenant that is deleted already but still
        // kept.
        let created_at = if let Some(kept) = find(call.api, view, id)?
            && keep_since.is_none()
        {
            kept.remove(&mut deletion);
            kept.value.tenant.created_at
        } else {
            remove(view, id, keep_since, &mut deletion)?;
            find_tenant(view, id)?.0.created_at
        };

        for cluster in kept::list_kept_clusters(call.api, view, id)? {
            match keep_since {
                // Require that this deleted cluster is not undeleted meanwhile. If it is, the transaction fails and is
                // built again, and then deletes the cluster with the tenant.
                Some(_) => deletion.compares.push(cluster.unchanged()),
                None => cluster.delete_for_good(&mut deletion),
            }
        }

        if let Some(order) = PurgeOrder::plan(call.api, view, id, created_at)? {
            deletion.ops.push(order);
        }
        Ok(deletion)
    })
    .await?;

    Ok(Reply::success())
}

pub(crate) async fn list(call: &Call<'_>) -> Result<Reply, Problem> {
    call.check(|view| call.operator(view)).await?;
    call.api.budgets.wait_for_count().await;

    call.read(|view| {
        call.operator(view)?;

        let mut tenants = Vec::new();
        for kept in kept::read::<KeptTenant>(call.api, view, &kept::prefix(DELETED_TENANTS)?)? {
            let clusters = kept::list_kept_clusters(call.api, view, kept.id())?;
            tenants.push(DeletedTenant {
                tenant_id: kept.value.tenant.id,
                name: kept.value.tenant.name,
                clusters: clusters.iter().filter(|cluster| cluster.value.with_tenant).count() as u64,
                bytes: clusters.iter().map(|cluster| call.api.budgets.cluster_bytes(cluster.id())).sum(),
                deleted_at: kept.value.deleted_at,
                kept_until: kept.until,
            });
        }

        Ok(Reply::ok(&DeletedTenants { tenants, kept_secs: KEPT_SECS }))
    })
    .await
}

pub(crate) async fn undelete(call: &Call<'_>, id: &str, body: &Map<String, Value>) -> Result<Reply, Problem> {
    let Undelete { name } = fields::read(body)?;

    let plan = |view: &View| {
        let compares = call.operator(view)?;
        // The kept clusters expire at the same time as the kept tenant. They are read first: if that time passes
        // between the two reads, the tenant is not found, rather than undeleted without its clusters.
        let clusters = kept::list_kept_clusters(call.api, view, id)?;
        let kept = find(call.api, view, id)?.ok_or_else(|| refuse::not_found("deleted tenant"))?;

        let KeptTenant { tenant, policy, keys, .. } = &kept.value;
        let tenant = TenantRecord { name: name.clone().unwrap_or_else(|| tenant.name.clone()), ..tenant.clone() };
        check_length("name", &tenant.name, 128)?;
        let hint = "give it another name: quiltd tenant undelete TENANT --name NAME";
        let name_key = tenants::name_is_free(view, &tenant.name, hint)?;

        let mut ops = vec![
            put_record(&record_key("tenants", "", id)?, &json!(tenant)),
            put_record(&name_key, &json!({"tenant_id": id})),
            put_record(&record_key(POLICIES, "", id)?, &json!(policy)),
        ];
        for (digest, key) in keys {
            ops.push(put_record(&record_key("credentials", "", digest)?, key));
        }
        if PurgeOrder::read(view, id)?.is_some() {
            ops.push(Op::delete(&PurgeOrder::key(id)?));
        }

        let mut change = Change { compares, ops, answer: tenants::render_with(tenant, policy, None) };
        change.compares.push(Compare::absent(&name_key));
        kept.remove(&mut change);

        for kept in clusters.iter().filter(|cluster| cluster.value.with_tenant) {
            let cluster = Cluster { pod_security_floor: policy.pod_security_floor, ..kept.value.cluster.clone() };
            kept.undelete(&cluster, &mut change)?;
        }

        call.record_provisional_reply(WritePlan::Commit(change), Reply::ok)
    };

    let tenant = call.write(plan).await?.answer;
    Ok(Reply::ok(&Tenant { usage: call.api.budgets.usage(id), ..tenant }))
}
