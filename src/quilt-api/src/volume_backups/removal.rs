//! `POST /api/clusters/{c}/volume-backups/undelete` and `.../erase`: an owner takes back what nodes have deleted, or removes
//! backups for good. A request that is interrupted continues when it is repeated.

use futures::{TryStreamExt, future};
use quilt_api_types::volume_backups::{BackupSet, ChangedBackups, EraseBackups, UndeleteBackups};
use quilt_kube_api::access::authn::Role;
use quilt_kube_api::http::problem::Problem;
use quilt_raft::Feature;
use serde_json::{Map, Value};

use super::layout::{TIMES, TRASH};
use super::selection::{Selection, authorize, list_trash};
use super::store::{BackupStore, StoreItems, StoredFile, move_file};
use super::{account, conflict, open_store, records};
use crate::call::Call;
use crate::reply::Reply;
use crate::{Quilt, fields, refuse};

const FILES_AT_ONCE: usize = 4;

async fn open_managed_store<'a>(quilt: &'a Quilt, call: &Call<'_>) -> Result<&'a dyn BackupStore, Problem> {
    let (store, _) = open_store(quilt, call).await?;
    if !call.replica().is_active(Feature::BackupBudgets) {
        return Err(conflict("this needs feature level 4").hint("finish the upgrade of all replicas"));
    }
    Ok(&**store)
}

pub(crate) async fn undelete(
    quilt: &Quilt,
    call: &Call<'_>,
    (cluster, is_admin): (&str, bool),
    body: &Map<String, Value>,
) -> Result<Reply, Problem> {
    let UndeleteBackups { namespace, claim } = fields::read(body)?;
    let access = call.read(|view| authorize(call, view, (cluster, is_admin), Role::Owner)).await?;
    let selection = Selection::new(cluster, namespace.as_deref(), claim.as_deref())?;
    let store = open_managed_store(quilt, call).await?;
    let _room = quilt.transfers.wait_for_room(&access.holder).await?;

    let mut total = ChangedBackups::default();
    for repository in selection.find_repositories(call, store).await? {
        let days = list_trash(store, &repository.path).await?;
        // A file comes back after those that it refers to.
        for kind in ["data", "index", TIMES, "snapshots"] {
            for day in &days {
                let move_back = |from: String| {
                    let to = from.replacen(day, &repository.path, 1);
                    move_file(store, from, to)
                };
                total = add(total, change_files(store.list(format!("{day}/{kind}")), move_back).await?);
            }
        }
    }
    Ok(Reply::ok(&total))
}

pub(crate) async fn erase(
    quilt: &Quilt,
    call: &Call<'_>,
    (cluster, is_admin): (&str, bool),
    body: &Map<String, Value>,
) -> Result<Reply, Problem> {
    let EraseBackups { which, namespace, claim } = fields::read(body)?;
    let access = call.read(|view| authorize(call, view, (cluster, is_admin), Role::Owner)).await?;
    let which = BackupSet::parse(&which).ok_or_else(|| refuse::unknown_word("which", BackupSet::NAMES, &which))?;
    let selection = Selection::new(cluster, namespace.as_deref(), claim.as_deref())?;
    let store = open_managed_store(quilt, call).await?;
    let _room = quilt.transfers.wait_for_room(&access.holder).await?;

    let mut directories = Vec::new();
    for repository in selection.find_repositories(call, store).await? {
        let path = repository.path;
        if which == BackupSet::Earlier && !repository.is_of_earlier_namespace {
            continue;
        }

        // A file goes before those that it refers to, so that no backup is listed without its data.
        let mut parents = list_trash(store, &path).await?;
        let mut rest = vec![format!("{path}/{TRASH}")];
        if which != BackupSet::Deleted {
            rest.extend([format!("{path}/data"), path.clone()]);
            parents.push(path);
        }
        for kind in ["snapshots", "index"] {
            directories.extend(parents.iter().map(|parent| format!("{parent}/{kind}")));
        }
        directories.extend(rest);
    }

    // The owners of directories are needed for as long as the cluster can have namespaces.
    let is_stored = match &access.tenant {
        Some(tenant) => records::is_cluster_stored(&call.replica().own_view(), tenant, cluster)?,
        None => false,
    };
    if which == BackupSet::All && namespace.is_none() && claim.is_none() && !is_stored {
        directories.push(cluster.to_owned());
    }

    let mut total = ChangedBackups::default();
    for directory in directories {
        total = add(total, delete_files(store, store.list(directory)).await?);
    }

    if let Some(tenant) = &access.tenant {
        account::measure(call.api, store, tenant, call.replica().wall_ms()).await?;
    }
    Ok(Reply::ok(&total))
}

pub(super) async fn delete_files(
    store: &dyn BackupStore,
    files: StoreItems<StoredFile>,
) -> Result<ChangedBackups, Problem> {
    change_files(files, |path| store.delete(path)).await
}

/// Calls `change` with the path of each file, and counts the files.
async fn change_files<F>(
    mut files: StoreItems<StoredFile>,
    change: impl Fn(String) -> F,
) -> Result<ChangedBackups, Problem>
where
    F: Future<Output = Result<(), Problem>>,
{
    let mut total = ChangedBackups::default();
    let mut batch = Vec::new();
    while let Some(file) = files.try_next().await? {
        let is_backup = file.path.split('/').skip(3).any(|segment| segment == "snapshots");
        total = add(total, ChangedBackups { backups: is_backup.into(), bytes: file.bytes });

        batch.push(change(file.path));
        if batch.len() == FILES_AT_ONCE {
            future::try_join_all(std::mem::take(&mut batch)).await?;
        }
    }

    future::try_join_all(batch).await?;
    Ok(total)
}

const fn add(total: ChangedBackups, more: ChangedBackups) -> ChangedBackups {
    ChangedBackups { backups: total.backups + more.backups, bytes: total.bytes + more.bytes }
}
