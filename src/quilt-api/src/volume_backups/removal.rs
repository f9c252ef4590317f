//! `POST /api/clusters/{c}/volume-backups/undelete` and `.../erase`: bring back deleted volume backups, or remove
//! backups for good.
//!
//! The caller is an operator, or a user with the role `Owner`. Deleted files stay in a directory, the *trash*, for a
//! week. A request that is interrupted continues when it is repeated.
//!
//! The backups of each PersistentVolumeClaim are in a restic *repository* in an S3 bucket.

use futures::stream::BoxStream;
use futures::{TryFutureExt, TryStreamExt, future};
use quilt_api_types::volume_backups::{BackupSet, ChangedBackups, EraseBackups, STATUS, UndeleteBackups};
use quilt_kube_api::access::authn::Role;
use quilt_kube_api::gate;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::{PERSISTENT_VOLUME_CLAIMS, directory};
use quilt_objects::codec::record::put_back;
use quilt_proto::Compare;
use quilt_raft::{Feature, View};
use quilt_shares::allowance;
use quilt_values::field;
use serde_json::{Map, Value};

use super::deadline::read_bound_pair;
use super::layout::{CATALOG, Day, TRASH, namespace_name};
use super::selection::{Selection, authorize, list_trash};
use super::store::{BackupStore, StoredFile};
use super::{BackupState, account, conflict, open_store};
use crate::request::call::Call;
use crate::request::fields;
use crate::response::refuse;
use crate::response::reply::Reply;
use crate::tenancy::backup_records;

const FILES_AT_ONCE: usize = 4;

async fn open_managed_store<'a>(backups: &'a BackupState, call: &Call<'_>) -> Result<&'a dyn BackupStore, Problem> {
    let (store, keys) = open_store(backups, call).await?;
    keys.check_writable()?;
    if !call.replica().is_active(Feature::BackupBudgets) {
        return Err(conflict("this needs feature level 4").hint("finish the upgrade of all replicas"));
    }
    Ok(&**store)
}

pub(crate) async fn undelete(
    backups: &BackupState,
    call: &Call<'_>,
    cluster: &str,
    is_admin: bool,
    body: &Map<String, Value>,
) -> Result<Reply, Problem> {
    let UndeleteBackups { namespace, claim } = fields::read(body)?;
    let access = call.read(|view| authorize(call, view, cluster, is_admin, Role::Owner)).await?;
    let selection = Selection::new(cluster, namespace.as_deref(), claim.as_deref())?;
    let store = open_managed_store(backups, call).await?;
    let _room = backups.transfers.wait_for_room(&access.holder).await?;

    let today = Day::from_wall_ms(call.replica().wall_ms());
    let mut total = ChangedFiles::default();
    for repository in selection.require_repositories(call, store, &access).await? {
        let days = list_trash(store, &repository.path).await?;
        // In this order, each file is restored after the files that it refers to.
        for kind in ["data", "index", CATALOG, "snapshots"] {
            for day in &days {
                let bring_back = |path| undelete_file(store, path, day, &repository.path, today);
                total.add(change_files(store.list(format!("{day}/{kind}")), bring_back).await?);
            }
        }
    }

    if let Some(tenant) = &access.tenant
        && total.files > 0
    {
        // The size of the tenant's backups is recorded in an *account*, which a measurement of the bucket overwrites. A
        // concurrent measurement may have missed the undeleted files, but it keeps the bytes that are added to the
        // account during the measurement. So add the files to the account first, and then measure again.
        account::adjust(call.api, tenant, total.counted_bytes).await?;
        account::measure(call.api, store, tenant, backups.epoch, call.replica().wall_ms()).await?;
    }
    Ok(Reply::ok(&total.summary))
}

/// Copies a file from the directory `trash` into its repository. Returns whether the file was missing in the
/// repository.
async fn undelete_file(
    store: &dyn BackupStore,
    path: String,
    trash: &str,
    repository: &str,
    today: Day,
) -> Result<bool, Problem> {
    let original = path.replacen(trash, repository, 1);
    let is_missing = store.measure(original.clone()).await?.is_none();
    if is_missing {
        store.copy(path.clone(), original).await?;
    }

    // Delete the copy in the trash only if it is not recent. A node deletes a file by copying it to the trash and then
    // deleting the original. If the copy is recent, such a request may be between the two steps, and the copy would
    // soon be the only one.
    if Day::from_trash_path(trash).is_some_and(|day| day.is_closed(today)) {
        store.delete(path).await?;
    }
    Ok(is_missing)
}

