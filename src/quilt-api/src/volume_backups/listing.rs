//! `GET /api/clusters/{c}/volume-backups` and `.../password`: what the bucket has of a cluster, and how restic reads it.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use quilt_api_types::volume_backups::{BackupPassword, VolumeBackup, VolumeBackups};
use quilt_kube_api::access::authn::Role;
use quilt_kube_api::http::problem::Problem;

use super::layout::{list_snapshots, namespace_of};
use super::open_store;
use super::selection::{SelectedRepository, Selection, authorize, check_name, list_trash};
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
            let mut snapshots = list_snapshots(store, vec![repository.path.clone()]).await?;
            if wants_deleted {
                // An undeleted backup may still have its copy in the trash.
                let mut deleted = list_snapshots(store, list_trash(store, &repository.path).await?).await?;
                deleted.retain(|id, _| !snapshots.contains_key(id));
                snapshots = deleted;
            }
            Ok::<_, Problem>(describe_backups(&repository, snapshots, grant.as_deref()))
        }
    });
    let mut backups = lists.buffer_unordered(LISTS_AT_ONCE).try_concat().await?;

    backups.sort_by(|a, b| {
        (&a.namespace, &a.claim, a.taken_at, &a.repository).cmp(&(&b.namespace, &b.claim, b.taken_at, &b.repository))
    });
    Ok(Reply::ok(&VolumeBackups { backups, deleted_clusters: access.deleted_clusters }))
}

fn describe_backups(
    repository: &SelectedRepository,
    snapshots: BTreeMap<String, u64>,
    grant: Option<&str>,
) -> Vec<VolumeBackup> {
    let SelectedRepository { directory, claim, .. } = repository;
    let describe = |(id, taken_at)| VolumeBackup {
        namespace: namespace_of(directory).to_owned(),
        claim: claim.clone(),
        id,
        taken_at,
        grant: grant.map(str::to_owned),
        repository: format!("{directory}/{claim}"),
        is_of_earlier_namespace: repository.is_of_earlier_namespace,
    };
    snapshots.into_iter().map(describe).collect()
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
