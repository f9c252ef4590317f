//! The traits through which this crate uses snapshots: a [`SnapshotHome`] builds and keeps them, the sender reads a
//! [`SnapshotSource`] in chunks, and the receiver writes the chunks to a [`SnapshotSink`]. The traits are implemented
//! here for RocksDB and for a state in memory. Each implementation defines what its snapshots contain.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use quilt_proto::FeatureLevel;
use quilt_state::{Machine, MemoryStore, Position};
use quilt_storage::snapshot::SnapshotReceiver;
use quilt_storage::{Manifest, Snapshot, Snapshots};

use crate::base::types::TypeConfig;
use crate::disk::in_memory_snapshot::InMemorySnapshot;

#[derive(Debug, thiserror::Error)]
#[error("snapshot: {0}")]
pub struct SnapshotFailed(pub String);

pub(crate) fn failed(error: impl std::fmt::Display) -> SnapshotFailed {
    SnapshotFailed(error.to_string())
}

/// Runs work that reads or writes files on a blocking thread.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SnapshotFailed> + Send + 'static,
) -> Result<T, SnapshotFailed> {
    TypeConfig::spawn_blocking(work).await.unwrap_or_else(|error| Err(failed(error)))
}

/// The part of a file that is still to be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WantedFile {
    /// The number of the file in the snapshot.
    pub file: usize,
    /// The offset to continue at.
    pub offset: u64,
}

/// A complete snapshot that can be read and sent.
pub trait SnapshotSource: Send + Sync + 'static {
    /// The snapshot's description, opaque to the sender.
    fn manifest(&self) -> Bytes;

    /// The last log entry that the snapshot covers.
    fn position(&self) -> Position;

    /// The encoded membership at the last log entry that the snapshot covers.
    fn membership(&self) -> Bytes;

    /// Total size, for progress.
    fn bytes(&self) -> u64;

    /// Reads a chunk of a file; it is empty at the end.
    ///
    /// # Errors
    /// The file cannot be read.
    fn read(&self, file: usize, offset: u64, bytes_max: usize) -> Result<Bytes, SnapshotFailed>;

    /// Reads a whole file and returns a description of any damage.
    ///
    /// # Errors
    /// There is no such file.
    fn damage(&self, _file: usize) -> Result<Option<String>, SnapshotFailed> {
        Ok(None)
    }
}

/// A snapshot that is being received.
pub trait SnapshotSink: Send + Sync + 'static {
    /// The parts that are still to be sent.
    ///
    /// # Errors
    /// The parts received earlier cannot be read.
    fn wanted(&self) -> Result<Vec<WantedFile>, SnapshotFailed>;

    /// The disk space that these parts will take.
    ///
    /// # Errors
    /// The parts received earlier cannot be read.
    fn count_wanted_bytes(&self) -> Result<u64, SnapshotFailed> {
        Ok(0)
    }

    /// The last log entry that the snapshot covers.
    fn position(&self) -> Position;

    /// The encoded membership at the last log entry that the snapshot covers.
    fn membership(&self) -> Bytes;

    /// Adds a chunk.
    ///
    /// # Errors
    /// The chunk is out of place or cannot be written.
    fn write(&mut self, file: usize, offset: u64, chunk: &[u8]) -> Result<(), SnapshotFailed>;

    /// Reads everything received, so that a damaged snapshot is refused before it replaces anything.
    ///
    /// # Errors
    /// The snapshot is incomplete or damaged.
    fn verify(&mut self) -> Result<(), SnapshotFailed> {
        Ok(())
    }

    /// Replaces the state with the snapshot in one step.
    ///
    /// # Errors
    /// The snapshot is incomplete or damaged; the state is unchanged.
    fn install(self: Box<Self>) -> Result<(), SnapshotFailed>;
}

