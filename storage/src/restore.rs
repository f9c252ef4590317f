//! Verifies backups, and restores them into a data directory. Each restore begins a new *epoch*, whose replicas reject
//! those of earlier epochs.
//!
//! [`quilt_state::new_epoch`] converts the backup's *state*, the database that results from applying the Raft log, into
//! the first state of the new epoch. The caller provides the Raft membership and vote.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use quilt_state::{EpochOptions, EpochSummary, Store, invariant, new_epoch};

use crate::archive;
use crate::damage::DamageMarker;
use crate::db::{self, Memory, Presence};
use crate::files;
use crate::format::{self, Identity, IdentityFile};
use crate::home::{self, Home, HomeError};
use crate::log::{LogEngine, RocksLog, write_durably};
use crate::snapshot::{Manifest, SnapshotError, io_error, machine_state};
use crate::state::{RocksStore, failed};

/// The result of verifying a backup.
#[derive(Debug)]
pub struct Verified {
    /// The manifest, which matches the content.
    pub manifest: Manifest,
    /// Inconsistencies of the state, one sentence each.
    pub problems: Vec<String>,
}

/// Verifies the checksum of every file of a backup, the hash of its state, and the consistency of its rows. Needs a
/// `scratch` directory, which must not exist, and is removed afterwards.
///
/// # Errors
/// The backup is incomplete or damaged, or a file cannot be read or written. Inconsistent rows are reported as
/// problems.
pub fn verify(backup: &Path, scratch: &Path) -> Result<Verified, HomeError> {
    read(backup, scratch, |manifest, store| {
        let problems = invariant::violations(&store).map_err(|error| quilt_state::StoreError(error.to_string()))?;
        Ok(Verified { manifest, problems })
    })?
}

/// Calls `read` with the manifest and the state of a backup. The backup is extracted into `scratch`, which must not
/// exist, and is removed afterwards.
///
/// # Errors
/// The backup is incomplete or damaged, or a file cannot be read or written.
pub fn read<T>(backup: &Path, scratch: &Path, read: impl FnOnce(Manifest, RocksStore) -> T) -> Result<T, HomeError> {
    let result = unpack_and_open(backup, scratch).map(|(manifest, store)| read(manifest, store));
    files::remove_dir(scratch).map_err(io_error(scratch))?;
    result
}

/// Extracts a backup into `dir` and opens its state.
fn unpack_and_open(backup: &Path, dir: &Path) -> Result<(Manifest, RocksStore), HomeError> {
    let memory = Memory::default();
    let manifest = archive::unpack(backup, dir)?;

    let machine = machine_state(dir, &memory)?;
    let owner = IdentityFile::new(Identity { cluster: manifest.cluster.clone(), replica: 0 }, manifest.epoch);
    let found = machine.map(|machine| Manifest::from_state(&machine, &owner));
    if !found.as_ref().is_some_and(|found| found.same_state(&manifest)) {
        let describe = |manifest: &Manifest| format!("revision {} at {}", manifest.revision, manifest.id());
        return Err(HomeError::Snapshot(SnapshotError::Content {
            found: found.map_or_else(|| "no state".to_owned(), |found| describe(&found)),
            expected: describe(&manifest),
        }));
    }

    let db = db::open_state(dir, &memory, &db::block_cache(&memory), Presence::Required).map_err(failed)?;
    Ok((manifest, RocksStore::new(db, DamageMarker::detached())))
}

/// The replica and the epoch that a backup is restored for.
pub struct RestoreOptions<'a> {
    /// The replica that will use the data directory.
    pub identity: Identity,
    pub epoch: u64,
    /// How the first state of the epoch is built. The new log begins after `state.position`.
    pub state: EpochOptions<'a>,
    /// The vote in the term of `state.position`, encoded by the Raft layer.
    pub vote: Bytes,
}

