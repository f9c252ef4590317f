//! [`Writer`] writes the queued changes of the Raft log to RocksDB as one batch with one sync (group commit). It never
//! waits for more changes: a group is what was queued while the previous group was synced.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use rocksdb::{DB, WriteBatch, WriteOptions};

use super::extend::Extender;
use super::record::{COMMITTED, ENTRIES_END, LOST, PURGED, PlacedRecord, VOTE, encode_entry, encode_purge, entry_key};
use super::vote::VoteFile;
use super::{Completion, LogPosition};
use crate::db::marks;

/// Size of one group. It is limited so that a queued vote does not have to wait long.
const GROUP_BYTES_MAX: u64 = 4 << 20;

/// The number of purged bytes after which their tables are deleted. Each deletion costs a sync of RocksDB's manifest.
const DELETE_FILES_BYTES: u64 = 64 << 20;

/// One change of the log.
pub(super) enum Change {
    Append(Vec<PlacedRecord>),
    Vote(Bytes),
    /// The position of the last entry that is known to be committed.
    Committed(Bytes),
    /// Removes this entry and all later ones.
    TruncateFrom(u64),
    Purge {
        upto: LogPosition,
        end_offset: u64,
    },
    /// A restored state covers the entries that damage has destroyed, so the log continues after this position.
    ResolveLoss {
        at: LogPosition,
        end_offset: u64,
    },
    /// Writes nothing. Its completion still runs in the order of the calls.
    Nothing,
}

impl Change {
    /// Size of the change in a group.
    pub(super) fn size(&self) -> u64 {
        match self {
            Self::Append(entries) => entries.iter().map(|entry| entry.record.size()).sum(),
            Self::Vote(bytes) | Self::Committed(bytes) => bytes.len() as u64,
            Self::TruncateFrom(_) | Self::Purge { .. } | Self::ResolveLoss { .. } | Self::Nothing => 0,
        }
    }

    /// Whether the change must survive a crash. The position of the last committed entry is only a hint.
    fn must_sync(&self) -> bool {
        !matches!(self, Self::Committed(_) | Self::Nothing)
    }
}

/// A queued change.
pub(super) struct Write {
    /// Writes are numbered in the order in which they were queued.
    pub(super) number: u64,
    pub(super) change: Change,
    pub(super) done: Option<Completion>,
}

/// Extra capacity of a batch, for keys and for the rows that are not entries, such as the vote.
const BATCH_SPARE_BYTES: usize = 4 << 10;

impl Write {
    /// Whether to write the change at once. Only the position of the committed entry can wait for the next write.
    pub(super) const fn is_urgent(&self) -> bool {
        !matches!(self.change, Change::Committed(_))
    }
}

/// Removes the next group from the queue.
pub(super) fn take_group(queue: &mut VecDeque<Write>) -> Vec<Write> {
    let mut bytes = 0;
    let mut taken = 0;
    for write in queue.iter() {
        bytes += write.change.size();
        if taken > 0 && bytes > GROUP_BYTES_MAX {
            break;
        }
        taken += 1;
    }
    queue.drain(..taken).collect()
}

pub(super) struct Writer {
    db: Arc<DB>,
    vote: VoteFile,
    extender: Extender,
    /// A buffer for encoding entries, which is reused.
    scratch: Vec<u8>,
    /// The log offset (the total size of all entries before a point) up to which tables have been deleted.
    deleted_offset: u64,
}

/// Why a group was not written.
pub(super) enum WriteError {
    Database(rocksdb::Error),
    Other(String),
}

/// Whether a group was synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sync {
    Done,
    NotNeeded,
}

/// Proof that a batch is durable.
pub(super) struct Synced(());

impl Synced {
    pub(super) fn write(db: &DB, batch: WriteBatch) -> Result<Self, rocksdb::Error> {
        let mut options = WriteOptions::default();
        options.set_sync(true);
        db.write_opt(batch, &options)?;
        Ok(Self(()))
    }
}

impl Writer {
    pub(super) fn new(db: Arc<DB>, vote: VoteFile) -> Self {
        Self { db, vote, extender: Extender::new(), scratch: Vec::new(), deleted_offset: 0 }
    }

    /// Writes a group atomically, in order.
    pub(super) fn write(&mut self, group: &[Write]) -> Result<Sync, WriteError> {
        let marks = marks(&self.db).map_err(WriteError::Other)?;
        // Allocated at once, since a growing batch would be copied several times.
        let bytes: u64 = group.iter().map(|write| write.change.size()).sum();
        let mut batch = WriteBatch::with_capacity_bytes(usize::try_from(bytes).unwrap_or(0) + BATCH_SPARE_BYTES);

        // Of several committed positions in the group, only the last is written.
        let mut committed = None;
        let mut voted = None;
        let mut purged = None;
        for write in group {
            match &write.change {
                Change::Append(entries) => {
                    for placed in entries {
                        encode_entry(placed, &mut self.scratch);
                        batch.put(entry_key(placed.record.index), &self.scratch);
                    }
                }
                Change::Vote(vote) => {
                    batch.put_cf(marks, VOTE, vote);
                    voted = Some(vote);
                }
                Change::Committed(mark) => committed = Some(mark),
                Change::Nothing => {}
                Change::TruncateFrom(index) => {
                    batch.delete_range(&entry_key(*index)[..], &ENTRIES_END[..]);
                }
                Change::Purge { upto, end_offset } => {
                    // Only the purged position is written. Deleting the rows would make compaction rewrite all tables.
                    batch.put_cf(marks, PURGED, encode_purge(*upto, *end_offset));
                    purged = Some((upto.index, *end_offset));
                }
                Change::ResolveLoss { at, end_offset } => {
                    batch.put_cf(marks, PURGED, encode_purge(*at, *end_offset));
                    batch.delete_cf(marks, LOST);
                }
            }
        }
        if let Some(mark) = committed {
            batch.put_cf(marks, COMMITTED, mark);
        }

        let batch_bytes = batch.size_in_bytes();
        if !group.iter().any(|write| write.change.must_sync()) {
            self.db.write(batch).map_err(WriteError::Database)?;
            self.extender.note_batch(self.db.path(), batch_bytes);
            return Ok(Sync::NotNeeded);
        }

        let synced = Synced::write(&self.db, batch).map_err(WriteError::Database)?;
        self.extender.note_batch(self.db.path(), batch_bytes);

        // The vote file is written after the database and before the completions. If a crash separates the two writes,
        // the vote has not been reported yet.
        if let Some(vote) = voted {
            self.vote.write(Some(vote)).map_err(|error| WriteError::Other(format!("the vote's own file: {error}")))?;
        }

        if let Some((index, end_offset)) = purged {
            self.delete_files(index, end_offset, synced);
        }
        Ok(Sync::Done)
    }

    /// Frees the space of purged entries by deleting the tables that contain only purged entries. After an error, the
    /// next deletion also covers these tables. RocksDB makes the deletion durable at once, so the purged position has to
    /// be synced before.
    fn delete_files(&mut self, index: u64, end_offset: u64, _position: Synced) {
        if end_offset - self.deleted_offset.min(end_offset) < DELETE_FILES_BYTES {
            return;
        }

        self.deleted_offset = end_offset;
        if let Err(error) = self.db.delete_file_in_range(entry_key(0), entry_key(index)) {
            tracing::warn!(%error, index, "cannot delete tables of purged log entries yet");
        }
    }
}