/// The snapshots of one replica.
pub trait SnapshotHome: Send + Sync + 'static {
    /// Takes a snapshot of the current state.
    ///
    /// # Errors
    /// The store failed, or nothing has been applied yet.
    fn build(&self) -> Result<Arc<dyn SnapshotSource>, SnapshotFailed>;

    /// Lets a build pause for up to `total` in all, to leave CPU and disk to requests. Also applies to a running build.
    fn allow_pauses(&self, _total: Duration) {}

    /// Discards the newest snapshot because it is damaged, if it is still the one at `position`, and takes another.
    ///
    /// # Errors
    /// The state uses the same damaged file as the snapshot, or the store failed.
    fn replace_damaged(&self, _position: Position, _what: &str) -> Result<(), SnapshotFailed> {
        self.build().map(drop)
    }

    /// Describes the damage found in the state, if any: the replica then stops.
    fn damage(&self) -> Option<String> {
        None
    }

    /// Marks the state as damaged.
    fn mark_state_damaged(&self, what: &str) {
        tracing::error!(what, "the state is damaged");
    }

    /// Marks the state as damaged and discards this replica's snapshot too. Use it when it is unknown since when the
    /// state has been damaged.
    fn mark_all_damaged(&self, what: &str) {
        self.mark_state_damaged(what);
    }

    /// Records that the state has committed entries which the other replicas have lost.
    ///
    /// # Errors
    /// The record cannot be written.
    fn save_conflict(&self, _what: &str) -> Result<(), SnapshotFailed> {
        Ok(())
    }

    /// Reads what [`SnapshotHome::save_conflict`] has recorded.
    ///
    /// # Errors
    /// The record cannot be read.
    fn read_conflict(&self) -> Result<Option<String>, SnapshotFailed> {
        Ok(None)
    }

    /// Says why the state is missing and has to be fetched from another replica; `None` if the state exists.
    fn missing(&self) -> Option<String> {
        None
    }

    /// Free and total bytes of the disk; `None` if the replica stores nothing on a disk.
    fn space(&self) -> Option<(u64, u64)> {
        None
    }

    /// The Raft members that `save_members` stored last.
    fn members(&self) -> Option<Bytes> {
        None
    }

    /// Records the feature level (the version of commands and formats) that the state is about to reach. The level is
    /// stored outside the state, so that an older release finds the level before it reads the state.
    ///
    /// # Errors
    /// The level cannot be written.
    fn raise_level(&self, _level: &FeatureLevel) -> Result<(), SnapshotFailed> {
        Ok(())
    }

    /// Stores the members outside the state, so that they survive a loss of the state. A failure is not returned,
    /// because the members are needed only after such a loss.
    fn save_members(&self, _members: &[u8]) {}

    /// The newest complete snapshot.
    fn newest(&self) -> Option<Arc<dyn SnapshotSource>>;

    /// Starts to receive a snapshot from another replica.
    ///
    /// # Errors
    /// The snapshot is not meant for this replica.
    fn receive(&self, manifest: &[u8]) -> Result<Box<dyn SnapshotSink>, SnapshotFailed>;
}

const fn position_of(manifest: &Manifest) -> Position {
    Position { index: manifest.index, term: manifest.term, leader: manifest.leader }
}

impl SnapshotSource for Snapshot {
    fn manifest(&self) -> Bytes {
        Self::manifest(self).encode()
    }

    fn position(&self) -> Position {
        position_of(Self::manifest(self))
    }

    fn membership(&self) -> Bytes {
        Self::manifest(self).membership.clone()
    }

    fn bytes(&self) -> u64 {
        Self::manifest(self).size()
    }

    fn read(&self, file: usize, offset: u64, bytes_max: usize) -> Result<Bytes, SnapshotFailed> {
        Self::read(self, file, offset, bytes_max).map_err(failed)
    }

    fn damage(&self, file: usize) -> Result<Option<String>, SnapshotFailed> {
        Self::damage(self, file).map_err(failed)
    }
}

impl SnapshotSink for SnapshotReceiver {
    fn wanted(&self) -> Result<Vec<WantedFile>, SnapshotFailed> {
        let wanted = Self::wanted(self).map_err(failed)?;
        Ok(wanted.into_iter().map(|wanted| WantedFile { file: wanted.file, offset: wanted.offset }).collect())
    }

    fn count_wanted_bytes(&self) -> Result<u64, SnapshotFailed> {
        let wanted = Self::wanted(self).map_err(failed)?;
        Ok(wanted.iter().map(|wanted| self.manifest().files[wanted.file].size - wanted.offset).sum())
    }

    fn position(&self) -> Position {
        position_of(self.manifest())
    }

    fn membership(&self) -> Bytes {
        self.manifest().membership.clone()
    }