/// Restores a backup into a data directory. Existing data of a replica is moved to `DIR/before-<epoch>`; other files
/// are not touched.
///
/// The new data is built in a subdirectory and moved into place at the end, so an interrupted restore can be repeated.
///
/// # Errors
/// The backup is damaged, the directory is in use or has the data of this or a later epoch, or a file cannot be read or
/// written.
pub fn restore(backup: &Path, dir: &Path, options: &RestoreOptions<'_>) -> Result<EpochSummary, HomeError> {
    let _lock = home::lock(dir)?;
    check_target(dir, &options.identity, options.epoch)?;

    let new = dir.join("restoring");
    files::remove_dir(&new).map_err(io_error(&new))?;
    files::create_dir(&new).map_err(io_error(&new))?;
    let summary = build(backup, &new, options)?;

    set_aside(dir, options.epoch)?;
    for name in home::DATA.iter().rev() {
        let from = new.join(name);
        let to = dir.join(name);
        // Delete any directory that is still at the target. It was left by an interrupted restore into the same epoch,
        // which has already moved the earlier data to `before-<epoch>`.
        files::remove_dir(&to).map_err(io_error(&to))?;
        std::fs::rename(&from, &to).map_err(io_error(&to))?;
        files::sync_dir(dir).map_err(io_error(dir))?;
    }

    files::remove_dir(&new).map_err(io_error(&new))?;
    Ok(summary)
}

/// Checks that a restore into `epoch` may replace the data in `dir`, if there is any. Changes nothing.
///
/// # Errors
/// The directory belongs to another replica, or has the data of this or a later epoch.
pub fn check_target(dir: &Path, identity: &Identity, epoch: u64) -> Result<(), HomeError> {
    let Some(stored) = format::read(dir)? else { return Ok(()) };
    format::check_owner(dir, &stored, identity)?;
    if stored.epoch == epoch {
        return Err(HomeError::AlreadyRestored { dir: dir.to_owned(), epoch });
    }
    // Refuse to replace a later epoch: it may have assigned revisions that the restored epoch would assign again.
    if stored.epoch > epoch {
        return Err(HomeError::OlderEpoch { dir: dir.to_owned(), found: stored.epoch, epoch });
    }
    Ok(())
}

/// Builds a complete data directory of the new epoch.
fn build(backup: &Path, dir: &Path, options: &RestoreOptions<'_>) -> Result<EpochSummary, HomeError> {
    let state = home::first_state(dir)?;
    let (manifest, store) = unpack_and_open(backup, &state)?;
    if manifest.cluster != options.identity.cluster {
        let found = manifest.cluster;
        let expected = options.identity.cluster.clone();
        return Err(SnapshotError::Manifest(crate::snapshot::ManifestError::Foreign { found, expected }).into());
    }

    let broken = |error: quilt_state::ApplyError| quilt_state::StoreError(error.to_string());
    let summary = new_epoch(&store, &options.state).map_err(broken)?;
    store.flush()?;
    drop(store);

    create_log(&dir.join("log"), options)?;
    let stored = IdentityFile::new(options.identity.clone(), options.epoch);
    format::write(dir, &stored, &manifest.level())?;

    // Open the new directory, which checks it, and build a snapshot. Replicas that join need that snapshot, since no
    // replica has the entries before this log.
    Home::open(dir, options.identity.clone())?.snapshots.build()?;
    Ok(summary)
}

/// Creates an empty log that begins after the position of the state, with a vote in the term of that position.
fn create_log(dir: &Path, options: &RestoreOptions<'_>) -> Result<(), HomeError> {
    files::create_dir(dir).map_err(io_error(dir))?;
    let log = RocksLog::open(dir, &Memory::default())?;

    write_durably(|done| log.purge(options.state.position, done))?;
    Ok(write_durably(|done| log.save_vote(options.vote.clone(), done))?)
}

/// Moves existing data to [`previous_data_dir`].
fn set_aside(dir: &Path, epoch: u64) -> Result<(), HomeError> {
    let aside = previous_data_dir(dir, epoch);
    for name in home::DATA {
        let from = dir.join(name);
        let to = aside.join(name);
        if from.exists() && !to.exists() {
            files::create_dir(&aside).map_err(io_error(&aside))?;
            std::fs::rename(&from, &to).map_err(io_error(&to))?;
            files::sync_dir(&aside).map_err(io_error(&aside))?;
        }
    }
    Ok(files::sync_dir(dir).map_err(io_error(dir))?)
}

/// The directory to which a restore into `epoch` moves the existing data.
#[must_use]
pub fn previous_data_dir(dir: &Path, epoch: u64) -> PathBuf {
    dir.join(format!("before-{epoch}"))
}
