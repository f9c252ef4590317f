//! [`SnapshotReceiver`]: receives a snapshot in chunks and replaces the current state with it.
//!
//! The *state* is the RocksDB database that results from applying the Raft log. Files are received into a staging
//! directory and named by checksum there, so that the next transfer can continue an interrupted one. The state changes
//! only with the rename in [`SnapshotReceiver::install`].

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quilt_durable::Durable;
use quilt_proto::FeatureLevel;
use quilt_state::StoreError;
use quilt_state::audit::audit;
use rocksdb::DB;

use super::{DATA, Manifest, ManifestFile, Shared, Snapshot, SnapshotError, Snapshots, io_error, raise_level, staging};
use crate::damage::DamageMarker;
use crate::db::{self, Presence};
use crate::state::RocksStore;
use crate::{files, home};

/// Suffix of a file that has not been received completely.
const PART: &str = ".part";

pub struct SnapshotReceiver {
    snapshots: Snapshots,
    manifest: Manifest,
    /// The number of this transfer. Only the newest transfer may write.
    transfer: u64,
    dir: PathBuf,
    /// Number of the file that is being written, the file, and its current length.
    open: Option<(usize, File, u64)>,
    /// Name, directory and database of the new state, once it has been verified.
    verified: Option<(String, PathBuf, DB)>,
}

impl std::fmt::Debug for SnapshotReceiver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotReceiver").field("manifest", &self.manifest).finish_non_exhaustive()
    }
}

/// A directory in which the files of a snapshot become a database.
pub(super) struct StagedState<'a> {
    pub(super) manifest: &'a Manifest,
    pub(super) dir: &'a Path,
}

impl StagedState<'_> {
    /// Creates the directory, and links or copies the files into it under their names in the manifest.
    pub(super) fn place_files(&self, from: impl Fn(&ManifestFile) -> PathBuf) -> Result<(), SnapshotError> {
        files::remove_dir(self.dir).map_err(io_error(self.dir))?;
        files::create_dir(self.dir).map_err(io_error(self.dir))?;

        for file in &self.manifest.files {
            let from = from(file);
            let to = self.dir.join(&file.name);
            if !from.exists() {
                return Err(SnapshotError::Incomplete(file.name.clone()));
            }
            if is_table(&file.name) {
                std::fs::hard_link(&from, &to).map_err(io_error(&to))?;
            } else {
                // The database may write to these files, so it must not share them with a snapshot.
                let content = std::fs::read(&from).map_err(io_error(&from))?;
                files::replace(&to, &content).map_err(io_error(&to))?;
            }
        }

        files::sync_dir(self.dir).map_err(io_error(self.dir))
    }

    /// Opens the database, compares its state with the manifest, and reads every row. This detects damaged blocks and
    /// rows that do not match the hash stored in the state, before the state is used.
    pub(super) fn verify(&self, shared: &Shared) -> Result<DB, SnapshotError> {
        let machine = super::machine_state(self.dir, &shared.memory)?;
        let found = machine.map(|machine| Manifest::from_state(&machine, &shared.stored));
        if !found.as_ref().is_some_and(|found| found.same_state(self.manifest)) {
            let describe = |manifest: &Manifest| format!("revision {} at {}", manifest.revision, manifest.id());
            return Err(SnapshotError::Content {
                found: found.map_or_else(|| "no state".to_owned(), |found| describe(&found)),
                expected: describe(self.manifest),
            });
        }

        let db = db::open_state_read_only(self.dir, &shared.memory).map_err(crate::state::failed)?;
        let audit = audit(&RocksStore::new(db, DamageMarker::detached()))
            .map_err(|error| StoreError(format!("the snapshot is damaged: {error}")))?;
        if !audit.matches() {
            let describe = |hash| format!("rows with the hash {hash}");
            return Err(SnapshotError::Content { found: describe(audit.found), expected: describe(audit.expected) });
        }

        let db = db::open_state(self.dir, &shared.memory, &shared.cache.0, Presence::Required);
        Ok(db.map_err(crate::state::failed)?)
    }
}

impl Shared {
    /// Atomically replaces the current state with a prepared one. If `opened` is an error, deletes the prepared state's
    /// directory instead.
    pub(super) fn switch_state(
        &self,
        level: &FeatureLevel,
        opened: Result<DB, SnapshotError>,
        name: &str,
        dir: &Path,
    ) -> Result<(), SnapshotError> {
        let db = match opened {
            Ok(db) => db,
            Err(error) => {
                files::remove_dir(dir).map_err(io_error(dir))?;
                return Err(error);
            }
        };

        // The state's feature level (its version of commands and formats) must be recorded first, so that a release
        // that cannot read the new state refuses the directory.
        raise_level(&self.home, level)?;
        // From here on, a restart opens the new state.
        let switched = home::point_to_state(&self.home, name).map_err(io_error(dir))?;
        self.store.damage_marker().clear().map_err(io_error(dir))?;
        *self.missing.lock() = None;
        delete_replaced_state(self.store.swap(db), switched);
        Ok(())
    }
}

