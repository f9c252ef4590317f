//! Builds, keeps and installs snapshots. A snapshot is the whole *state*, the database that results from applying the
//! Raft log, at one position of that log.
//!
//! A snapshot is built as a RocksDB checkpoint, which needs only a flush and hard links. It is sent file by file; files
//! are identified by checksum, so an interrupted transfer continues with what is missing. The received state is
//! prepared next to the current one and becomes current with a single rename. After a crash the replica therefore has
//! either the old state or the new one, and [`crate::Home`] removes the other when it opens.
//!
//! The network transfer itself is not part of this crate.

mod manifest;
mod receive;

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use quilt_durable::{Durable, StagedDirectory};
use quilt_proto::FeatureLevel;
use quilt_proto::state::MachineState;
use quilt_state::{Family, StoreError};
use rocksdb::Cache;

pub use manifest::{Manifest, ManifestError, ManifestFile};
pub use receive::SnapshotReceiver;

use crate::damage::DamageMarker;
use crate::db::{self, Memory};
use crate::files;
use crate::format::{self, IdentityFile};
use crate::log::LogPosition;
use crate::state::{RocksStore, row};

/// File of a snapshot that lists its other files.
const MANIFEST: &str = "manifest";
/// File of the data directory with the last known members.
pub(crate) const MEMBERS: &str = "members";
/// Directory of a snapshot with the files of the database.
const DATA: &str = "data";
/// Suffix of a snapshot that is not complete.
const UNFINISHED: &str = ".unfinished";

/// Why a snapshot or a backup could not be built, read or installed.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("{path}: {source}")]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error("nothing has been applied yet, so there is no state for a snapshot")]
    Empty,
    /// A chunk has a wrong offset or length.
    #[error("snapshot file {file}: {reason}")]
    Chunk { file: String, reason: String },
    /// A received file is damaged. It was deleted and can be sent again.
    #[error("snapshot file {file} has checksum {found}, expected {expected}")]
    Checksum { file: String, found: String, expected: String },
    #[error("snapshot file {0} is missing")]
    Incomplete(String),
    /// The files are readable, but the manifest describes another state.
    #[error("the snapshot contains {found}, but its manifest describes {expected}")]
    Content { found: String, expected: String },
    #[error("{0} is not a backup of a control plane")]
    NotABackup(PathBuf),
    #[error("{path} has {found} bytes instead of {expected}: the backup is incomplete or damaged, use another copy")]
    Length { path: PathBuf, found: u64, expected: u64 },
    #[error("a newer snapshot transfer has replaced this one")]
    Superseded,
}

/// Returns a function that adds `path` to an IO error.
pub(crate) fn io_error(path: &Path) -> impl FnOnce(io::Error) -> SnapshotError + use<> {
    let path = path.to_owned();
    move |source| SnapshotError::Io { path, source }
}

/// A complete snapshot on disk. After a newer one has replaced it, its files are deleted when the last reference is
/// dropped.
#[derive(Debug)]
pub struct Snapshot {
    dir: PathBuf,
    manifest: Manifest,
    replaced: AtomicBool,
}

impl Snapshot {
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Reads a chunk of a file. Returns no bytes at its end.
    ///
    /// # Errors
    /// The file does not exist or cannot be read.
    pub fn read(&self, file: usize, offset: u64, max_bytes: usize) -> Result<Bytes, SnapshotError> {
        let entry = self.manifest.file(file)?;
        let path = self.dir.join(DATA).join(&entry.name);
        let left = entry.size.saturating_sub(offset);
        let mut chunk = vec![0; usize::try_from(left).unwrap_or(usize::MAX).min(max_bytes)];

        let opened = File::open(&path).map_err(io_error(&path))?;
        opened.read_exact_at(&mut chunk, offset).map_err(io_error(&path))?;
        Ok(chunk.into())
    }

    /// Opens the state in the snapshot for reading. The snapshot must outlive the result.
    ///
    /// # Errors
    /// A file is damaged or cannot be read.
    pub fn open_state(&self) -> Result<RocksStore, SnapshotError> {
        let memory = Memory::default();
        let db = db::open_state_read_only_with(&self.dir.join(DATA), &memory, &db::block_cache(&memory));
        Ok(RocksStore::new(db.map_err(crate::state::failed)?, DamageMarker::detached()))
    }

