//! The *catalog*: the time, size and consistency of each volume backup (a *snapshot*, in restic's terms). Each
//! PersistentVolumeClaim has a restic *repository* in an S3 bucket. The catalog is stored there too, so it survives the
//! loss of the replicated state, and is copied along with the repositories.
//!
//! Each backup has an [`Entry`] in the catalog. The entry is encoded in the path of a file whose content means nothing,
//! so one listing of a directory describes all backups of a claim.

use std::collections::BTreeMap;

use futures::TryStreamExt;
use quilt_api_types::volume_backups::{CHECK_FILE, Consistency, Integrity, RepositoryCheck};
use quilt_kube_api::http::problem::Problem;
use quilt_shares::allowance;

use super::layout::CATALOG;
use super::store::{BackupStore, read_text};

/// The facts about a backup that a replica records when it stores the backup's snapshot file for a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) taken_at_ms: u64,
    /// The epoch of the control plane that stored the backup: a number that changes each time a control plane is
    /// restored from a backup of its state.
    pub(super) epoch: u64,
    pub(super) bytes: Option<u64>,
    /// Whether the backup shows the volume at one moment, as the node has reported it. For example, files may have
    /// changed while they were read.
    pub(super) consistency: Consistency,
    pub(super) volume: String,
}

impl Entry {
    /// Returns the directory that has the entry of the backup `id`. `parent` is a repository, or one of the directories
    /// to which its deleted files are moved.
    pub(super) fn locate_directory(parent: &str, id: &str) -> String {
        format!("{parent}/{CATALOG}/{id}")
    }

    /// Returns the path that encodes this entry for the backup `id`.
    pub(super) fn locate(&self, parent: &str, id: &str) -> String {
        let Self { taken_at_ms, epoch, bytes, consistency, volume } = self;
        let bytes = bytes.map(|bytes| bytes.to_string()).unwrap_or_default();
        format!("{}/{taken_at_ms}_{epoch}_{bytes}_{consistency}/{volume}", Self::locate_directory(parent, id))
    }

    /// Decodes a path into the ID of the backup and its entry.
    fn parse(path: &str) -> Option<(&str, Self)> {
        let mut segments = path.rsplit('/');
        let volume = segments.next()?.to_owned();
        let mut facts = segments.next()?.split('_');
        let id = segments.next()?;

        let taken_at_ms = facts.next()?.parse().ok()?;
        let epoch = facts.next()?.parse().ok()?;
        let bytes = facts.next()?.parse().ok();
        let consistency = Consistency::parse(facts.next()?).unwrap_or_default();
        Some((id, Self { taken_at_ms, epoch, bytes, consistency, volume }))
    }
}

/// restic's snapshot file of a backup.
pub(super) struct Snapshot {
    pub(super) path: String,
    /// When the file was written, in Unix seconds. It changes whenever the file is copied.
    pub(super) written_at: u64,
    /// The entry in the catalog. quiltd 0.4.0 wrote none.
    pub(super) entry: Option<Entry>,
}

pub(super) type Snapshots = BTreeMap<String, Snapshot>;

/// Returns the backups below each of `parents`, by their ID. A parent is a repository, or one of the directories to
/// which its deleted files are moved.
pub(super) async fn list_snapshots(store: &dyn BackupStore, parents: Vec<String>) -> Result<Snapshots, Problem> {
    let mut snapshots = Snapshots::new();
    for parent in parents {
        let mut files = store.list(format!("{parent}/snapshots"));
        while let Some(file) = files.try_next().await? {
            allowance::charge_step()?;
            let id = file.name().to_owned();
            snapshots.entry(id).or_insert(Snapshot { path: file.path, written_at: file.written_at, entry: None });
        }

        // An entry is written before its snapshot. So listing the entries last finds one for every listed snapshot.
        let mut files = store.list(format!("{parent}/{CATALOG}"));
        while let Some(file) = files.try_next().await? {
            allowance::charge_step()?;
            if let Some((id, entry)) = Entry::parse(&file.path)
                && let Some(snapshot) = snapshots.get_mut(id)
            {
                snapshot.entry.get_or_insert(entry);
            }
        }
    }
    Ok(snapshots)
}

/// Reads the result of the repository's last verification, in which a node has checked the backups for damage. A
/// missing or invalid file gives the default, in which no backup is verified or damaged.
pub(super) async fn read_check(store: &dyn BackupStore, repository: &str) -> Result<RepositoryCheck, Problem> {
    let text = read_text(store, format!("{repository}/{CHECK_FILE}")).await?;
    Ok(text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default())
}

/// Returns what the last verification says about a backup, and when that verification began, in Unix seconds.
pub(super) fn judge_backup(check: &RepositoryCheck, id: &str, taken_at_ms: u64) -> (Integrity, Option<u64>) {
    let verified_at = check.verified_at_ms.filter(|at_ms| *at_ms >= taken_at_ms).map(|at_ms| at_ms / 1_000);

    let integrity = if check.damaged.iter().any(|damaged| damaged == id) {
        Integrity::Damaged
    } else if check.needs_repair {
        Integrity::Doubtful
    } else if verified_at.is_some() {
        Integrity::Intact
    } else {
        Integrity::Unverified
    };
    (integrity, verified_at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_read_from_its_path() {
        for bytes in [None, Some(7)] {
            let entry = Entry {
                taken_at_ms: 6_000,
                epoch: 5,
                bytes,
                consistency: Consistency::FilesChanged,
                volume: "pvc-1".into(),
            };
            let path = entry.locate("c/shop/data", "4f1c");
            assert_eq!(Entry::parse(&path), Some(("4f1c", entry)));
        }
    }

    #[test]
    fn a_verification_covers_only_earlier_backups() {
        let passed =
            RepositoryCheck { verified_at_ms: Some(5_000), damaged: vec!["a".into()], ..RepositoryCheck::default() };
        let failed = RepositoryCheck { needs_repair: true, ..passed.clone() };

        assert_eq!(judge_backup(&passed, "a", 1_000), (Integrity::Damaged, Some(5)));
        assert_eq!(judge_backup(&passed, "b", 1_000), (Integrity::Intact, Some(5)));
        assert_eq!(judge_backup(&passed, "b", 6_000), (Integrity::Unverified, None));
        assert_eq!(judge_backup(&failed, "b", 1_000), (Integrity::Doubtful, Some(5)));
    }
}
