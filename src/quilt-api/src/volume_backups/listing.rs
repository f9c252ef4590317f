//! `GET /api/clusters/{c}/volume-backups` and `.../password`: lists the volume backups of a cluster, and shows what
//! restic needs to read them. Nodes make the backups with restic, into an S3 bucket.

use std::collections::HashSet;

use futures::{StreamExt, TryStreamExt, stream};
use quilt_api_types::volume_backups::{BackupPassword, VolumeBackup, VolumeBackups};
use quilt_kube_api::access::authn::Role;
use quilt_kube_api::http::problem::Problem;

use super::catalog::{self, Snapshots, list_snapshots};
use super::layout::namespace_name;
use super::lineage::Lineage;
use super::selection::{SelectedRepository, Selection, authorize, check_name, list_trash};
use super::store::BackupStore;
use super::{BackupState, open_store};
use crate::request::call::Call;
use crate::request::query::query_value;
use crate::response::refuse;
use crate::response::reply::Reply;

const LISTS_AT_ONCE: usize = 8;

/// Lists the backups. If the query parameter `into` has the ID of a cluster, each backup comes with a *grant*: a
/// signature that lets that cluster restore the backup.
pub(crate) async fn list(
    backups: &BackupState,
    call: &Call<'_>,
    cluster: &str,
    is_admin: bool,
    query: &str,
) -> Result<Reply, Problem> {
    let role = if query_value(query, "into").is_some() { Role::Owner } else { Role::View };
    let access = call.read(|view| authorize(call, view, cluster, is_admin, role)).await?;
    let selection = Selection::new(cluster, query_value(query, "namespace"), query_value(query, "claim"))?;
    let into = check_name("into", query_value(query, "into"))?;
    let wants_deleted = match query_value(query, "deleted") {
        None | Some("false") => false,
        Some("true") => true,
        Some(other) => return Err(refuse::unknown_word("deleted", &["true", "false"], other)),
    };

    let (store, keys) = open_store(backups, call).await?;
    let store = &**store;

    let holder = &access.holder;
    let repositories = {
        let _room = backups.transfers.wait_for_room(holder).await?;
        selection.find_repositories(call, store).await?
    };

    let lineage = Lineage::read(&call.replica().own_view(), backups.epoch)?;
    let reader = CatalogReader { backups, store, password: keys.derive_password(cluster), lineage };
    let lists = stream::iter(repositories).map(|repository| {
        let grant = into.map(|reader| keys.derive_grant(&repository, reader));
        let reader = &reader;
        async move {
            let _room = backups.transfers.wait_for_room(holder).await?;
            let mut snapshots = list_snapshots(store, vec![repository.path.clone()]).await?;
            if wants_deleted {
                // The trash is where the bucket keeps deleted files. A backup that was undeleted may still have its
                // copy there, so leave out the backups that also exist outside the trash.
                let mut deleted = list_snapshots(store, list_trash(store, &repository.path).await?).await?;
                deleted.retain(|id, _| !snapshots.contains_key(id));
                snapshots = deleted;
            }
            reader.describe_backups(&repository, snapshots, grant).await
        }
    });
    let mut dated = lists.buffer_unordered(LISTS_AT_ONCE).try_concat().await?;

    dated.sort_by(|(a_ms, a), (b_ms, b)| {
        (&a.namespace, &a.claim, a_ms, &a.repository).cmp(&(&b.namespace, &b.claim, b_ms, &b.repository))
    });
    let listed = dated.into_iter().map(|(_, backup)| backup).collect();
    Ok(Reply::ok(&VolumeBackups {
        backups: listed,
        epoch: Some(backups.epoch),
        deleted_clusters: access.deleted_clusters,
    }))
}

struct CatalogReader<'a> {
    backups: &'a BackupState,
    store: &'a dyn BackupStore,
    password: String,
    lineage: Lineage,
}

impl CatalogReader<'_> {
    /// Returns each backup with its time in Unix milliseconds.
    async fn describe_backups(
        &self,
        repository: &SelectedRepository,
        snapshots: Snapshots,
        grant: Option<String>,
    ) -> Result<Vec<(u64, VolumeBackup)>, Problem> {
        let SelectedRepository { path, directory, claim, is_of_earlier_namespace } = repository;
        let check = catalog::read_check(self.store, path).await?;
        let of_copies: HashSet<_> = self.lineage.find_backups_of_copies(&snapshots).into_iter().collect();

        // The time of a backup normally comes from its entry in the *catalog*, which replicas write into the bucket.
        // quiltd 0.4.0 wrote no entries, so for its backups the time is read from restic's encrypted snapshot files
        // instead.
        let unlisted = snapshots.values().filter(|snapshot| snapshot.entry.is_none());
        let unlisted: Vec<_> = unlisted.map(|snapshot| snapshot.path.as_str()).collect();
        let mut decrypted = self.backups.snapshots.read(self.store, path, &self.password, &unlisted).await?.into_iter();

        let mut backups = Vec::new();
        for (id, snapshot) in snapshots {
            let mut backup = VolumeBackup {
                namespace: namespace_name(directory).to_owned(),
                claim: claim.clone(),
                grant: grant.clone(),
                repository: format!("{directory}/{claim}"),
                is_of_earlier_namespace: *is_of_earlier_namespace,
                is_of_copy: of_copies.contains(&id),
                id,
                ..VolumeBackup::default()
            };

            let taken_at_ms = if let Some(entry) = snapshot.entry {
                backup.volume = Some(entry.volume);
                backup.epoch = Some(entry.epoch);
                backup.bytes = entry.bytes;
                backup.consistency = entry.consistency;
                entry.taken_at_ms
            } else if let Some(facts) = decrypted.next().flatten() {
                backup.volume = facts.volume;
                facts.began_at_ms
            } else {
                snapshot.written_at.saturating_mul(1_000)
            };

            backup.taken_at = taken_at_ms / 1_000;
            (backup.integrity, backup.verified_at) = catalog::judge_backup(&check, &backup.id, taken_at_ms);
            backups.push((taken_at_ms, backup));
        }
        Ok(backups)
    }
}

pub(crate) async fn show_password(
    backups: &BackupState,
    call: &Call<'_>,
    cluster: &str,
    is_admin: bool,
) -> Result<Reply, Problem> {
    call.read(|view| authorize(call, view, cluster, is_admin, Role::Owner)).await?;
    let (_, keys) = open_store(backups, call).await?;

    let repository = format!("{}/{cluster}", keys.location);
    Ok(Reply::ok(&BackupPassword { repository, password: keys.derive_password(cluster) }))
}