pub(crate) async fn erase(
    backups: &BackupState,
    call: &Call<'_>,
    cluster: &str,
    is_admin: bool,
    body: &Map<String, Value>,
) -> Result<Reply, Problem> {
    let EraseBackups { which, namespace, claim } = fields::read(body)?;
    let access = call.read(|view| authorize(call, view, cluster, is_admin, Role::Owner)).await?;
    let which = BackupSet::parse(&which).ok_or_else(|| refuse::unknown_word("which", BackupSet::NAMES, &which))?;
    let selection = Selection::new(cluster, namespace.as_deref(), claim.as_deref())?;
    let store = open_managed_store(backups, call).await?;
    let _room = backups.transfers.wait_for_room(&access.holder).await?;

    let mut directories = Vec::new();
    for repository in selection.require_repositories(call, store, &access).await? {
        let path = repository.path;
        if which == BackupSet::Earlier && !repository.is_of_earlier_namespace {
            continue;
        }

        if which == BackupSet::All && !repository.is_of_earlier_namespace {
            forget_backups(call, cluster, namespace_name(&repository.directory), &repository.claim).await?;
        }

        let mut parents = list_trash(store, &path).await?;
        let mut rest = vec![format!("{path}/{TRASH}")];
        if which != BackupSet::Deleted {
            rest.extend([format!("{path}/data"), path.clone()]);
            parents.push(path);
        }
        directories.extend(locate_referring_files(&parents));
        directories.extend(rest);
    }

    // Namespaces can be deleted and created again under the same name, so the cluster's directory has files that record
    // which namespace owns each subdirectory. Those files are needed while the cluster exists or can be undeleted, so
    // the whole directory is erased only once the cluster is gone for good.
    let is_stored = match &access.tenant {
        Some(tenant) => backup_records::is_cluster_stored(&call.replica().own_view(), tenant, cluster)?,
        None => false,
    };
    if which == BackupSet::All && namespace.is_none() && claim.is_none() && !is_stored {
        directories.push(cluster.to_owned());
    }

    let mut total = ChangedFiles::default();
    for directory in directories {
        total.add(delete_files(store, store.list(directory)).await?);
    }

    if let Some(tenant) = &access.tenant {
        account::measure(call.api, store, tenant, backups.epoch, call.replica().wall_ms()).await?;
    }
    Ok(Reply::ok(&total.summary))
}

/// Resets a claim to never having been backed up, so that its next backup is due, and a missing one raises an alarm.
async fn forget_backups(call: &Call<'_>, cluster: &str, namespace: &str, name: &str) -> Result<(), Problem> {
    let plan = |view: &View| {
        if directory::find(view, cluster)?.is_none() {
            return Ok(WritePlan::Unchanged(()));
        }
        let Some(key) = PERSISTENT_VOLUME_CLAIMS.key(cluster, namespace, name) else {
            return Ok(WritePlan::Unchanged(()));
        };
        let Some((_, mut volume)) = read_bound_pair(view, &key)? else { return Ok(WritePlan::Unchanged(())) };
        let removed = field::remove(&mut volume.value, &["metadata", "annotations", STATUS]);
        if removed.is_none() {
            return Ok(WritePlan::Unchanged(()));
        }

        Ok(WritePlan::commit(vec![Compare::at(&volume.key, volume.revision)], vec![put_back(&volume).into()], ()))
    };
    backup_records::commit(call.api, plan).await
}

/// Returns the subdirectories of `parents` that must be deleted first, in order. restic's snapshots refer to its
/// indexes, and those to the data. A file is deleted before the files that it refers to, so that an interrupted
/// deletion leaves no backup and no index without its data.
pub(super) fn locate_referring_files(parents: &[String]) -> Vec<String> {
    let mut directories = Vec::new();
    for kind in ["snapshots", "index"] {
        directories.extend(parents.iter().map(|parent| format!("{parent}/{kind}")));
    }
    directories
}

type ListedFiles<'a> = BoxStream<'a, Result<StoredFile, Problem>>;

pub(super) async fn delete_files(store: &dyn BackupStore, files: ListedFiles<'_>) -> Result<ChangedFiles, Problem> {
    change_files(files, |path| store.delete(path).map_ok(|()| true)).await
}

/// Calls `change` with the path of each file, and counts the files for which it returns `true`.
async fn change_files<F>(files: ListedFiles<'_>, change: impl Fn(String) -> F) -> Result<ChangedFiles, Problem>
where
    F: Future<Output = Result<bool, Problem>>,
{
    let mut total = ChangedFiles::default();
    let mut batches = files.try_chunks(FILES_AT_ONCE);
    while let Some(batch) = batches.try_next().await.map_err(|error| error.1)? {
        let mut changes = Vec::new();
        for file in &batch {
            allowance::charge_step()?;
            changes.push(change(file.path.clone()));
        }

        gate::note_effect();
        let results = future::try_join_all(changes).await?;
        for (file, is_changed) in batch.iter().zip(results) {
            if is_changed {
                total.add(ChangedFiles::from_file(file));
            }
        }
    }
    Ok(total)
}

#[derive(Clone, Copy, Default)]
pub(super) struct ChangedFiles {
    files: usize,
    /// The size of the files, as it counts against the limit on the tenant's backups.
    counted_bytes: i64,
    summary: ChangedBackups,
}

impl ChangedFiles {
    fn from_file(file: &StoredFile) -> Self {
        let is_backup = file.path.split('/').skip(3).any(|segment| segment == "snapshots");
        let summary = ChangedBackups { backups: is_backup.into(), bytes: file.bytes };
        Self { files: 1, counted_bytes: account::count_file(file.bytes), summary }
    }

    const fn add(&mut self, more: Self) {
        self.files += more.files;
        self.counted_bytes += more.counted_bytes;
        self.summary.backups += more.summary.backups;
        self.summary.bytes += more.summary.bytes;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::{FutureExt, StreamExt, stream};
    use quilt_shares::Holder;
    use quilt_shares::allowance::{Event, Exceeded, Meter};

    use super::*;

    struct AbandonedMeter;

    impl Meter for AbandonedMeter {
        fn holder(&self) -> Holder {
            Holder::operators()
        }

        fn charge(&self, _: usize) -> Result<(), Exceeded> {
            Err(Exceeded::ClientLeft)
        }

        fn note(&self, _: Event) {}
    }

    #[test]
    fn the_work_on_many_files_stops_with_its_request() {
        let files = stream::repeat(StoredFile { path: String::new(), bytes: 1, written_at: 0 });
        let work = change_files(files.take(1_000).map(Ok).boxed(), |_| future::ok(true));
        let outcome = allowance::enter(Arc::new(AbandonedMeter), || work.now_or_never());
        assert!(matches!(outcome, Some(Err(_))));
    }
}
