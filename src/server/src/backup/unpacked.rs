//! Reads the replicated state that a stored backup contains, while the replica keeps serving. The backup is unpacked on
//! the disk, so memory does not grow with its size.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::Context;
use quilt_api_types::backups::StoredBackup;
use quilt_host::backup_files::encryption::Encrypted;
use quilt_host::backup_files::{bucket, directory};
use quilt_host::exit::Failure;
use quilt_host::identity::root_key::KeyFile;
use quilt_host::tls::files;
use quilt_raft::View;

use super::job::{Job, Place};

/// The scratch directory, below the directory of backups. Only one backup is unpacked at a time.
const SCRATCH: &str = "unpacked";

/// Removes the scratch directory, which a crash may also have left behind.
pub(super) fn remove_scratch(backups: &Path) {
    let _ = fs::remove_dir_all(backups.join(SCRATCH));
}

impl Job<'_> {
    pub(super) fn read_state<T>(&self, name: &str, read: impl FnOnce(&View) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let (place, backup) = self.find(name)?;
        let scratch = self.backups.dir.join(SCRATCH);
        let key = KeyFile { key: self.backups.api.options.root_key.clone(), path: "root.key".into() };

        let attempt = || {
            files::private_dir(&scratch)?;
            // A backup from the bucket needs room for the download too.
            let copies = if place == Place::Disk { 1 } else { 2 };
            directory::require_room(directory::measure_disk(&scratch)?, backup.bytes.saturating_mul(copies))?;

            let file = match place {
                Place::Disk => PathBuf::from(&backup.name),
                Place::Target => self.download(&backup.name, &scratch)?,
            };
            quilt_storage::read_backup(&file, &scratch.join("state"), |_, store| {
                let view = View::offline(store)?;
                key.check(&view, Path::new(&backup.name))?;
                read(&view)
            })?
        };

        let result = attempt();
        remove_scratch(&self.backups.dir);
        result.with_context(|| format!("cannot read '{}'", backup.name))
    }

    /// Finds a backup by its full or file name. Only listed backups are found, so a request cannot name any other file
    /// of the host or object of the S3 bucket.
    fn find(&self, name: &str) -> anyhow::Result<(Place, StoredBackup)> {
        let has_target = self.settings.schedule.target.is_some();
        let places =
            [(Place::Disk, !name.starts_with(bucket::SCHEME)), (Place::Target, has_target && !name.starts_with('/'))];
        for (place, _) in places.into_iter().filter(|(_, may_have_it)| *may_have_it) {
            let is_named = |it: &StoredBackup| it.name == name || it.name.rsplit('/').next() == Some(name);
            if let Some(found) = self.list(place)?.into_iter().find(is_named) {
                return Ok((place, found));
            }
        }

        Err(Failure::NotFound(format!("replica {} has no backup '{name}'", self.backups.api.replica.id())).into())
    }

    /// Downloads and decrypts a backup into `dir`, and returns the path of the file.
    fn download(&self, url: &str, dir: &Path) -> anyhow::Result<PathBuf> {
        let bucket = self.open_bucket()?;
        let file = dir.join("downloaded");
        let object = self.pace.limit(bucket.download(url)?);
        let encrypted = Encrypted::open(object)?.context("it is not an encrypted backup")?;
        encrypted.decrypt(&self.backups.api.options.root_key, File::create(&file)?)?;
        Ok(file)
    }
}
