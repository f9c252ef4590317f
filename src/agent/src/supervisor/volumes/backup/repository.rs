//! [`Repository`]: finds damage in the restic repository that holds the backups of a PersistentVolumeClaim in an object
//! storage bucket, and repairs it before the next backup relies on lost data.
//!
//! restic never stores data again that its index lists, even if the pack file with that data is gone. So each *task* (a
//! backup, a verification or a pruning) first compares the repository's files with those that the last task has left,
//! which costs only a listing. The findings are kept in the bucket, in the file `check`.

use std::collections::BTreeSet;

use bytes::Bytes;
use http::Method;
use quilt_api_types::volume_backups::{BackupTask, CHECK_FILE, FilesDigest, RepositoryCheck};
use ring::digest::{Context, SHA256, digest};

use super::Progress;
use super::error::{Cause, TaskError};
use super::relay::ListedFile;
use super::restic::Restic;

/// The value of restic's option `--read-data-subset` that reads all data.
pub(super) const WHOLE: &str = "1/1";
/// The number of IDs of damaged backups for which the file `check` has room.
const DAMAGED_MAX: usize = 900;

/// The pack files and index files of a repository.
type Files = BTreeSet<ListedFile>;

pub(super) struct Repository<'a> {
    pub(super) restic: &'a Restic,
    task: &'a BackupTask,
    progress: &'a Progress,
    pub(super) check: RepositoryCheck,
    /// The files of the repository, as far as they are known to be intact.
    files: Files,
}

impl<'a> Repository<'a> {
    pub(super) async fn open(
        restic: &'a Restic,
        task: &'a BackupTask,
        progress: &'a Progress,
    ) -> Result<Self, TaskError> {
        let stored = restic.relay.request(Method::GET, CHECK_FILE, Bytes::new()).await?;
        let mut check: RepositoryCheck = stored.and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default();
        if !check.damaged.is_empty() {
            let snapshots = restic.relay.list("snapshots").await?;
            check.damaged.retain(|id| snapshots.iter().any(|file| file.name == *id));
        }

        restic.relay.hide_snapshots(check.damaged.clone());
        Ok(Self { restic, task, progress, check, files: list_files(restic).await? })
    }

    /// Whether the files that the last task has left are unchanged, according to the digest in `check`.
    ///
    /// Returns `None` if there is no digest to compare. Also returns `None` if those files are unchanged but there are
    /// newer ones, as after an interrupted backup.
    fn are_files_untouched(&self) -> Option<bool> {
        let recorded = self.check.files.as_ref()?;
        let is_same = digest_files(&self.files, recorded.until)? == *recorded;
        let has_later = self.files.iter().any(|file| file.written_at > Some(recorded.until));
        (!is_same || !has_later).then_some(is_same)
    }

    /// Looks for damage, more thoroughly if files have changed. Returns a description of the damage, if any.
    pub(super) async fn look_for_damage(&mut self) -> Result<Option<String>, TaskError> {
        match self.are_files_untouched() {
            Some(true) => Ok(None),
            Some(false) => self.verify(WHOLE).await,
            None if self.restic.relay.list("snapshots").await?.is_empty() && self.files.is_empty() => Ok(None),
            None => self.run_check(&["check"]).await,
        }
    }