    /// Lets the last reference delete the files.
    fn retire(&self, _newer: Durable) {
        self.replaced.store(true, Ordering::Release);
    }

    fn path(&self, file: &ManifestFile) -> PathBuf {
        self.dir.join(DATA).join(&file.name)
    }

    /// Reads a whole file and returns what is wrong with it, if anything.
    ///
    /// # Errors
    /// The manifest has no such file.
    pub fn damage(&self, file: usize) -> Result<Option<String>, SnapshotError> {
        let file = self.manifest.file(file)?;
        let path = self.path(file);
        Ok(match files::checksum(&path) {
            Ok((found, _)) if found == file.sha256 => None,
            Ok(_) => Some(format!("{} does not match the checksum in its manifest", path.display())),
            Err(error) => Some(format!("{}: {error}", path.display())),
        })
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        if self.replaced.load(Ordering::Acquire)
            && let Err(error) = files::remove_dir(&self.dir)
        {
            tracing::warn!(%error, dir = %self.dir.display(), "cannot delete an old snapshot before the next start");
        }
    }
}

/// Builds, stores and receives the snapshots of a replica. Only the newest one is kept.
#[derive(Clone, Debug)]
pub struct Snapshots {
    shared: Arc<Shared>,
}

/// The state that all clones of [`Snapshots`] share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) home: PathBuf,
    pub(crate) stored: IdentityFile,
    pub(crate) memory: Memory,
    pub(crate) cache: SharedCache,
    pub(crate) store: RocksStore,
    newest: Mutex<Option<Arc<Snapshot>>>,
    /// Why there is no state, if it has to be restored from a snapshot.
    pub(crate) missing: Mutex<Option<String>>,
    /// Held while a snapshot is built.
    building: Mutex<()>,
    /// The remaining time for which building may sleep. See [`Snapshots::allow_pauses`].
    pauses: Mutex<Duration>,
    /// Held while the staging directory is used.
    pub(crate) transfer: Mutex<()>,
    /// Number of transfers so far. Only the newest one may use the staging directory.
    pub(crate) transfers: AtomicU64,
}

/// The block cache of the state, in a wrapper because RocksDB's cache does not implement `Debug`.
#[derive(Clone)]
pub(crate) struct SharedCache(pub(crate) Cache);

impl std::fmt::Debug for SharedCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Cache")
    }
}

/// Directory of complete snapshots.
pub(crate) fn snapshots_dir(home: &Path) -> PathBuf {
    home.join("snapshots")
}

/// Directory for the files of a snapshot that is being received.
pub(crate) fn staging(home: &Path) -> PathBuf {
    home.join("incoming")
}

impl Snapshots {
    /// Opens the snapshots of a data directory. Deletes all but the newest complete one.
    pub(crate) fn open(
        home: &Path,
        stored: IdentityFile,
        memory: Memory,
        cache: Cache,
        store: RocksStore,
        missing: Option<String>,
    ) -> Result<Self, SnapshotError> {
        for dir in [snapshots_dir(home), staging(home)] {
            files::create_dir(&dir).map_err(io_error(&dir))?;
        }

        let staging = staging(home);
        for name in files::names(&staging).map_err(io_error(&staging))? {
            let path = staging.join(name);
            std::fs::remove_file(&path).map_err(io_error(&path))?;
        }

        let newest = find_newest(home, &stored)?;
        remove_others(home, newest.as_ref())?;
        Ok(Self {
            shared: Arc::new(Shared {
                home: home.to_owned(),
                stored,
                memory,
                cache: SharedCache(cache),
                store,
                newest: Mutex::new(newest.map(Arc::new)),
                missing: Mutex::new(missing),
                building: Mutex::new(()),
                pauses: Mutex::default(),
                transfer: Mutex::new(()),
                transfers: AtomicU64::new(0),
            }),
        })
    }

    #[must_use]
    pub fn newest(&self) -> Option<Arc<Snapshot>> {
        self.shared.newest.lock().clone()
    }

    /// Lets [`Snapshots::build`] sleep for up to `total`, to leave CPU and disk to requests. Also applies to a build
    /// that is running.
    pub fn allow_pauses(&self, total: Duration) {
        *self.shared.pauses.lock() = total;
    }

