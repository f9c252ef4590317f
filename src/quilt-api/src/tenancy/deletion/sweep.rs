//! The leader's loops for deleted clusters. One deletes clusters whose time to live has ended. The other drops the data
//! of deleted clusters that are no longer *kept* for an undelete.
//!
//! The *directory* is the stored list of the clusters that exist. A cluster that is deleted *for good* cannot be
//! undeleted. *Cluster time* is the clock that leaders stamp on log entries.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use quilt_kube_api::Api;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::http::query::DryRun;
use quilt_kube_api::store::commit::{WritePlan, plan_and_commit};
use quilt_kube_api::store::directory::{self, Cluster, DELETED_CLUSTERS};
use quilt_kube_api::store::tenant_range;
use quilt_proto::leader_service::{Done, DropClusterRequest};
use quilt_proto::{ClusterId, Op, Revision, Txn};
use quilt_raft::{Decision, Replica, Room, View, until_next_check};
use tokio::time::Instant;

use super::clusters::plan_deletion;
use super::kept::{self, KeptCluster};
use super::{Deletion, MARKS};
use crate::request::lookup::list_clusters;
use crate::response::refuse;

const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
const DROP_INTERVAL: Duration = Duration::from_secs(10);
const DEADLINE: Duration = Duration::from_secs(10);
/// When no majority has room on its disks, kept clusters are deleted for good until they have at most this many bytes together.
/// Dropping the rest would free too little to help.
const FULL_DISK_BYTES_MAX: i64 = 16 << 20;

/// Runs both loops whenever this replica leads, until `stop` completes.
pub async fn sweep_clusters(api: Arc<Api>, stop: impl Future<Output = ()>) {
    let api = &*api;
    let lead = |_| async move {
        tokio::join!(keep_expiring(api), keep_dropping(api));
    };
    api.replica.while_leading(stop, lead).await;
}

async fn keep_expiring(api: &Api) {
    let mut expiring = Expiring::default();
    loop {
        tokio::time::sleep(until_next_check(EXPIRY_INTERVAL)).await;
        if let Err(error) = expiring.delete_due(api, api.replica.cluster_time_ms()).await {
            tracing::warn!(%error, "cannot delete a cluster whose time to live has ended; retrying later");
        }
    }
}

async fn keep_dropping(api: &Api) {
    loop {
        tokio::time::sleep(DROP_INTERVAL).await;

        // Whether writes are refused does not decide this: they also are while one voter is full and another restarts.
        let members = api.replica.status().members;
        let voters = || members.iter().filter(|member| member.voter);
        let is_full =
            2 * voters().filter(|voter| voter.disk_room > Some(Room::Enough)).count() >= voters().count().max(1);
        let shrunk = if is_full { shrink_kept(api, FULL_DISK_BYTES_MAX).await } else { Ok(()) };

        let dropped = finish_drops(&api.replica, &api.replica.own_view()).await;
        if let Err(error) = dropped.and(shrunk) {
            tracing::warn!(%error, "cannot drop the data of deleted clusters; retrying later");
        }
    }
}

/// The clusters that have a time to live, and the revision at which the directory was read.
#[derive(Default)]
pub(crate) struct Expiring {
    clusters: Vec<Cluster>,
    listed: Option<Revision>,
}

impl Expiring {
    /// Deletes the clusters whose time to live has ended at the cluster time `now_ms`.
    pub(crate) async fn delete_due(&mut self, api: &Api, now_ms: u64) -> Result<(), Problem> {
        let view = api.replica.own_view();
        let is_outdated =
            directory::prefix().zip(self.listed).is_none_or(|(prefix, listed)| !view.is_unchanged(&prefix, listed));
        if is_outdated {
            self.clusters = list_clusters(&view, |cluster| cluster.expiry.is_some())?;
        }
        self.listed = Some(view.revision());

        for cluster in &self.clusters {
            if cluster.expiry.is_some_and(|expiry| expiry.cluster_ms <= now_ms) {
                // Keeping the cluster for an undelete stores a new record, which a full disk refuses. In that case the
                // cluster is deleted for good.
                match delete_expired(api, cluster, Some(api.replica.wall_ms() / 1000)).await {
                    Err(problem) if problem.is_disk_full() => delete_expired(api, cluster, None).await?,
                    other => other?,
                }
            }
        }
        Ok(())
    }
}