    /// Returns the part of the data that a verification has to read: all of it if damage is known or files have
    /// changed, and otherwise `part`, a value of `--read-data-subset`.
    pub(super) fn widen_part<'p>(&self, part: &'p str) -> &'p str {
        if self.check.needs_repair || self.are_files_untouched() == Some(false) { WHOLE } else { part }
    }

    /// Has restic read and check `part` of the data, and saves the findings. Returns a description of the damage, if
    /// any.
    pub(super) async fn verify(&mut self, part: &str) -> Result<Option<String>, TaskError> {
        let mut damage = self.run_check(&["check", "--read-data-subset", part]).await?;
        if damage.is_none() && self.restic.relay.list("snapshots").await?.is_empty() {
            damage = Some("it has lost all its snapshots".to_owned());
        }

        self.check.verified_at_ms = Some(self.task.issued_at_ms).filter(|at_ms| *at_ms > 0);
        self.check.needs_repair = damage.is_some();
        self.save().await?;
        Ok(damage)
    }

    async fn run_check(&mut self, arguments: &[&str]) -> Result<Option<String>, TaskError> {
        match self.restic.run_reading(arguments, "verifying", self.progress).await {
            Ok(()) => Ok(None),
            Err(failure) if failure.cause == Cause::Content => {
                self.check.needs_repair = true;
                Ok(Some(failure.message))
            }
            Err(failure) => Err(failure.into()),
        }
    }

    /// Rebuilds restic's index, so that it names only data that exists. Corrupt files are deleted first.
    ///
    /// The control plane moves deleted files to a trash area of the bucket, from which a tenant's owner can bring them
    /// back.
    pub(super) async fn repair_index(&mut self) -> Result<(), TaskError> {
        self.save().await?;

        let relay = &self.restic.relay;
        for kind in ["snapshots", "index", "data"] {
            let files = relay.list(kind).await?;
            for (done, file) in files.iter().enumerate() {
                self.progress.send_replace(format!("repairing: read {done} of {} files in {kind}", files.len()));
                let path = format!("{kind}/{}", file.name);
                let content = relay.request(Method::GET, &path, Bytes::new()).await?;
                if content.is_some_and(|content| hex::encode(digest(&SHA256, &content)) != file.name) {
                    relay.request(Method::DELETE, &path, Bytes::new()).await?;
                }
            }
        }

        match self.restic.run_reading(&["rebuild-index"], "repairing", self.progress).await {
            Err(failure) if failure.cause == Cause::Content => {
                return Err(TaskError::IndexNotRebuilt(failure));
            }
            rebuilt => rebuilt?,
        }
        self.files = list_files(self.restic).await?;
        Ok(())
    }

    /// Finds and records the backups that refer to data which is no longer in the index.
    pub(super) async fn find_damaged_backups(&mut self) -> Result<(), TaskError> {
        let relay = &self.restic.relay;
        relay.hide_snapshots(Vec::new());

        let mut suspects = self.check.damaged.clone();
        if self.check.needs_repair {
            suspects = Vec::from_iter(relay.list("snapshots").await?.into_iter().map(|file| file.name));
        }

        let mut damaged = Vec::new();
        for id in suspects {
            self.progress.send_replace(format!("verifying backup {}", shorten(&id)));
            match self.restic.query(&["stats", "--no-lock", "--json", "--mode=raw-data", &id]).await {
                Ok(_) => {}
                Err(failure) if failure.cause == Cause::Content => damaged.push(id),
                Err(failure) => return Err(failure.into()),
            }
        }
        damaged.truncate(DAMAGED_MAX);

        relay.hide_snapshots(damaged.clone());
        self.check.damaged = damaged;
        Ok(())
    }

    /// Accepts the files of a new backup as intact. Fails if an earlier file was lost while the backup was taken.
    pub(super) async fn accept_new_files(&mut self) -> Result<(), TaskError> {
        let files = list_files(self.restic).await?;
        if !self.files.is_subset(&files) {
            return Err(TaskError::RepositoryChanged);
        }

        self.files = files;
        Ok(())
    }

    /// Accepts the files that pruning has left.
    pub(super) async fn accept_remaining_files(&mut self) -> Result<(), TaskError> {
        self.files = list_files(self.restic).await?;
        Ok(())
    }

    /// Stores the findings, with a digest of the current files, in the file `check`.
    pub(super) async fn save(&mut self) -> Result<(), TaskError> {
        let until = self.files.iter().filter_map(|file| file.written_at).max();
        self.check.files = digest_files(&self.files, until.unwrap_or(0));

        let stored = RepositoryCheck { of_copies: Vec::new(), ..self.check.clone() };
        let text = serde_json::json!(stored).to_string();
        self.restic.relay.request(Method::POST, CHECK_FILE, text.into()).await?;
        Ok(())
    }

    /// Returns a sentence about the backups that are damaged for good, if there are any.
    pub(super) fn describe_damaged_backups(&self) -> Option<String> {
        let first = shorten(self.check.damaged.first()?);
        let subject = match self.check.damaged.len() {
            1 => format!("backup {first} is"),
            count => format!("backup {first} and {} more are", count - 1),
        };
        Some(format!(
            "{subject} damaged; no room is freed until such backups expire, or quiltd backup volume prune deletes them"
        ))
    }
}

/// Returns the first eight digits of an ID, as restic shows it.
pub(super) fn shorten(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}

async fn list_files(restic: &Restic) -> Result<Files, TaskError> {
    let mut files = Files::from_iter(restic.relay.list("data").await?);
    files.extend(restic.relay.list("index").await?);
    Ok(files)
}

/// Hashes the names, sizes and times of the files written up to `until`. Returns `None` if the times are unknown.
fn digest_files(files: &Files, until: u64) -> Option<FilesDigest> {
    let mut context = Context::new(&SHA256);
    for ListedFile { name, size, written_at } in files {
        let written_at = (*written_at)?;
        if written_at <= until {
            context.update(format!("{name} {size} {written_at}\n").as_bytes());
        }
    }
    Some(FilesDigest { until, sha256: hex::encode(context.finish()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest_until_20(files: &[(&str, u64, u64)]) -> Option<FilesDigest> {
        let describe =
            |&(name, size, at): &(&str, u64, u64)| ListedFile { name: name.into(), size, written_at: Some(at) };
        digest_files(&files.iter().map(describe).collect(), 20)
    }

    #[test]
    fn only_later_files_leave_the_digest_alone() {
        let recorded = digest_until_20(&[("a", 1, 10), ("b", 2, 20)]);

        assert_eq!(digest_until_20(&[("a", 1, 10), ("b", 2, 20), ("c", 3, 21)]), recorded);
        assert_ne!(digest_until_20(&[("b", 2, 20)]), recorded, "deleted");
        assert_ne!(digest_until_20(&[("a", 1, 21), ("b", 2, 20)]), recorded, "overwritten");
        assert_ne!(digest_until_20(&[("a", 0, 10), ("b", 2, 20)]), recorded, "truncated");
    }
}