/// A file that the sender has to send, and the offset to start from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// Index in the manifest.
    pub file: usize,
    pub offset: u64,
}

impl SnapshotReceiver {
    pub(super) fn begin(snapshots: Snapshots, manifest: Manifest) -> Result<Self, SnapshotError> {
        let shared = snapshots.shared();
        let lock = shared.transfer.lock();
        let transfer = shared.transfers.fetch_add(1, Ordering::SeqCst) + 1;
        let dir = staging(&shared.home);

        // Delete files of other snapshots that this one does not need.
        for name in files::names(&dir).map_err(io_error(&dir))? {
            let sum = name.strip_suffix(PART).unwrap_or(&name);
            if !manifest.files.iter().any(|file| file.checksum() == sum) {
                let path = dir.join(&name);
                std::fs::remove_file(&path).map_err(io_error(&path))?;
            }
        }

        drop(lock);
        Ok(Self { snapshots, manifest, transfer, dir, open: None, verified: None })
    }

    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The files that have to be sent, in the order in which they should be. Complete files are left out.
    ///
    /// # Errors
    /// The staging directory cannot be read.
    pub fn wanted(&self) -> Result<Vec<Wanted>, SnapshotError> {
        let mut wanted = BTreeMap::new();
        for (number, file) in self.manifest.files.iter().enumerate() {
            if self.staged(file).exists() {
                continue;
            }
            let part = self.part(file);
            let offset = std::fs::metadata(&part).map_or(0, |found| found.len());
            // If the partly received file is longer than the whole file should be, it is invalid: receive it again from
            // the start.
            let offset = if offset > file.size { 0 } else { offset };
            // Files with the same content are sent once.
            wanted.entry(file.sha256.clone()).or_insert(Wanted { file: number, offset });
        }

        let mut wanted: Vec<Wanted> = wanted.into_values().collect();
        wanted.sort_by_key(|wanted| wanted.file);
        Ok(wanted)
    }

    /// Writes a chunk of a file. After the last chunk, verifies the checksum of the file and syncs it.
    ///
    /// # Errors
    /// The chunk does not follow the previous one, the checksum is wrong (the file is deleted then), a file cannot be
    /// written, or a newer transfer has begun.
    pub fn write(&mut self, number: usize, offset: u64, chunk: &[u8]) -> Result<(), SnapshotError> {
        let snapshots = self.snapshots.clone();
        let _lock = self.lock(&snapshots)?;
        let file = self.manifest.file(number)?.clone();
        let refuse = |reason: String| SnapshotError::Chunk { file: file.name.clone(), reason };
        let part = self.part(&file);

        let (mut opened, at) = match self.open.take() {
            Some((open, opened, at)) if open == number => (opened, at),
            _ => open_part(&part, offset)?,
        };
        if at != offset {
            return Err(refuse(format!("received a chunk at offset {offset}, expected offset {at}")));
        }

        let end = at + chunk.len() as u64;
        if end > file.size {
            return Err(refuse(format!("received a chunk that ends at {end}, but the file has {} bytes", file.size)));
        }

        opened.write_all(chunk).map_err(io_error(&part))?;
        if end < file.size {
            self.open = Some((number, opened, end));
            return Ok(());
        }

        opened.sync_all().map_err(io_error(&part))?;
        drop(opened);

        let (found, _) = files::checksum(&part).map_err(io_error(&part))?;
        if found != file.sha256 {
            std::fs::remove_file(&part).map_err(io_error(&part))?;
            return Err(SnapshotError::Checksum {
                file: file.name.clone(),
                found: hex::encode(found),
                expected: file.checksum(),
            });
        }

        let staged = self.staged(&file);
        std::fs::rename(&part, &staged).map_err(io_error(&staged))
    }

