//! The leader's hourly maintenance of the S3 bucket that holds the volume backups. [`SweepJob`] lists its four jobs.
//!
//! The *epoch* of a control plane is 0 at first. When the control plane is restored from a backup of its state, the
//! epoch becomes the Unix time of that restore in microseconds. Control planes in other epochs may use the same bucket.
//!
//! A *round* is one run of a job, and does a limited amount of work for each tenant. Each PersistentVolumeClaim has a
//! restic *repository* in the bucket. The repository's *trash* has its deleted files, which can be undeleted for a
//! week. The *owner* of a directory in the bucket is the namespace whose backups it has.
//!
//! The replicated state has records that say which clusters and tenants have backups. Such a record is deleted only
//! after the files of those backups, and each step can be repeated. So a bucket that is down only delays the work.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, future, stream};
use quilt_kube_api::Api;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::tenant_policy::BACKUP_ACCOUNTS;
use quilt_raft::View;

use super::account::{self, Account, check_tenant_is_active};
use super::layout::{self, Day, Namespace};
use super::lineage::Lineage;
use super::notes::{self, Note};
use super::owners::Owners;
use super::removal::{delete_files, locate_referring_files};
use super::selection::list_trash;
use super::store::BackupStore;
use crate::tenancy::backup_records::{self, BACKED_UP_CLUSTERS, PURGE_ORDERS, PurgeOrder};
use crate::tenancy::deletion::tenants::DELETED_TENANTS;
use crate::tenancy::deletion::{kept, record_key};

const INTERVAL: Duration = Duration::from_secs(10);
/// Work that has failed is not tried again for this long.
const RETRY_MS: u64 = 60_000;
const HOUR_MS: u64 = 3_600_000;
const TENANTS_AT_ONCE: usize = 4;
/// The maximum number of files of one tenant that a round deletes.
pub(crate) const FILES_PER_ROUND: usize = 1_000;
/// A round gives up on a tenant after this many failures to empty the trash of a repository, or to record the owner of
/// a directory. Each failure can take as long as a timeout.
const FAILURES_PER_ROUND: usize = 8;
/// The value that is recorded as the owner of a directory whose namespace was deleted before owners were recorded.
const NO_OWNER: &str = "none";

/// Runs all jobs whenever this replica leads, until `stop` completes.
pub async fn sweep_backups(api: Arc<Api>, store: Arc<dyn BackupStore>, stop: impl Future<Output = ()>) {
    let api = &*api;
    let store = &*store;

    let repeat = |job| async move {
        let mut schedule = SweepSchedule::default();
        loop {
            let sweep = Sweep { api, store, epoch: api.replica.status().epoch, now_ms: api.replica.wall_ms() };
            if let Err(error) = sweep.run(job, &mut schedule).await {
                tracing::warn!(%error, ?job, "cannot maintain the backups of volumes; retrying later");
            }
            tokio::time::sleep(INTERVAL).await;
        }
    };

    let lead = |_| async move {
        let _: Vec<()> = future::join_all(SweepJob::ALL.map(repeat)).await;
    };
    api.replica.while_leading(stop, lead).await;
}

/// A job of the maintenance. Each job has its own rounds, so that none waits for another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SweepJob {
    /// Notes in the bucket which tenants this epoch has, so that other epochs do not delete their backups.
    WriteNotes,
    /// Records which namespace owns each directory that quiltd 0.4.0 has written.
    PresumeOwners,
    /// Deletes old files from the trash, and measures the size of each tenant's backups.
    ExpireAndMeasure,
    /// Deletes the backups of tenants that are deleted for good.
    Purge,
}

impl SweepJob {
    pub(crate) const ALL: [Self; 4] = [Self::WriteNotes, Self::PresumeOwners, Self::ExpireAndMeasure, Self::Purge];
}

