//! The leader's part: empties the trash, measures the backups of each tenant, and purges those of deleted tenants.
//!
//! Each step can be repeated, and a record goes only after its files. So a bucket that is down only delays the work.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, future, stream};
use quilt_kube_api::Api;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::tenant_policy::BACKUP_ACCOUNTS;
use quilt_raft::View;

use super::account::{self, Account, check_tenant_is_active};
use super::layout::{self, Day, Namespace};
use super::records::{self, BACKED_UP_CLUSTERS, PURGE_ORDERS, PurgeOrder};
use super::removal::delete_files;
use super::store::{BackupStore, read_text};
use crate::deletion::tenants::DELETED_TENANTS;
use crate::deletion::{kept, record_key};

const INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
const HOUR_MS: u64 = 3_600_000;
const TENANTS_AT_ONCE: usize = 4;
/// The owner of a directory whose namespace was deleted before owners were recorded.
const NO_OWNER: &str = "none";

/// Works whenever this replica leads, until `stop` completes.
pub async fn sweep_backups(api: Arc<Api>, store: Arc<dyn BackupStore>, stop: impl Future<Output = ()>) {
    let api = &*api;
    let store = &*store;
    let lead = |_| async move {
        let mut schedule = SweepSchedule::default();
        loop {
            tokio::time::sleep(INTERVAL).await;
            let sweep = Sweep { api, store, epoch: api.replica.status().epoch, now_ms: api.replica.wall_ms() };
            if let Err(error) = sweep.run(&mut schedule).await {
                tracing::warn!(%error, "cannot measure or purge the backups of volumes; retrying later");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    };
    api.replica.while_leading(stop, lead).await;
}

/// What this leader has done in the current hour.
#[derive(Default)]
pub(crate) struct SweepSchedule {
    began_at_ms: Option<u64>,
    purged: HashSet<String>,
}

/// One round of the work that is due.
#[derive(Clone, Copy)]
pub(crate) struct Sweep<'a> {
    pub(crate) api: &'a Api,
    pub(crate) store: &'a dyn BackupStore,
    pub(crate) epoch: u64,
    /// Wall time.
    pub(crate) now_ms: u64,
}

impl Sweep<'_> {
    /// An error with one tenant does not keep the others waiting.
    pub(crate) async fn run(self, schedule: &mut SweepSchedule) -> Result<(), Problem> {
        if !records::are_backups_managed(self.api, &self.view())? {
            return Ok(());
        }
        match self.store.open().await {
            Err(no_bucket) if no_bucket.code() == 409 => return Ok(()),
            opened => drop(opened?),
        }

        if self.is_due(schedule.began_at_ms) {
            self.record_earlier_clusters().await?;
            *schedule = SweepSchedule { began_at_ms: Some(self.now_ms), purged: HashSet::new() };
        }

        let accounts = records::list_names(&self.view(), &kept::prefix(BACKUP_ACCOUNTS)?)?;
        let swept = stream::iter(accounts).map(|tenant| self.sweep_tenant(tenant));
        let mut results: Vec<_> = swept.buffer_unordered(TENANTS_AT_ONCE).collect().await;

        for tenant in records::list_names(&self.view(), &kept::prefix(PURGE_ORDERS)?)? {
            let order = read_final_order(&self.view(), &tenant)?;
            let Some(order) = order.filter(|_| !schedule.purged.contains(&tenant)) else { continue };
            match self.purge_tenant(&tenant, order).await {
                Ok(()) => drop(schedule.purged.insert(tenant)),
                failed => results.push(failed),
            }
        }
        results.into_iter().collect()
    }

    fn view(self) -> View {
        self.api.replica.own_view()
    }

    fn is_due(self, last_ms: Option<u64>) -> bool {
        last_ms.is_none_or(|last_ms| self.now_ms.abs_diff(last_ms) >= HOUR_MS)
    }

    /// Records the clusters whose backups the state does not know: release 0.4.0 wrote them, or the state was restored.
    async fn record_earlier_clusters(self) -> Result<(), Problem> {
        let in_bucket = BTreeSet::from_iter(self.store.list_directories(String::new()).await?);
        for (tenant, cluster) in records::list_stored_clusters(&self.view())? {
            if in_bucket.contains(&cluster) && !records::is_backed_up(&self.view(), &tenant, &cluster)? {
                let plan = |view: &View| Account::read(view, &tenant)?.plan_with_cluster(view, &tenant, &cluster);
                records::commit(self.api, plan).await?;
            }
        }
        Ok(())
    }

    async fn sweep_tenant(self, tenant: String) -> Result<(), Problem> {
        let exists = self.view().revision_of(&record_key("tenants", "", &tenant)?)?.is_some();
        if !exists || !self.is_due(Account::read(&self.view(), &tenant)?.measured_at_ms) {
            return Ok(());
        }

        let today = Day::of(self.now_ms);
        self.store.write(format!(".tenants/{tenant}/{}", self.epoch), vec![today.0.to_string().into()]).await?;

        for cluster in records::list_backed_up_clusters(&self.view(), &tenant)? {
            if records::is_cluster_stored(&self.view(), &tenant, &cluster)? {
                self.record_earlier_owners(&cluster).await?;
            }
            // The owner of a disabled tenant could not undelete anything.
            if check_tenant_is_active(&self.view(), &tenant).is_ok() {
                let expired = self.store.list(cluster).try_filter(move |file| {
                    future::ready(layout::find_deletion_day(&file.path).is_some_and(|day| day.is_expired(today)))
                });
                delete_files(self.store, expired.boxed()).await?;
            }
        }
        account::measure(self.api, self.store, &tenant, self.now_ms).await
    }

    /// Gives each directory of release 0.4.0 to the namespace that has its name now.
    async fn record_earlier_owners(self, cluster: &str) -> Result<(), Problem> {
        for name in self.store.list_directories(cluster.to_owned()).await? {
            if layout::namespace_of(&name) == name && layout::read_owner(self.store, cluster, &name).await?.is_none() {
                let namespace = Namespace::find(&self.view(), cluster, &name)?;
                let uid = namespace.as_ref().map_or(NO_OWNER, |namespace| &namespace.uid);
                layout::write_owner(self.store, cluster, &name, uid).await?;
            }
        }
        Ok(())
    }

    async fn purge_tenant(self, tenant: &str, order: PurgeOrder) -> Result<(), Problem> {
        let recorded = records::list_backed_up_clusters(&self.view(), tenant)?;
        let clusters = BTreeSet::from_iter(order.clusters.into_iter().chain(recorded.clone()));
        let mut remaining = self.store.list_directories(String::new()).await?;
        remaining.retain(|cluster| clusters.contains(cluster));

        self.store.delete(format!(".tenants/{tenant}/{}", self.epoch)).await?;
        if self.is_used_elsewhere(tenant).await? {
            tracing::info!(
                tenant,
                "the backups of a deleted tenant stay for now: another epoch has had it within a week"
            );
            return Ok(());
        }
        if order.epoch != self.epoch && !remaining.is_empty() {
            tracing::warn!(
                tenant,
                clusters = remaining.join(","),
                "this tenant was deleted before the restore, so its backups stay; quiltd backup volume erase removes them"
            );
            return Ok(());
        }

        for cluster in remaining {
            let purged = delete_files(self.store, self.store.list(cluster.clone())).await?;
            tracing::info!(tenant, cluster, bytes = purged.bytes, "purged the backups of a deleted tenant");
        }
        delete_files(self.store, self.store.list(format!(".tenants/{tenant}"))).await?;

        // A file that was admitted just before the deletion may still appear.
        if !self.is_due(Some(order.ordered_at_ms)) {
            return Ok(());
        }
        for cluster in recorded {
            records::delete_record(self.api, &record_key(BACKED_UP_CLUSTERS, tenant, &cluster)?).await?;
        }
        records::delete_record(self.api, &record_key(BACKUP_ACCOUNTS, "", tenant)?).await?;
        records::delete_record(self.api, &PurgeOrder::key(tenant)?).await
    }

    /// A control plane that was restored for a rehearsal has the tenants and the bucket of one that still runs.
    async fn is_used_elsewhere(self, tenant: &str) -> Result<bool, Problem> {
        let mut files = self.store.list(format!(".tenants/{tenant}"));
        while let Some(file) = files.try_next().await? {
            let text = read_text(self.store, file.path).await?.unwrap_or_default();
            if !Day::parse(&text).is_some_and(|day| day.is_expired(Day::of(self.now_ms))) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Returns the order for a tenant that can no longer be undeleted. That is final, so `view` may be of any age.
fn read_final_order(view: &View, tenant: &str) -> Result<Option<PurgeOrder>, Problem> {
    for resource in ["tenants", DELETED_TENANTS] {
        if view.revision_of(&record_key(resource, "", tenant)?)?.is_some() {
            return Ok(None);
        }
    }
    PurgeOrder::read(view, tenant)
}