    /// Makes a snapshot of the current state, or returns the newest one if nothing was applied since. Blocks while the
    /// state is flushed, and while new tables are read for their checksums.
    ///
    /// # Errors
    /// Nothing has been applied yet, or a file or the store failed. The previous snapshot is kept.
    pub fn build(&self) -> Result<Arc<Snapshot>, SnapshotError> {
        let _building = self.shared.building.lock();
        let newest = self.newest();

        let unfinished = self.stage("build")?;
        let data = unfinished.path().join(DATA);
        self.shared.store.checkpoint(&data)?;
        let machine = machine_state(&data, &self.shared.memory)?.ok_or(SnapshotError::Empty)?;
        let mut manifest = Manifest::from_state(&machine, &self.shared.stored);
        if let Some(newest) = newest.filter(|newest| newest.manifest.same_state(&manifest)) {
            files::remove_dir(unfinished.path()).map_err(io_error(unfinished.path()))?;
            return Ok(newest);
        }

        for name in files::names(&data).map_err(io_error(&data))? {
            if Manifest::is_snapshot_file(&name) {
                manifest.files.push(self.describe(&data, name)?);
            }
        }

        self.keep(manifest, unfinished)
    }

    /// Begins the directory of a snapshot. Each `origin` has one at a time.
    pub(crate) fn stage(&self, origin: &str) -> Result<StagedDirectory, SnapshotError> {
        let path = snapshots_dir(&self.shared.home).join(format!("{origin}{UNFINISHED}"));
        StagedDirectory::create(path.clone()).map_err(io_error(&path))
    }

    /// Deletes the damaged snapshot at a position and builds another. Returns the newest one if it has already been
    /// replaced. If the state shares the damaged file, marks the state as damaged.
    ///
    /// # Errors
    /// The errors of [`Snapshots::build`], or the state is damaged as well.
    pub fn replace_damaged(&self, damaged: LogPosition, what: &str) -> Result<Arc<Snapshot>, SnapshotError> {
        let old = {
            let mut newest = self.shared.newest.lock();
            match newest.take_if(|newest| newest.manifest.position() == damaged) {
                Some(old) => old,
                None => {
                    drop(newest);
                    return self.build();
                }
            }
        };
        tracing::error!(what, "a snapshot is damaged; building another");

        for file in 0..old.manifest.files.len() {
            let Some(damage) = old.damage(file)? else { continue };
            let file = old.manifest.file(file)?;
            let inode = |path: &Path| std::fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
            let shared = inode(&self.shared.store.path().join(&file.name));
            if shared.is_some() && shared == inode(&old.path(file)) {
                self.mark_state_damaged(&format!("{damage}, and the state uses the same file"));
                return Err(SnapshotError::Store(StoreError(damage)));
            }
        }

        // Delete the snapshot now, not with its last reference: the next snapshot may have the same directory.
        files::remove_dir(&old.dir).map_err(io_error(&old.dir))?;
        self.build()
    }

    /// Name, size and checksum of a file. Reuses the checksum if the newest snapshot shares the file.
    fn describe(&self, data: &Path, name: String) -> Result<ManifestFile, SnapshotError> {
        let path = data.join(&name);
        let found = std::fs::metadata(&path).map_err(io_error(&path))?;
        if let Some(newest) = self.newest()
            && let Some(known) = newest.manifest.files.iter().find(|file| file.name == name)
        {
            let shared = newest.dir.join(DATA).join(&name);
            let is_same_file =
                std::fs::metadata(&shared).is_ok_and(|other| (other.dev(), other.ino()) == (found.dev(), found.ino()));
            if is_same_file {
                return Ok(known.clone());
            }
        }

        let (sha256, size) = files::checksum_with_pauses(&path, &self.shared.pauses).map_err(io_error(&path))?;
        Ok(ManifestFile { name, size, sha256: sha256.into() })
    }

    /// Completes the snapshot in `unfinished` and makes it the newest one, unless there is one of a later position.
    pub(crate) fn keep(&self, manifest: Manifest, unfinished: StagedDirectory) -> Result<Arc<Snapshot>, SnapshotError> {
        let path = unfinished.path().join(MANIFEST);
        files::replace(&path, &manifest.encode()).map_err(io_error(&path))?;

        let dir = snapshots_dir(&self.shared.home).join(manifest.id());
        let mut newest = self.shared.newest.lock();
        // Discard this snapshot if one that is at least as new was received while this one was built.
        if let Some(newest) = newest.as_ref().filter(|newest| newest.manifest.position() >= manifest.position()) {
            files::remove_dir(unfinished.path()).map_err(io_error(unfinished.path()))?;
            return Ok(newest.clone());
        }

        files::remove_dir(&dir).map_err(io_error(&dir))?;
        let published = unfinished.publish(&dir).map_err(io_error(&dir))?;

        let snapshot = Arc::new(Snapshot { dir, manifest, replaced: AtomicBool::new(false) });
        if let Some(old) = newest.replace(snapshot.clone()) {
            old.retire(published);
        }
        Ok(snapshot)
    }