    fn write(&mut self, file: usize, offset: u64, chunk: &[u8]) -> Result<(), SnapshotFailed> {
        Self::write(self, file, offset, chunk).map_err(failed)
    }

    fn verify(&mut self) -> Result<(), SnapshotFailed> {
        Self::verify(self).map_err(failed)
    }

    fn install(self: Box<Self>) -> Result<(), SnapshotFailed> {
        Self::install(*self).map(drop).map_err(failed)
    }
}

impl SnapshotHome for Snapshots {
    fn build(&self) -> Result<Arc<dyn SnapshotSource>, SnapshotFailed> {
        Ok(Self::build(self).map_err(failed)?)
    }

    fn allow_pauses(&self, total: Duration) {
        Self::allow_pauses(self, total);
    }

    fn replace_damaged(&self, position: Position, what: &str) -> Result<(), SnapshotFailed> {
        Self::replace_damaged(self, position, what).map(drop).map_err(failed)
    }

    fn damage(&self) -> Option<String> {
        Self::damage(self)
    }

    fn mark_state_damaged(&self, what: &str) {
        Self::mark_state_damaged(self, what);
    }

    fn mark_all_damaged(&self, what: &str) {
        Self::mark_all_damaged(self, what);
    }

    fn save_conflict(&self, what: &str) -> Result<(), SnapshotFailed> {
        Self::save_conflict(self, what).map_err(failed)
    }

    fn read_conflict(&self) -> Result<Option<String>, SnapshotFailed> {
        Self::read_conflict(self).map_err(failed)
    }

    fn missing(&self) -> Option<String> {
        Self::missing(self)
    }

    fn space(&self) -> Option<(u64, u64)> {
        Self::space(self)
    }

    fn members(&self) -> Option<Bytes> {
        let read = Self::members(self).inspect_err(|error| tracing::warn!(%error, "cannot read the stored members"));
        read.ok().flatten()
    }

    fn save_members(&self, members: &[u8]) {
        if let Err(error) = Self::save_members(self, members) {
            tracing::warn!(%error, "cannot store the members");
        }
    }

    fn raise_level(&self, level: &FeatureLevel) -> Result<(), SnapshotFailed> {
        Self::raise_level(self, level).map_err(failed)
    }

    fn newest(&self) -> Option<Arc<dyn SnapshotSource>> {
        Some(Self::newest(self)?)
    }

    fn receive(&self, manifest: &[u8]) -> Result<Box<dyn SnapshotSink>, SnapshotFailed> {
        let manifest = Manifest::decode(manifest).map_err(failed)?;
        Ok(Box::new(Self::receive(self, manifest).map_err(failed)?))
    }
}

/// The snapshots of a state that is kept in memory.
pub(crate) struct MemorySnapshots {
    store: Arc<MemoryStore>,
    newest: Arc<Mutex<Option<Arc<InMemorySnapshot>>>>,
}

impl MemorySnapshots {
    pub(crate) fn new(store: Arc<MemoryStore>) -> Self {
        Self { store, newest: Arc::default() }
    }
}

impl SnapshotHome for MemorySnapshots {
    fn build(&self) -> Result<Arc<dyn SnapshotSource>, SnapshotFailed> {
        let rows = self.store.dump();
        let copy = Arc::new(MemoryStore::new());
        copy.load(rows.clone());
        let machine = Machine::open(copy).map_err(failed)?;
        let position = machine.position().ok_or_else(|| failed("nothing has been applied yet"))?;

        let snapshot = Arc::new(InMemorySnapshot::new(rows, position, machine.membership().clone()));
        *self.newest.lock() = Some(Arc::clone(&snapshot));
        Ok(snapshot)
    }

    fn newest(&self) -> Option<Arc<dyn SnapshotSource>> {
        let newest: Arc<dyn SnapshotSource> = self.newest.lock().clone()?;
        Some(newest)
    }

    fn receive(&self, manifest: &[u8]) -> Result<Box<dyn SnapshotSink>, SnapshotFailed> {
        let store = Arc::clone(&self.store);
        let newest = Arc::clone(&self.newest);
        InMemorySnapshot::receive(manifest, move |snapshot, rows| {
            store.load(rows);
            *newest.lock() = Some(Arc::new(snapshot));
        })
    }
}
