//! [`ClusterOwners`]: caches which tenant owns each cluster, and each tenant's rate limit, so that counting a request
//! reads no state.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quilt_raft::View;

use super::share::Limit;
use crate::store::{directory, tenant_policy};

/// The most clusters that are cached. When it is reached, the cache is cleared.
const CLUSTERS_MAX: usize = 10_000;
const MINUTE_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(super) struct ClusterOwners {
    /// The tenant of each cluster. An entry never becomes stale, because a cluster never changes its tenant and cluster
    /// ids are not reused.
    tenants: Mutex<HashMap<String, Arc<str>>>,
    /// The limit of each tenant, cached until [`ClusterOwners::forget_limits`].
    limits: Mutex<HashMap<Arc<str>, Option<Limit>>>,
}

impl ClusterOwners {
    /// Returns the id of the cluster's tenant, or `None` if this replica does not know the cluster.
    pub(super) fn find_tenant(&self, cluster: &str, view: impl FnOnce() -> View) -> Option<Arc<str>> {
        if let Some(known) = self.tenants.lock().get(cluster) {
            return Some(Arc::clone(known));
        }

        let owner: Arc<str> = directory::find(&view(), cluster).ok()??.cluster.tenant_id.into();

        let mut known = self.tenants.lock();
        if known.len() >= CLUSTERS_MAX {
            known.clear();
        }
        known.insert(cluster.to_owned(), Arc::clone(&owner));
        Some(owner)
    }

    /// Returns the limit on the requests per minute of a tenant as a whole, which is stored in the tenant's policy.
    pub(super) fn limit(&self, tenant: &Arc<str>, view: impl FnOnce() -> View) -> Option<Limit> {
        if let Some(known) = self.limits.lock().get(tenant) {
            return *known;
        }

        let requests = tenant_policy::requests_per_minute(&view(), tenant).ok()?;
        let limit =
            requests.map(|requests| Limit { requests: requests.try_into().unwrap_or(u32::MAX), window_ms: MINUTE_MS });
        self.limits.lock().insert(Arc::clone(tenant), limit);
        limit
    }

    pub(super) fn forget_limits(&self) {
        self.limits.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quilt_proto::{ReplicaId, Txn};
    use quilt_raft::Replica;
    use serde_json::json;

    use super::*;
    use crate::store::put_record;
    use crate::store::tenant_range;

    /// Each cluster is mapped to its tenant. A lookup that finds no cluster is not cached, so the cluster is found once
    /// it exists.
    #[tokio::test]
    async fn clusters_of_a_tenant_share() {
        let replica = Replica::memory(ReplicaId(1)).await;
        let owners = ClusterOwners::default();
        assert_eq!(owners.find_tenant("a", || replica.own_view()), None);

        let clusters = [("a", "t1"), ("b", "t1"), ("c", "t2")].map(|(id, tenant)| {
            let cluster = json!({
                "id": id, "tenant_id": tenant, "name": id, "pod_cidr": "", "node_cidr_prefix": 24, "created_at": 0,
                "node_timeout_secs": 1, "placement_grace_secs": 1, "service_cidr": "", "load_balancer_cidr": "",
            });
            put_record(&tenant_range("clusters", "", id).expect("a key"), &cluster)
        });
        replica.propose(Txn::new(vec![], clusters.into()), Duration::from_secs(10)).await.expect("stored");

        let owner = |cluster| owners.find_tenant(cluster, || replica.own_view()).expect("known");
        assert_eq!([owner("a"), owner("b"), owner("c"), owner("a")], ["t1", "t1", "t2", "t1"].map(Arc::<str>::from));
        replica.shutdown().await;
    }
}