async fn delete_expired(api: &Api, cluster: &Cluster, keep_since: Option<u64>) -> Result<(), Problem> {
    let plan = |view: &View| match directory::find(view, &cluster.id)? {
        // Check the expiry again, because the cluster may have been deleted and undeleted meanwhile, which removes its
        // expiry.
        Some(entry) if entry.cluster.expiry.is_some() => {
            plan_deletion(api, view, &entry, keep_since).map(WritePlan::Commit)
        }
        _ => Ok(WritePlan::Unchanged(Vec::new())),
    };

    let until = Instant::now() + DEADLINE;
    let outcome = plan_and_commit(&api.replica, until, DryRun::Off, plan, refuse::contended).await?;
    if outcome.last.is_some() {
        tracing::info!(
            cluster = cluster.id,
            tenant = cluster.tenant_id,
            "deleted a cluster: its time to live has ended"
        );
    }
    Ok(())
}

/// Deletes the largest kept clusters for good, until the rest have at most `bytes_max` together.
pub(crate) async fn shrink_kept(api: &Api, bytes_max: i64) -> Result<(), Problem> {
    let mut all = kept::read::<KeptCluster>(api, &api.replica.own_view(), &kept::prefix(DELETED_CLUSTERS)?)?;
    all.sort_by_cached_key(|kept| api.budgets.cluster_bytes(kept.id()));

    for excess in kept::find_excess(api, all, usize::MAX, bytes_max) {
        let mut deletion = Deletion { compares: Vec::new(), ops: Vec::new(), answer: Vec::new() };
        excess.delete_for_good(&mut deletion);
        let decision = api.replica.propose(Txn::new(deletion.compares, deletion.ops), DEADLINE).await?;
        if matches!(decision, Decision::Applied { .. }) {
            let cluster = excess.id();
            let tenant = &excess.value.cluster.tenant_id;
            tracing::warn!(cluster, tenant, "a disk is nearly full: a deleted cluster can no longer be undeleted");
        }
    }
    Ok(())
}

/// Drops the data of the clusters that are deleted for good in `view`. Such a deletion is final, so a stale `view` does
/// no harm.
pub(crate) async fn finish_drops(replica: &Replica, view: &View) -> Result<(), Problem> {
    let kept = view.revisions(&kept::prefix(DELETED_CLUSTERS)?)?;
    let kept: HashSet<&str> = kept.iter().map(|(key, _)| key.parts().name).collect();

    for (mark, _) in view.revisions(&kept::prefix(MARKS)?)? {
        let cluster = mark.parts().name;
        if !kept.contains(cluster) {
            drop_data(replica, cluster, DEADLINE).await;
        }
    }
    Ok(())
}

/// Drops the data of a cluster that is neither in the directory nor kept. Then deletes the cluster's *mark*, the record
/// which says that its data has yet to be dropped. After an error, [`finish_drops`] tries again.
pub(crate) async fn drop_data(replica: &Replica, cluster: &str, deadline: Duration) {
    let request = DropClusterRequest { cluster: cluster.to_owned() };
    if let Err(error) = replica.request_leader(&request, deadline).await {
        tracing::warn!(%error, cluster, "cannot delete the data of a deleted cluster; retrying later");
        return;
    }

    if let Some(key) = tenant_range(MARKS, "", cluster)
        && let Err(error) = replica.propose(Txn::new(vec![], vec![Op::delete(&key)]), deadline).await
    {
        tracing::debug!(?error, cluster, "cannot delete the record of a finished cluster deletion; retrying later");
    }
}

/// Answers the requests of [`drop_data`] on this replica.
pub(crate) fn serve_drops(replica: &Replica) {
    let own = replica.clone();
    replica.serve_requests(move |DropClusterRequest { cluster }| {
        let replica = own.clone();
        async move {
            replica.admin().drop_cluster(ClusterId(cluster)).await.map_err(|error| error.to_string())?;
            Ok(Done {})
        }
    });
}