    /// Why the state is damaged, if it is. The next start restores it.
    #[must_use]
    pub fn damage(&self) -> Option<String> {
        self.shared.store.damage_marker().damage()
    }

    /// Marks the state as damaged. Callers use it when the rows do not match the stored hash, or when the hash differs
    /// from that of other replicas.
    pub fn mark_state_damaged(&self, what: &str) {
        self.shared.store.damage_marker().mark_damaged(what);
    }

    /// Marks the state as damaged, and discards this replica's snapshot: it is unknown since when the state is damaged.
    pub fn mark_all_damaged(&self, what: &str) {
        self.mark_state_damaged(what);
        if let Some(own) = self.shared.newest.lock().take() {
            own.replaced.store(true, Ordering::Release);
        }
    }

    /// Why there is no state, if it has to be restored from another replica.
    #[must_use]
    pub fn missing(&self) -> Option<String> {
        self.shared.missing.lock().clone()
    }

    /// Records that the state has committed entries which the other replicas have lost.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save_conflict(&self, what: &str) -> Result<(), SnapshotError> {
        crate::damage::write_conflict(&self.shared.home, what).map_err(io_error(&self.shared.home))
    }

    /// Reads what [`Snapshots::save_conflict`] has recorded.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn read_conflict(&self) -> Result<Option<String>, SnapshotError> {
        crate::damage::read_conflict(&self.shared.home).map_err(io_error(&self.shared.home))
    }

    /// Free and total bytes of the disk of the data directory.
    #[must_use]
    pub fn space(&self) -> Option<(u64, u64)> {
        // This calls the C library, as RocksDB does for all disk access, so that the tests' fault injection sees the
        // call.
        let disk = nix::sys::statvfs::statvfs(&self.shared.home).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
        Some((bytes(disk.blocks_available()), bytes(disk.blocks())))
    }

    /// The last known members, encoded by the Raft layer.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn members(&self) -> Result<Option<Bytes>, SnapshotError> {
        let path = self.shared.home.join(MEMBERS);
        Ok(files::read_optional(&path).map_err(io_error(&path))?.map(Bytes::from))
    }

    /// Saves the members outside of the state, so that a replica can find its peers when the state is lost.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save_members(&self, members: &[u8]) -> Result<(), SnapshotError> {
        let path = self.shared.home.join(MEMBERS);
        files::replace(&path, members).map_err(io_error(&path))
    }

    /// Raises the feature level (the version of commands and formats) that is recorded in the data directory. Has to be
    /// called before the state reaches that level, so that releases that do not support it refuse the directory.
    ///
    /// # Errors
    /// The identity file cannot be read or written.
    pub fn raise_level(&self, level: &FeatureLevel) -> Result<(), SnapshotError> {
        raise_level(&self.shared.home, level)
    }

    /// Restores the state from the replica's own snapshot, if it is intact and the log has all later entries. Otherwise
    /// deletes the snapshot, because it may share damaged tables with the state.
    pub(crate) fn restore_own(&self, purged_index: Option<u64>) {
        let Some(own) = self.newest() else { return };
        let index = own.manifest.index;
        let restored = match purged_index {
            Some(purged) if index < purged => Err(format!("the log no longer has the entries after {index}")),
            _ => self.install_own(&own).map_err(|error| error.to_string()),
        };

        match restored {
            Ok(()) => tracing::warn!(index, "the state was restored from this replica's own snapshot"),
            Err(reason) => {
                tracing::warn!(reason, "the state cannot be restored from this replica's own snapshot");
                *self.shared.newest.lock() = None;
                own.replaced.store(true, Ordering::Release);
            }
        }
    }

    /// Verifies this replica's own snapshot, and makes a copy of it the current state.
    pub(crate) fn install_own(&self, own: &Snapshot) -> Result<(), SnapshotError> {
        let data = own.dir.join(DATA);
        for file in &own.manifest.files {
            let path = data.join(&file.name);
            let (found, _) = files::checksum(&path).map_err(io_error(&path))?;
            if found != file.sha256 {
                return Err(SnapshotError::Checksum {
                    file: file.name.clone(),
                    found: hex::encode(found),
                    expected: file.checksum(),
                });
            }
        }

        let (name, dir) = crate::home::next_state(&self.shared.home).map_err(io_error(&self.shared.home))?;
        let staged = receive::StagedState { manifest: &own.manifest, dir: &dir };
        let opened = staged.place_files(|file| data.join(&file.name)).and_then(|()| staged.verify(&self.shared));
        self.shared.switch_state(&own.manifest.level(), opened, &name, &dir)
    }

    /// Begins to receive a snapshot from another replica. Ends an earlier transfer.
    ///
    /// # Errors
    /// The snapshot is not for this replica, or the staging directory cannot be prepared.
    pub fn receive(&self, manifest: Manifest) -> Result<SnapshotReceiver, SnapshotError> {
        manifest.accept(&self.shared.stored)?;
        SnapshotReceiver::begin(self.clone(), manifest)
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.shared
    }
}

