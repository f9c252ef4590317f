//! `GET /api/clusters/{c}/volume-backups` and `.../password`: what the bucket has of a cluster, and how restic reads it.

use futures::{StreamExt, TryStreamExt, stream};
use quilt_api_types::volume_backups::{BackupPassword, VolumeBackup, VolumeBackups};
use quilt_kube_api::access::authn::Role;
use quilt_kube_api::http::problem::Problem;
use quilt_shares::allowance;

use super::layout::{namespace_of, read_times};
use super::open_store;
use super::selection::{SelectedRepository, Selection, authorize, check_name, list_trash};
use super::store::BackupStore;
use crate::call::Call;
use crate::reply::Reply;
use crate::{Quilt, query_value, refuse};

const LISTS_AT_ONCE: usize = 8;

pub(crate) async fn list(
    quilt: &Quilt,
    call: &Call<'_>,
    (cluster, is_admin): (&str, bool),
    query: &str,
) -> Result<Reply, Problem> {
    let role = if query_value(query, "into").is_some() { Role::Owner } else { Role::View };
    let access = call.read(|view| authorize(call, view, (cluster, is_admin), role)).await?;
    let selection = Selection::new(cluster, query_value(query, "namespace"), query_value(query, "claim"))?;
    let into = check_name("into", query_value(query, "into"))?;
    let wants_deleted = match query_value(query, "deleted") {
        None | Some("false") => false,
        Some("true") => true,
        Some(other) => return Err(refuse::unknown_word("deleted", &["true", "false"], other)),
    };
    let (store, keys) = open_store(quilt, call).await?;
    let store = &**store;

    let holder = &access.holder;
    let repositories = {
        let _room = quilt.transfers.wait_for_room(holder).await?;
        selection.find_repositories(call, store).await?
    };

    let lists = stream::iter(repositories).map(|repository| {
        let grant = into.map(|reader| keys.derive_grant(&repository, reader));
        async move {
            let _room = quilt.transfers.wait_for_room(holder).await?;
            let parents =
                if wants_deleted { list_trash(store, &repository.path).await? } else { vec![repository.path.clone()] };
            list_snapshots(store, &repository, parents, grant).await
        }
    });
    let mut backups = lists.buffer_unordered(LISTS_AT_ONCE).try_concat().await?;

    backups.sort_by(|a, b| {
        (&a.namespace, &a.claim, a.taken_at, &a.repository).cmp(&(&b.namespace, &b.claim, b.taken_at, &b.repository))
    });
    Ok(Reply::ok(&VolumeBackups { backups, deleted_clusters: access.deleted_clusters }))
}

async fn list_snapshots(
    store: &dyn BackupStore,
    repository: &SelectedRepository,
    parents: Vec<String>,
    grant: Option<String>,
) -> Result<Vec<VolumeBackup>, Problem> {
    let SelectedRepository { directory, claim, .. } = repository;
    let mut backups = Vec::new();
    for parent in parents {
        let times = read_times(store, &parent).await?;
        let mut files = store.list(format!("{parent}/snapshots"));
        while let Some(file) = files.try_next().await? {
            allowance::charge_step()?;
            backups.push(VolumeBackup {
                namespace: namespace_of(directory).to_owned(),
                claim: claim.clone(),
                id: file.name().to_owned(),
                taken_at: times.get(file.name()).copied().unwrap_or(file.written_at),
                grant: grant.clone(),
                repository: format!("{directory}/{claim}"),
                is_of_earlier_namespace: repository.is_of_earlier_namespace,
            });
        }
    }
    Ok(backups)
}

pub(crate) async fn show_password(
    quilt: &Quilt,
    call: &Call<'_>,
    (cluster, is_admin): (&str, bool),
) -> Result<Reply, Problem> {
    call.read(|view| authorize(call, view, (cluster, is_admin), Role::Owner)).await?;
    let (_, keys) = open_store(quilt, call).await?;
    let repository = format!("{}/{cluster}", keys.location);
    Ok(Reply::ok(&BackupPassword { repository, password: keys.derive_password(cluster) }))
}
