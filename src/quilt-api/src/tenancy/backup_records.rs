//! The records that say which clusters have volume backups in the object storage bucket, and which deleted tenants'
//! backups must be purged. They are stored outside of any cluster, and count against no tenant's storage budget.
//!
//! A new *epoch* of the control plane begins with each restore from a backup.

use std::time::Duration;

use quilt_kube_api::Api;
use quilt_kube_api::control_plane::Roster;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::http::query::DryRun;
use quilt_kube_api::store::commit::{WritePlan, plan_and_commit};
use quilt_kube_api::store::directory::{self, DELETED_CLUSTERS};
use quilt_kube_api::store::{put_record, typed_record};
use quilt_proto::{Key, KeyPrefix, Op};
use quilt_raft::{Feature, View};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::deletion::{kept, record_key};
use crate::response::refuse;

/// The name of the control plane's setting that holds [`crate::StoreKeys::secret`]. The setting is created when the
/// bucket is first used.
pub const BACKUP_SECRET: &str = "volumebackups";

/// The resource name in the store keys of the records that say that a cluster has backups. Each is empty, is named
/// `TENANT/CLUSTER`, and outlives its cluster.
pub(crate) const BACKED_UP_CLUSTERS: &str = "backedupclusters";
/// The resource name in the store keys of the [`PurgeOrder`] records, which are named by the id of their tenant.
pub(crate) const PURGE_ORDERS: &str = "backuppurges";
const DEADLINE: Duration = Duration::from_secs(10);

/// The order to purge the backups of a deleted tenant. It is written with the deletion of the tenant, and removed if
/// the tenant is undeleted. No backups are purged without it.
#[derive(Serialize, Deserialize)]
pub(crate) struct PurgeOrder {
    /// The epoch in which the tenant was deleted. Its backups are purged only in that epoch, because a control plane
    /// that is restored from a backup cannot know whether the tenant was undeleted after that backup was made.
    epoch: u64,
    /// When the tenant was created, in Unix seconds.
    #[serde(default)]
    created_at: u64,
    /// When the tenant was deleted, in Unix milliseconds.
    pub(crate) ordered_at_ms: u64,
    /// The clusters that the tenant had at its deletion. They are listed here because a cluster whose backups were made
    /// by quiltd 0.4.0 may have no `BACKED_UP_CLUSTERS` record yet.
    pub(crate) clusters: Vec<String>,
}

impl PurgeOrder {
    pub(crate) fn key(tenant: &str) -> Result<Key, Problem> {
        record_key(PURGE_ORDERS, "", tenant)
    }

    pub(crate) fn read(view: &View, tenant: &str) -> Result<Option<Self>, Problem> {
        Ok(typed_record(view, &Self::key(tenant)?)?.map(|(order, _)| order))
    }

    /// Whether the tenant was created before `epoch` began, and so came from the backup that this control plane was
    /// restored from. That matters because the original control plane may still run with the same bucket, and still
    /// have the tenant. An epoch is identified by the time of its restore in microseconds, or by 0 before the first
    /// restore.
    pub(crate) const fn is_inherited(&self, epoch: u64) -> bool {
        self.epoch != epoch || self.created_at.saturating_mul(1_000_000) < epoch
    }

    /// Returns the operation that stores the order when a tenant is deleted. `None` if the control plane has no volume
    /// backups.
    pub(crate) fn plan(api: &Api, view: &View, tenant: &str, created_at: u64) -> Result<Option<Op>, Problem> {
        if !are_backups_managed(api, view)? {
            return Ok(None);
        }

        let own = list_stored_clusters(view)?.into_iter().filter(|(owner, _)| owner == tenant);
        let clusters = own.map(|(_, cluster)| cluster).collect();
        let order =
            Self { epoch: api.replica.status().epoch, created_at, ordered_at_ms: api.replica.wall_ms(), clusters };
        Ok(Some(put_record(&Self::key(tenant)?, &json!(order))))
    }
}

/// Whether the control plane has ever used backups of volumes, and all replicas run a release that maintains the
/// records of this module.
pub(crate) fn are_backups_managed(api: &Api, view: &View) -> Result<bool, Problem> {
    let secret: Option<Value> = Roster::setting(view, BACKUP_SECRET).map_err(refuse::internal)?;
    Ok(secret.is_some() && api.replica.is_active(Feature::BackupBudgets))
}

/// Returns the tenant and the id of each cluster that exists or can be undeleted.
pub(crate) fn list_stored_clusters(view: &View) -> Result<Vec<(String, String)>, Problem> {
    let live = directory::all(view)?.into_iter().map(|cluster| (cluster.tenant_id, cluster.id));
    let mut found: Vec<_> = live.collect();
    for (key, _) in view.revisions(&kept::prefix(DELETED_CLUSTERS)?)? {
        found.push((key.parts().namespace.to_owned(), key.parts().name.to_owned()));
    }
    Ok(found)
}

/// Whether a cluster exists or can be undeleted.
pub(crate) fn is_cluster_stored(view: &View, tenant: &str, cluster: &str) -> Result<bool, Problem> {
    let is_kept = view.revision_of(&record_key(DELETED_CLUSTERS, tenant, cluster)?)?.is_some();
    Ok(is_kept || directory::find(view, cluster)?.is_some())
}

pub(crate) fn list_backed_up_clusters(view: &View, tenant: &str) -> Result<Vec<String>, Problem> {
    list_names(view, &KeyPrefix::namespace("", "quilt.sh", BACKED_UP_CLUSTERS, tenant).map_err(refuse::internal)?)
}

pub(crate) fn is_backed_up(view: &View, tenant: &str, cluster: &str) -> Result<bool, Problem> {
    Ok(view.revision_of(&record_key(BACKED_UP_CLUSTERS, tenant, cluster)?)?.is_some())
}

/// Finds the tenant of a cluster with backups, even after the deletion of that cluster.
pub(crate) fn find_tenant(view: &View, cluster: &str) -> Result<Option<String>, Problem> {
    let all = view.revisions(&kept::prefix(BACKED_UP_CLUSTERS)?)?;
    Ok(all.iter().find(|(key, _)| key.parts().name == cluster).map(|(key, _)| key.parts().namespace.to_owned()))
}

pub(crate) fn list_names(view: &View, prefix: &KeyPrefix) -> Result<Vec<String>, Problem> {
    Ok(view.revisions(prefix)?.iter().map(|(key, _)| key.parts().name.to_owned()).collect())
}

pub(crate) async fn delete_record(api: &Api, key: &Key) -> Result<(), Problem> {
    commit(api, |_| Ok(WritePlan::commit(Vec::new(), vec![Op::delete(key)], ()))).await
}

/// Computes a transaction with `plan`, and commits it. The commit has a deadline of its own, because the deadline of
/// the calling request may have passed during a transfer of backup data.
pub(crate) async fn commit<T>(
    api: &Api,
    plan: impl FnMut(&View) -> Result<WritePlan<T>, Problem>,
) -> Result<T, Problem> {
    let committed = plan_and_commit(&api.replica, Instant::now() + DEADLINE, DryRun::Off, plan, refuse::contended);
    Ok(Box::pin(committed).await?.answer)
}
