//! Verifies backups, and restores them into a data directory. Each restore begins a new *epoch*, whose replicas reject
//! those of earlier epochs.
//!
//! [`quilt_state::new_epoch`] converts the backup's *state*, the database that results from applying the Raft log, into
//! the first state of the new epoch. The caller provides the Raft membership and vote.
//!
//! A restore builds a whole data directory in `restoring/`, and takes effect when that is renamed to `restoring.done/`.
//! Its files are then moved into place one by one. After a crash, the next start goes on with that.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quilt_durable::StagedDirectory;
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

/// The directory in which a restore is built.
pub const RESTORING: &str = "restoring";

/// The empty directory of a [`RestoreMark`].
const BEGUN: &str = "restoring.begun";

/// The name of [`RESTORING`] once the restore has taken effect.
const DONE: &str = "restoring.done";

/// The data of a replica, which a restore moves aside. The old identity goes first and the new one comes last: without
/// that file, an earlier release refuses the mixture in between.
const DATA: [&str; 5] = ["identity", "log", "state", "snapshots", "incoming"];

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

/// Marks a directory without a replica, from before a backup is read for it until the restore takes effect. If the
/// restore is killed meanwhile, a start finds it [unfinished](is_unfinished), and creates no empty control plane.
///
/// When the restore fails, dropping this leaves the directory as it was.
#[derive(Debug)]
pub struct RestoreMark {
    dir: PathBuf,
    /// False beside the mark of an earlier restore that was killed, which has to stay.
    is_new: bool,
    /// The directory and its parents, as far as they were created, outermost first.
    created: Vec<PathBuf>,
    /// The permissions of the directory, if it was there before.
    permissions: Option<Permissions>,
    /// Keeps out a second restore, which would lose its mark when this one fails.
    lock: Option<File>,
}

impl RestoreMark {
    /// Refuses a directory whose mode a restore would refuse. Changes nothing.
    ///
    /// # Errors
    /// The directory has files and is not private.
    pub fn check(dir: &Path) -> Result<(), HomeError> {
        if dir.exists() { home::check_mode_unless_empty(dir) } else { Ok(()) }
    }

    /// # Errors
    /// The directory has files and is not private, another restore is running in it, or the mark cannot be created.
    pub fn set(dir: &Path) -> Result<Self, HomeError> {
        let mut mark = Self { dir: dir.to_owned(), is_new: false, created: Vec::new(), permissions: None, lock: None };

        // A parent that cannot be created is reported below.
        let parents = Vec::from_iter(dir.ancestors().skip(1));
        let created = parents.into_iter().rev().filter(|parent| std::fs::create_dir(parent).is_ok());
        mark.created.extend(created.map(Path::to_owned));

        match std::fs::metadata(dir) {
            Ok(found) => mark.permissions = Some(found.permissions()),
            Err(_) => mark.created.push(dir.to_owned()),
        }
        home::create_private(dir)?;

        let begun = dir.join(BEGUN);
        let is_new = !begun.exists();
        let opened = quilt_durable::durable_directory(&begun).and_then(|()| File::open(&begun));
        mark.lock = Some(home::lock_file(opened.map_err(io_error(&begun))?, dir)?);
        mark.is_new = is_new;
        Ok(mark)
    }
}

impl Drop for RestoreMark {
    fn drop(&mut self) {
        // Only empty directories are removed, so errors are expected.
        if self.is_new {
            let _is_gone = std::fs::remove_dir(self.dir.join(BEGUN));
        }
        if let Some(permissions) = self.permissions.take()
            && files::names(&self.dir).is_ok_and(|names| names.is_empty())
        {
            let _stays_private = std::fs::set_permissions(&self.dir, permissions);
        }
        for directory in self.created.iter().rev() {
            let _is_in_use = std::fs::remove_dir(directory);
        }
    }
}

/// A restore that is built, and has not changed the data directory yet.
#[derive(Debug)]
#[must_use = "a restore has no effect until it is committed"]
pub struct StagedRestore {
    dir: PathBuf,
    staged: StagedDirectory,
    summary: EpochSummary,
    _lock: File,
}

impl StagedRestore {
    /// The new data directory. Files that the caller adds to it, such as keys, take effect together with the data.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.staged.path()
    }

    /// Lets the restore take effect. Existing data of a replica is moved to [`previous_data_dir`].
    ///
    /// # Errors
    /// A file cannot be moved.
    pub fn commit(self) -> Result<EpochSummary, HomeError> {
        let done = self.dir.join(DONE);
        self.staged.publish(&done).map_err(io_error(&done))?;
        move_into_place(&self.dir)?;
        Ok(self.summary)
    }
}

