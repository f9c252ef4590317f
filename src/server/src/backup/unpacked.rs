//! Reads the state in a backup while the replica serves. It is unpacked on the disk, so memory does not grow with it.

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

/// Below the directory of backups. Only one backup is unpacked at a time.
const SCRATCH: &str = "unpacked";

/// Also removes what a crash has left.
pub(super) fn remove_scratch(backups: &Path) {
    let _ = fs::remove_dir_all(backups.join(SCRATCH));
}

impl Job<'_> {
    pub(super) fn read_state<T>(&self, name: &str, read: impl FnOnce(&View) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let (place, backup) = self.find(name)?;
        let scratch = self.of.dir.join(SCRATCH);
        let key = KeyFile { key: self.of.api.options.root_key.clone(), path: "root.key".into() };
        let attempt = || {
            files::private_dir(&scratch)?;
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
        remove_scratch(&self.of.dir);
        result.with_context(|| format!("cannot read '{}'", backup.name))
    }

    /// Only a listed backup can be named, and no other file of the host or object of the store.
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
        Err(Failure::NotFound(format!("replica {} has no backup '{name}'", self.of.api.replica.id())).into())
    }

    /// Returns the decrypted file.
    fn download(&self, url: &str, dir: &Path) -> anyhow::Result<PathBuf> {
        let bucket = self.open_bucket()?;
        let file = dir.join("downloaded");
        let object = self.pace.limit(bucket.download(url)?);
        let encrypted = Encrypted::open(object)?.context("it is not an encrypted backup")?;
        encrypted.decrypt(&self.of.api.options.root_key, File::create(&file)?)?;
        Ok(file)
    }
}
