//! [`Rounds`]: lets a background loop of the leader check all clusters again and again, in such a way that no tenant
//! waits for another. A *round* visits each tenant once, and checks that tenant's clusters.
//!
//! How long a tenant's check takes depends on the tenant's objects and webhooks. So a check that takes long continues
//! in a task of its own, and rounds skip that tenant until the check has ended.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use quilt_proto::Revision;
use quilt_raft::{ReadError, View};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::store::directory::{self, Cluster};

/// How long a round waits for the clusters of one tenant.
const TENANT_WAIT: Duration = Duration::from_millis(50);

/// A check of one cluster, with the state that it keeps between two rounds. It is dropped when the cluster is gone.
pub(super) trait ClusterCheck: Default + Send + 'static {
    /// The input that is the same for all clusters in a round.
    type Context: Clone + Send + Sync + 'static;

    fn check(&mut self, context: &Self::Context, view: &View, cluster: &Cluster) -> impl Future<Output = ()> + Send;
}

/// The checks of all clusters. Dropping this value ends the checks that are running.
#[derive(Default)]
pub(super) struct Rounds<C> {
    /// The revision at which the clusters were listed.
    listed: Option<Revision>,
    tenants: BTreeMap<String, TenantChecks<C>>,
    /// The checks that have outlasted their round.
    late: JoinSet<()>,
}

struct TenantChecks<C> {
    clusters: Arc<BTreeMap<String, Cluster>>,
    /// The checks, by the id of their cluster. The lock is held while the tenant is being checked.
    checks: Arc<Mutex<HashMap<String, C>>>,
}

impl<C: ClusterCheck> Rounds<C> {
    /// Checks each tenant whose last check has ended.
    pub(super) async fn run_round(&mut self, context: &C::Context, view: &View) -> Result<(), ReadError> {
        while self.late.try_join_next().is_some() {}
        if directory::prefix().zip(self.listed).is_none_or(|(prefix, since)| !view.is_unchanged(&prefix, since)) {
            self.set_clusters(directory::all(view)?);
            self.listed = Some(view.revision());
        }

        let mut pace = Pace::start();
        for tenant in self.tenants.values() {
            let Ok(mut checks) = Arc::clone(&tenant.checks).try_lock_owned() else { continue };
            let clusters = Arc::clone(&tenant.clusters);
            let context = context.clone();
            let view = view.clone();
            let mut checking = Box::pin(async move {
                checks.retain(|id, _| clusters.contains_key(id));
                let mut pace = Pace::start();
                for (number, (id, cluster)) in clusters.iter().enumerate() {
                    if number > 0 {
                        pace.pause().await;
                    }
                    checks.entry(id.clone()).or_default().check(&context, &view, cluster).await;
                }
            });

            let has_timed_out = timeout(TENANT_WAIT, &mut checking).await.is_err();
            if has_timed_out {
                self.late.spawn(checking);
            }
            pace.pause().await;
        }
        Ok(())
    }

    /// Waits for the checks that rounds have left running.
    pub(super) async fn finish_checks(&mut self) {
        while self.late.join_next().await.is_some() {}
    }

    fn set_clusters(&mut self, clusters: Vec<Cluster>) {
        let mut by_tenant = BTreeMap::<String, BTreeMap<String, Cluster>>::new();
        for cluster in clusters {
            by_tenant.entry(cluster.tenant_id.clone()).or_default().insert(cluster.id.clone(), cluster);
        }

        let mut known = std::mem::take(&mut self.tenants);
        for (tenant, clusters) in by_tenant {
            let checks = known.remove(&tenant).map(|known| known.checks).unwrap_or_default();
            self.tenants.insert(tenant, TenantChecks { clusters: Arc::new(clusters), checks });
        }
    }
}

/// Pauses a loop over all clusters regularly, so that requests can run on its thread. This matters most after an
/// election, when the loop has work in each cluster.
struct Pace(Instant);

impl Pace {
    const TURN: Duration = Duration::from_millis(1);

    fn start() -> Self {
        Self(Instant::now())
    }

    /// Pauses for [`Self::TURN`] once the loop has run for that long.
    async fn pause(&mut self) {
        if self.0.elapsed() >= Self::TURN {
            tokio::time::sleep(Self::TURN).await;
            self.0 = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use quilt_proto::{ReplicaId, Txn};
    use quilt_raft::Replica;
    use serde_json::json;

    use super::*;
    use crate::store::{put_record, tenant_range};

    /// Logs its cluster with the number of the check. The check of the cluster `hanging` never ends.
    #[derive(Default)]
    struct CountedCheck(usize);

    impl ClusterCheck for CountedCheck {
        type Context = Arc<parking_lot::Mutex<Vec<String>>>;

        async fn check(&mut self, log: &Self::Context, _: &View, cluster: &Cluster) {
            self.0 += 1;
            log.lock().push(format!("{} {}", cluster.id, self.0));
            if cluster.id == "hanging" {
                std::future::pending::<()>().await;
            }
        }
    }

    #[tokio::test]
    async fn a_check_that_hangs_holds_up_no_other_tenant() {
        let replica = Replica::memory(ReplicaId(1)).await;
        let mut rounds = Rounds::<CountedCheck>::default();
        let log = Arc::default();

        for id in ["hanging", "quiet", "third"] {
            let cluster = json!({
                "id": id, "tenant_id": id, "name": id, "pod_cidr": "", "node_cidr_prefix": 24, "node_timeout_secs": 1,
                "placement_grace_secs": 1, "service_cidr": "", "load_balancer_cidr": "", "created_at": 0,
            });
            let record = put_record(&tenant_range("clusters", "", id).expect("valid"), &cluster);
            replica.propose(Txn::new(vec![], vec![record]), Duration::from_secs(60)).await.expect("applied");
            rounds.run_round(&log, &replica.own_view()).await.expect("listed");
        }

        assert_eq!(*log.lock(), ["hanging 1", "quiet 1", "quiet 2", "third 1"]);
    }
}