/// Builds the restore of a backup inside a data directory, and keeps that directory locked.
///
/// # Errors
/// The backup is damaged, the directory is in use or has the data of this or a later epoch, or a file cannot be read or
/// written.
pub fn restore(backup: &Path, dir: &Path, options: &RestoreOptions<'_>) -> Result<StagedRestore, HomeError> {
    let lock = home::lock(dir)?;
    move_into_place(dir)?;
    check_target(dir, &options.identity, options.epoch)?;

    let staged = StagedDirectory::create(dir.join(RESTORING)).map_err(io_error(dir))?;
    let summary = build(backup, staged.path(), options)?;
    Ok(StagedRestore { dir: dir.to_owned(), staged, summary, _lock: lock })
}

/// Finishes a restore that was interrupted after it had taken effect, if there is one.
///
/// # Errors
/// The directory is in use, or a file cannot be moved.
pub fn finish(dir: &Path) -> Result<(), HomeError> {
    if !is_pending(dir) {
        return Ok(());
    }

    let _lock = home::lock(dir)?;
    move_into_place(dir)
}

/// Whether a restore has taken effect, and not all of its files are in place yet.
#[must_use]
pub fn is_pending(dir: &Path) -> bool {
    dir.join(DONE).exists()
}

/// Whether a restore has begun, and has not taken effect.
#[must_use]
pub fn is_unfinished(dir: &Path) -> bool {
    [BEGUN, RESTORING].iter().any(|name| dir.join(name).exists())
}

/// Finishes or deletes an interrupted restore in a locked directory.
pub(crate) fn settle(dir: &Path) -> Result<(), HomeError> {
    // The files may belong to root. They only take space.
    let abandoned = dir.join(RESTORING);
    if let Err(error) = files::remove_dir(&abandoned) {
        tracing::warn!(%error, dir = %abandoned.display(), "cannot delete what an interrupted restore has left");
    }

    move_into_place(dir)
}

/// Returns the directory from which the next start takes the file or directory `name`.
pub(crate) fn find_holder(dir: &Path, name: &str) -> PathBuf {
    let done = dir.join(DONE);
    if done.join(name).exists() { done } else { dir.to_owned() }
}

/// Moves the files of a restore that has taken effect into a locked directory. May be interrupted and repeated.
fn move_into_place(dir: &Path) -> Result<(), HomeError> {
    let done = dir.join(DONE);
    if let Some(restored) = format::read(&done)? {
        let mark = dir.join(BEGUN);
        files::remove_dir(&mark).map_err(io_error(&mark))?;

        let aside = previous_data_dir(dir, restored.epoch);
        set_aside(dir, &aside).map_err(io_error(&aside))?;

        let mut names = files::names(&done).map_err(io_error(&done))?;
        names.retain(|name| name != "LOCK");
        names.sort_by_key(|name| name == "identity");
        for name in names {
            let to = dir.join(&name);
            quilt_durable::rename(&done.join(name), &to).map_err(io_error(&to))?;
        }
    }

    Ok(files::remove_dir(&done).map_err(io_error(&done))?)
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

/// Moves those parts of the existing data to `aside` whose replacement is not in place yet.
fn set_aside(dir: &Path, aside: &Path) -> io::Result<()> {
    for name in DATA {
        let old = dir.join(name);
        if !old.exists() || !dir.join(DONE).join(name).exists() {
            continue;
        }

        // An earlier restore into this epoch has kept the data from before the epoch, which must not be overwritten.
        let mut kept = aside.join(name);
        while kept.exists() {
            kept.add_extension("again");
        }
        if !aside.exists() {
            // The replica may have to go on with a restore that root has begun.
            let owner = std::fs::metadata(dir)?.uid();
            quilt_durable::durable_directory(aside)?;
            drop(std::os::unix::fs::lchown(aside, Some(owner), None));
        }
        quilt_durable::rename(&old, &kept)?;
    }
    Ok(())
}

/// The directory to which a restore into `epoch` moves the existing data.
#[must_use]
pub fn previous_data_dir(dir: &Path, epoch: u64) -> PathBuf {
    dir.join(format!("before-{epoch}"))
}
