//! [`Kept`]: the records from which deleted clusters and tenants are undeleted. They expire after [`KEPT_SECS`].

use quilt_kube_api::Api;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::commit::Change;
use quilt_kube_api::store::directory::{Cluster, DELETED_CLUSTERS};
use quilt_kube_api::store::{parse_record, read_oldest_first};
use quilt_proto::{Compare, Key, KeyPrefix, Op, Revision};
use quilt_raft::View;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::response::refuse;

pub(super) const KEPT_SECS: u64 = 24 * 3600;

/// The stored form of a deleted cluster. It counts against no tenant's storage limit, because a record is charged to
/// the tenant in its top-level field `tenant_id`, and this one has no such field.
#[derive(Serialize, Deserialize)]
pub(super) struct KeptCluster {
    pub(super) cluster: Cluster,
    /// Unix seconds.
    pub(super) deleted_at: u64,
    /// Whether the cluster was deleted together with its tenant. If so, undeleting the tenant undeletes the cluster
    /// too.
    pub(super) with_tenant: bool,
}

/// A stored record of a deleted cluster or tenant, with its store key and revision.
pub(super) struct Kept<T> {
    key: Key,
    revision: Revision,
    pub(super) value: T,
    /// When the record expires, in Unix seconds. The expiry is stored in cluster time, the clock that leaders stamp on
    /// log entries, and this value is the current time plus the cluster time that is left. So it becomes later if that
    /// clock has stood still, as it does between a backup and its restore.
    pub(super) until: u64,
}

impl<T> Kept<T> {
    pub(super) fn id(&self) -> &str {
        self.key.parts().name
    }

    pub(super) fn unchanged(&self) -> Compare {
        Compare::at(&self.key, self.revision)
    }

    /// Deletes the record, on the precondition that it is unchanged. So if an undelete, a final deletion and the
    /// record's expiry race, only the first succeeds.
    pub(super) fn remove<A>(&self, change: &mut Change<A>) {
        change.compares.push(self.unchanged());
        change.ops.push(Op::delete(&self.key));
    }
}

/// Reads the records under `prefix` that have not expired, the last deleted first.
pub(super) fn read<T: DeserializeOwned>(api: &Api, view: &View, prefix: &KeyPrefix) -> Result<Vec<Kept<T>>, Problem> {
    let now_ms = api.replica.cluster_time_ms();
    let wall_ms = api.replica.wall_ms();

    let mut found = Vec::new();
    for (key, record) in read_oldest_first(view, prefix)?.into_iter().rev() {
        if let Some(left_ms) = record.expires_at_ms.checked_sub(now_ms) {
            let (value, revision) = parse_record(&key, &record)?;
            found.push(Kept { key, revision, value, until: (wall_ms + left_ms) / 1000 });
        }
    }
    Ok(found)
}

pub(crate) fn prefix(resource: &str) -> Result<KeyPrefix, Problem> {
    KeyPrefix::resource("", "quilt.sh", resource).map_err(refuse::internal)
}

pub(super) fn list_kept_clusters(api: &Api, view: &View, tenant: &str) -> Result<Vec<Kept<KeptCluster>>, Problem> {
    let Ok(prefix) = KeyPrefix::namespace("", "quilt.sh", DELETED_CLUSTERS, tenant) else { return Ok(Vec::new()) };
    read(api, view, &prefix)
}

/// Goes through `clusters` in order, lets each one stay that still fits into `count_left` and `bytes_left`, and returns
/// those that do not fit.
pub(super) fn find_excess(
    api: &Api,
    clusters: Vec<Kept<KeptCluster>>,
    mut count_left: usize,
    mut bytes_left: i64,
) -> Vec<Kept<KeptCluster>> {
    let mut excess = Vec::new();
    for kept in clusters {
        let bytes = api.budgets.cluster_bytes(kept.id());
        if count_left > 0 && bytes <= bytes_left {
            count_left -= 1;
            bytes_left -= bytes;
        } else {
            excess.push(kept);
        }
    }

    excess
}