    /// Replaces the state with the snapshot, and keeps it as the newest snapshot. Blocks. The caller must not apply
    /// entries meanwhile, and has to reload its state afterwards.
    ///
    /// # Errors
    /// If files are missing, or contain another state than the manifest describes, the state is unchanged. After an IO
    /// error the current state may be the old or the new one: the caller has to stop, and a restart opens one of them.
    pub fn install(mut self) -> Result<Arc<Snapshot>, SnapshotError> {
        let snapshots = self.snapshots.clone();
        let _lock = self.lock(&snapshots)?;
        self.open = None;
        let shared = snapshots.shared();

        let (name, dir, db) = match self.verified.take() {
            Some(verified) => verified,
            None => self.open_staged(&snapshots)?,
        };

        shared.switch_state(&self.manifest.level(), Ok(db), &name, &dir)?;
        let snapshot = self.keep_as_snapshot()?;

        for file in &self.manifest.files {
            let staged = self.staged(file);
            match std::fs::remove_file(&staged) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(io_error(&staged)(error)),
                _ => {}
            }
        }
        Ok(snapshot)
    }

    /// Opens the received state and reads every row, so that a later [`SnapshotReceiver::install`] is quick. Blocks.
    ///
    /// # Errors
    /// The errors of [`SnapshotReceiver::install`]. The state is unchanged.
    pub fn verify(&mut self) -> Result<(), SnapshotError> {
        let snapshots = self.snapshots.clone();
        let _lock = self.lock(&snapshots)?;
        self.open = None;
        self.verified = None;
        self.verified = Some(self.open_staged(&snapshots)?);
        Ok(())
    }

    /// Assembles the received files in a new state directory and verifies them. Returns its name, path and database.
    fn open_staged(&self, snapshots: &Snapshots) -> Result<(String, PathBuf, DB), SnapshotError> {
        let shared = snapshots.shared();
        let (name, dir) = home::next_state(&shared.home).map_err(io_error(&shared.home))?;
        let staged = StagedState { manifest: &self.manifest, dir: &dir };
        match staged.place_files(|file| self.staged(file)).and_then(|()| staged.verify(shared)) {
            Ok(db) => Ok((name, dir, db)),
            Err(error) => {
                files::remove_dir(&dir).map_err(io_error(&dir))?;
                Err(error)
            }
        }
    }

    fn keep_as_snapshot(&self) -> Result<Arc<Snapshot>, SnapshotError> {
        let unfinished = self.snapshots.stage("received")?;
        let data = unfinished.path().join(DATA);
        StagedState { manifest: &self.manifest, dir: &data }.place_files(|file| self.staged(file))?;
        self.snapshots.keep(self.manifest.clone(), unfinished)
    }

    /// Locks the staging directory. Fails if a newer transfer owns it.
    fn lock<'a>(&self, snapshots: &'a Snapshots) -> Result<parking_lot::MutexGuard<'a, ()>, SnapshotError> {
        let shared = snapshots.shared();
        let lock = shared.transfer.lock();
        if shared.transfers.load(Ordering::SeqCst) == self.transfer { Ok(lock) } else { Err(SnapshotError::Superseded) }
    }

    /// The path of a file that has been received completely.
    fn staged(&self, file: &ManifestFile) -> PathBuf {
        self.dir.join(file.checksum())
    }

    /// The path of a file while it is received.
    fn part(&self, file: &ManifestFile) -> PathBuf {
        self.dir.join(file.checksum() + PART)
    }
}

/// RocksDB never changes a table, so databases and snapshots can share them through hard links.
fn is_table(name: &str) -> bool {
    name.ends_with(".sst")
}

/// Opens an incomplete file to continue at `offset`. Offset 0 truncates it. Returns the file and its length.
fn open_part(path: &Path, offset: u64) -> Result<(File, u64), SnapshotError> {
    if offset == 0 {
        return Ok((files::create_file(path).map_err(io_error(path))?, 0));
    }
    let opened = OpenOptions::new().append(true).mode(0o600).open(path).map_err(io_error(path))?;
    let length = opened.metadata().map_err(io_error(path))?.len();
    Ok((opened, length))
}

/// How long to wait for readers of the old state. A scan takes about a millisecond.
const READER_TIMEOUT: Duration = Duration::from_secs(5);

/// Closes and deletes a replaced state after its last reader has finished. If that takes too long, the next start
/// deletes it.
fn delete_replaced_state(mut old: Arc<DB>, _replacement: Durable) {
    let path = old.path().to_owned();
    old.cancel_all_background_work(true);

    let step = Duration::from_millis(2);
    let mut waited = Duration::ZERO;
    loop {
        match Arc::try_unwrap(old) {
            Ok(db) => {
                drop(db);
                break;
            }
            Err(held) if waited < READER_TIMEOUT => {
                old = held;
                std::thread::sleep(step);
                waited += step;
            }
            Err(_) => {
                tracing::warn!(path = %path.display(), "the old state is still being read; the next start deletes it");
                return;
            }
        }
    }

    if let Err(error) = files::remove_dir(&path) {
        tracing::warn!(%error, path = %path.display(), "cannot delete the old state; the next start deletes it");
    }
}