/// Raises the feature level in the identity file of a data directory.
fn raise_level(home: &Path, level: &FeatureLevel) -> Result<(), SnapshotError> {
    format::raise_level(home, level).map_err(|error| io_error(home)(io::Error::other(error)))
}

/// Reads the state machine's own row, which holds its position, revision and hash, from a database that is not open.
pub(crate) fn machine_state(dir: &Path, memory: &Memory) -> Result<Option<MachineState>, SnapshotError> {
    let db = db::open_state_read_only(dir, memory).map_err(crate::state::failed)?;
    let Some(bytes) = row(&db, Family::Meta, quilt_state::row::MACHINE)? else { return Ok(None) };
    let machine = MachineState::decode(bytes);
    Ok(Some(machine.map_err(|error| StoreError(format!("cannot decode the row of the state machine: {error}")))?))
}

/// Finds the snapshot that a start uses: the newest complete one. Changes nothing.
pub(crate) fn find_newest(home: &Path, stored: &IdentityFile) -> Result<Option<Snapshot>, SnapshotError> {
    let snapshots_dir = snapshots_dir(home);
    if !snapshots_dir.is_dir() {
        return Ok(None);
    }

    // The names sort by position, so a later one is newer.
    let names = files::names(&snapshots_dir).map_err(io_error(&snapshots_dir))?;
    for name in names.iter().rev().filter(|name| !name.ends_with(UNFINISHED)) {
        let dir = snapshots_dir.join(name);
        let path = dir.join(MANIFEST);
        let Some(content) = files::read_optional(&path).map_err(io_error(&path))? else { continue };
        if let Ok(manifest) = Manifest::decode(&content)
            && manifest.accept(stored).is_ok()
        {
            return Ok(Some(Snapshot { dir, manifest, replaced: AtomicBool::new(false) }));
        }
    }
    Ok(None)
}

/// Returns a sentence for each complete snapshot whose manifest cannot be decoded.
pub(crate) fn list_damaged_manifests(home: &Path) -> io::Result<Vec<String>> {
    let snapshots_dir = snapshots_dir(home);
    let names = if snapshots_dir.is_dir() { files::names(&snapshots_dir)? } else { Vec::new() };

    let mut damaged = Vec::new();
    for name in names {
        let path = snapshots_dir.join(name).join(MANIFEST);
        if let Some(Err(error)) = files::read_optional(&path)?.map(|content| Manifest::decode(&content)) {
            damaged.push(format!("{}: {error}", path.display()));
        }
    }
    Ok(damaged)
}

/// Removes older snapshots, and what a crash has left of building or deleting one.
fn remove_others(home: &Path, kept: Option<&Snapshot>) -> Result<(), SnapshotError> {
    let snapshots_dir = snapshots_dir(home);
    for name in files::names(&snapshots_dir).map_err(io_error(&snapshots_dir))? {
        let dir = snapshots_dir.join(name);
        if kept.is_none_or(|kept| kept.dir != dir) {
            files::remove_dir(&dir).map_err(io_error(&dir))?;
        }
    }
    Ok(())
}