/// This leader's progress with one job in the current hour. It is kept only in memory, so a new leader, or a restored
/// control plane, runs the job at once and does not wait for the end of the hour.
#[derive(Default)]
pub(crate) struct SweepSchedule {
    began_at_ms: Option<u64>,
    opening_failed_at_ms: Option<u64>,
    has_recorded_clusters: bool,
    recording_failed_at_ms: Option<u64>,
    /// The tenants that are done for this hour, each with whether it was active (neither disabled nor deleted). If that
    /// changes, the job runs for the tenant again.
    finished: HashSet<(String, bool)>,
    failed_at_ms: HashMap<String, u64>,
}

#[derive(Clone, Copy)]
enum SweepProgress {
    /// Nothing is left for this hour.
    Finished,
    /// The next round continues.
    Unfinished,
}

/// One round of the work that is due.
#[derive(Clone, Copy)]
pub(crate) struct Sweep<'a> {
    pub(crate) api: &'a Api,
    pub(crate) store: &'a dyn BackupStore,
    pub(crate) epoch: u64,
    /// The wall-clock time, in Unix milliseconds.
    pub(crate) now_ms: u64,
}

impl Sweep<'_> {
    /// Runs one round of a job for all tenants that are due. An error with one tenant does not keep the other tenants
    /// waiting.
    pub(crate) async fn run(self, job: SweepJob, schedule: &mut SweepSchedule) -> Result<(), Problem> {
        if self.must_wait(schedule.opening_failed_at_ms) {
            return Ok(());
        }

        let opened = self.open_bucket().await;
        schedule.opening_failed_at_ms = opened.is_err().then_some(self.now_ms);
        if !opened? {
            return Ok(());
        }

        if job == SweepJob::WriteNotes {
            Lineage::record(self.api, self.epoch).await?;
        }

        if self.is_due(schedule.began_at_ms) {
            *schedule = SweepSchedule { began_at_ms: Some(self.now_ms), ..SweepSchedule::default() };
        }

        // The jobs work on the clusters that the replicated state records as having backups, and the bucket can have
        // more (see `record_earlier_clusters`). Each job records the missing clusters itself. If it left that to
        // another job, it could finish a tenant for this hour before all the tenant's clusters are recorded.
        let lacks_clusters = job != SweepJob::Purge && !schedule.has_recorded_clusters;
        let mut outcome = Ok(());
        if lacks_clusters && !self.must_wait(schedule.recording_failed_at_ms) {
            outcome = self.record_earlier_clusters().await;
            schedule.has_recorded_clusters = outcome.is_ok();
            schedule.recording_failed_at_ms = outcome.is_err().then_some(self.now_ms);
        }

        let resource = if job == SweepJob::Purge { PURGE_ORDERS } else { BACKUP_ACCOUNTS };
        let tenants = backup_records::list_names(&self.view(), &kept::prefix(resource)?)?;
        let mut due: Vec<_> = tenants.iter().map(|tenant| (tenant.clone(), self.is_active(tenant))).collect();
        schedule.failed_at_ms.retain(|_, at_ms| self.must_wait(Some(*at_ms)));
        due.retain(|entry| !schedule.finished.contains(entry) && !schedule.failed_at_ms.contains_key(&entry.0));

        let swept = stream::iter(due).map(|entry| async move { (self.sweep_tenant(job, &entry.0).await, entry) });
        let results: Vec<_> = swept.buffer_unordered(TENANTS_AT_ONCE).collect().await;

        for (result, entry) in results {
            match result {
                Ok(SweepProgress::Finished) => {
                    schedule.finished.insert(entry);
                }
                Ok(SweepProgress::Unfinished) => {}
                Err(problem) => {
                    schedule.failed_at_ms.insert(entry.0, self.now_ms);
                    outcome = Err(problem);
                }
            }
        }
        outcome
    }

    /// Returns whether there is a bucket with backups to maintain.
    async fn open_bucket(self) -> Result<bool, Problem> {
        if !backup_records::are_backups_managed(self.api, &self.view())? {
            return Ok(false);
        }

        match self.store.open().await {
            Err(no_bucket) if no_bucket.code() == 409 => Ok(false),
            opened => opened.map(|keys| !keys.is_read_only),
        }
    }

    fn is_active(self, tenant: &str) -> bool {
        check_tenant_is_active(&self.view(), tenant).is_ok()
    }

    fn view(self) -> View {
        self.api.replica.own_view()
    }

    fn is_due(self, last_ms: Option<u64>) -> bool {
        last_ms.is_none_or(|last_ms| self.now_ms.abs_diff(last_ms) >= HOUR_MS)
    }

    fn must_wait(self, failed_at_ms: Option<u64>) -> bool {
        failed_at_ms.is_some_and(|at_ms| self.now_ms.abs_diff(at_ms) < RETRY_MS)
    }

    /// Rotates `items` by an offset taken from the clock, so that each round begins with another item. Otherwise items
    /// that always fail could end every round before it reaches the later ones.
    fn rotate<T>(self, items: &mut [T]) {
        let first = usize::try_from(self.now_ms).unwrap_or_default() % items.len().max(1);
        items.rotate_left(first);
    }

    /// Records the clusters that have backups in the bucket, but no record of that in the replicated state. That
    /// happens if quiltd 0.4.0 wrote the backups, or if the state was restored.
    async fn record_earlier_clusters(self) -> Result<(), Problem> {
        let in_bucket = BTreeSet::from_iter(self.store.list_directories(String::new()).await?);
        for (tenant, cluster) in backup_records::list_stored_clusters(&self.view())? {
            if in_bucket.contains(&cluster) && !backup_records::is_backed_up(&self.view(), &tenant, &cluster)? {
                let plan = |view: &View| Account::read(view, &tenant)?.plan_with_cluster(view, &tenant, &cluster);
                backup_records::commit(self.api, plan).await?;
            }
        }
        Ok(())
    }

    async fn sweep_tenant(self, job: SweepJob, tenant: &str) -> Result<SweepProgress, Problem> {
        let order = read_final_order(&self.view(), tenant)?;
        let exists = self.view().revision_of(&record_key("tenants", "", tenant)?)?.is_some();
        match (job, order) {
            (SweepJob::WriteNotes, None) => self.write_notes(tenant).await,
            (SweepJob::PresumeOwners, None) if exists => self.presume_earlier_owners(tenant).await,
            (SweepJob::ExpireAndMeasure, None) if exists => self.expire_and_measure(tenant).await,
            (SweepJob::Purge, Some(order)) => self.purge_tenant(tenant, order).await,
            _ => Ok(SweepProgress::Unfinished),
        }
    }

    async fn write_notes(self, tenant: &str) -> Result<SweepProgress, Problem> {
        let today = Day::from_wall_ms(self.now_ms);
        Note::Epoch(self.epoch).write(self.store, tenant, today).await?;
        if !self.is_active(tenant) {
            Note::Inactive.write(self.store, tenant, today).await?;
        }
        Ok(SweepProgress::Finished)
    }

    async fn expire_and_measure(self, tenant: &str) -> Result<SweepProgress, Problem> {
        let clusters = backup_records::list_backed_up_clusters(&self.view(), tenant)?;
        let progress = self.expire_trash(tenant, &clusters).await;

        let is_finished = matches!(progress, Ok(SweepProgress::Finished));
        if is_finished || self.is_due(Account::read(&self.view(), tenant)?.measured_at_ms) {
            account::measure(self.api, self.store, tenant, self.epoch, self.now_ms).await?;
        }
        progress
    }

    /// Deletes the expired trash of all repositories. If a file cannot be deleted, the rest of its repository's trash
    /// stays, since the file may refer to other files there, and would be useless without them after an undelete. The
    /// trash of the other repositories is still deleted.
    async fn expire_trash(self, tenant: &str, clusters: &[String]) -> Result<SweepProgress, Problem> {
        let mut files_left = FILES_PER_ROUND;
        let mut failures = 0;
        let mut outcome = Ok(SweepProgress::Finished);

        let mut repositories = self.list_repositories(clusters).await?;
        self.rotate(&mut repositories);

        for repository in repositories {
            if let Err(error) = self.expire_repository(tenant, &repository, &mut files_left).await {
                tracing::warn!(%error, tenant, repository, "cannot empty the trash of a repository");
                failures += 1;
                outcome = Err(error);
            }
            if files_left == 0 || failures == FAILURES_PER_ROUND {
                return outcome.and(Ok(SweepProgress::Unfinished));
            }
        }
        outcome
    }

    async fn expire_repository(self, tenant: &str, repository: &str, files_left: &mut usize) -> Result<(), Problem> {
        let expired = self.list_expired_trash(repository).await?;
        if !expired.is_empty() && !self.is_trash_held(tenant).await? {
            self.delete_directories(expired, files_left).await?;
        }
        Ok(())
    }

    /// Whether expired files must stay in the trash. They stay for a week after a restore of the control plane. They
    /// also stay while the tenant is disabled or deleted in any epoch, and for a week after that, so that the tenant
    /// has time to undelete them.
    async fn is_trash_held(self, tenant: &str) -> Result<bool, Problem> {
        let today = Day::from_wall_ms(self.now_ms);
        let is_newly_restored = !Day::from_wall_ms(self.epoch / 1_000).is_expired(today);
        Ok(is_newly_restored || !self.is_active(tenant) || Note::Inactive.is_recent(self.store, tenant, today).await?)
    }

    async fn list_repositories(self, clusters: &[String]) -> Result<Vec<String>, Problem> {
        let mut repositories = Vec::new();
        for cluster in clusters {
            for directory in self.store.list_directories(cluster.clone()).await? {
                let claims = self.store.list_directories(format!("{cluster}/{directory}")).await?;
                repositories.extend(claims.iter().map(|claim| format!("{cluster}/{directory}/{claim}")));
            }
        }
        Ok(repositories)
    }

    /// Returns the expired directories in a repository's trash, in the order in which they must be deleted.
    async fn list_expired_trash(self, repository: &str) -> Result<Vec<String>, Problem> {
        let mut days = list_trash(self.store, repository).await?;
        days.retain(|path| {
            Day::from_trash_path(path).is_some_and(|day| day.is_expired(Day::from_wall_ms(self.now_ms)))
        });
        Ok([locate_referring_files(&days), days].concat())
    }

    /// Deletes up to `files_left` files from the directories. Each attempt is subtracted from `files_left`, because a
    /// deletion that fails may still take effect.
    async fn delete_directories(self, directories: Vec<String>, files_left: &mut usize) -> Result<(), Problem> {
        for directory in directories {
            let files = self.store.list(directory).take(*files_left).inspect_ok(|_| *files_left -= 1).boxed();
            delete_files(self.store, files).await?;
            if *files_left == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Records an owner for each directory that quiltd 0.4.0 has written: the namespace that now has the directory's
    /// name. That record is valid only in this epoch.
    ///
    /// Until the record exists, a namespace that is deleted and created again under that name would get the backups of
    /// its predecessor. The work is therefore urgent, and after a failure with one directory it goes on with the
    /// others.
    async fn presume_earlier_owners(self, tenant: &str) -> Result<SweepProgress, Problem> {
        let mut directories = self.list_plain_directories(tenant).await?;
        self.rotate(&mut directories);

        let mut failures = 0;
        let mut outcome = Ok(SweepProgress::Finished);
        for (cluster, namespace) in directories {
            if let Err(error) = self.presume_owner(&cluster, &namespace).await {
                tracing::warn!(%error, tenant, cluster, namespace, "cannot record the owner of a directory");
                failures += 1;
                outcome = Err(error);
            }
            if failures == FAILURES_PER_ROUND {
                break;
            }
        }
        outcome
    }

    /// Returns the cluster and the name of each directory that is called `NAMESPACE` and not `NAMESPACE_UID`. It covers
    /// only clusters that exist or can be undeleted.
    async fn list_plain_directories(self, tenant: &str) -> Result<Vec<(String, String)>, Problem> {
        let clusters = backup_records::list_backed_up_clusters(&self.view(), tenant)?;

        let mut directories = Vec::new();
        for cluster in clusters {
            if !backup_records::is_cluster_stored(&self.view(), tenant, &cluster)? {
                continue;
            }

            let mut names = self.store.list_directories(cluster.clone()).await?;
            names.retain(|name| layout::namespace_name(name) == name);
            directories.extend(names.into_iter().map(|name| (cluster.clone(), name)));
        }
        Ok(directories)
    }

    async fn presume_owner(self, cluster: &str, name: &str) -> Result<(), Problem> {
        let owners = Owners::read(self.store, cluster, name, self.epoch).await?;
        if owners.is_known() {
            return Ok(());
        }

        let namespace = Namespace::find(&self.view(), cluster, name)?;
        let uid = namespace.map_or_else(|| NO_OWNER.to_owned(), |namespace| namespace.uid);
        owners.presume(self.store, uid).await
    }

    async fn purge_tenant(self, tenant: &str, order: PurgeOrder) -> Result<SweepProgress, Problem> {
        let recorded = backup_records::list_backed_up_clusters(&self.view(), tenant)?;
        let clusters = BTreeSet::from_iter([order.clusters.as_slice(), &recorded].concat());
        let mut remaining = Vec::new();
        for cluster in clusters {
            if self.store.list(cluster.clone()).try_next().await?.is_some() {
                remaining.push(cluster);
            }
        }

        let clusters = remaining.join(",");
        if order.is_inherited(self.epoch) && !remaining.is_empty() {
            tracing::warn!(
                tenant,
                clusters,
                "this deleted tenant is older than the last restore, so its backups stay; if no other control plane needs them, \
                 run 'quiltd backup volume erase --cluster ID --all-claims --which all' for each cluster"
            );
            return Ok(SweepProgress::Finished);
        }
        if self.is_used_elsewhere(tenant).await? {
            tracing::info!(
                tenant,
                "the backups of a deleted tenant stay for now: another epoch has had it within a week"
            );
            return Ok(SweepProgress::Finished);
        }

        remaining.push(notes::locate_notes(tenant));
        let mut files_left = FILES_PER_ROUND;
        self.delete_directories(remaining, &mut files_left).await?;
        if files_left == 0 {
            return Ok(SweepProgress::Unfinished);
        }
        if !clusters.is_empty() {
            tracing::info!(tenant, clusters, "purged the backups of a deleted tenant");
        }

        // Delete the tenant's records in the replicated state only in a round at least an hour after the tenant's
        // deletion. An upload that was accepted just before that deletion may still add its file, and without the
        // records no round would look at the tenant's files again.
        if self.is_due(Some(order.ordered_at_ms)) {
            for cluster in recorded {
                backup_records::delete_record(self.api, &record_key(BACKED_UP_CLUSTERS, tenant, &cluster)?).await?;
            }
            backup_records::delete_record(self.api, &record_key(BACKUP_ACCOUNTS, "", tenant)?).await?;
            backup_records::delete_record(self.api, &PurgeOrder::key(tenant)?).await?;
        }
        Ok(SweepProgress::Finished)
    }

    /// Whether a control plane in another epoch has had the tenant within the last week. A control plane that was
    /// restored from this one may have taken the tenant over.
    async fn is_used_elsewhere(self, tenant: &str) -> Result<bool, Problem> {
        for epoch in notes::list_epochs(self.store, tenant).await? {
            if epoch != self.epoch
                && Note::Epoch(epoch).is_recent(self.store, tenant, Day::from_wall_ms(self.now_ms)).await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Returns the stored order to delete a tenant's backups, if the tenant can no longer be undeleted. Such a deletion is
/// final, so a stale `view` does no harm.
fn read_final_order(view: &View, tenant: &str) -> Result<Option<PurgeOrder>, Problem> {
    for resource in ["tenants", DELETED_TENANTS] {
        if view.revision_of(&record_key(resource, "", tenant)?)?.is_some() {
            return Ok(None);
        }
    }
    PurgeOrder::read(view, tenant)
}
