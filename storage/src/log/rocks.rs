//! [`RocksLog`] keeps the Raft log in a RocksDB database.
//!
//! A call that changes the log updates a view in memory and queues the change. One writer thread takes the queued
//! changes in groups, writes and syncs each group at once (group commit), and then calls their completions.

use std::collections::VecDeque;
use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use rocksdb::{DB, Direction, ErrorKind, IteratorMode, ReadOptions};

use super::directory::{Files, MARKER, REVERTED, inspect_files, read_marker};
use super::record::{
    COMMITTED, ENTRIES_END, LOST, PURGED, PlacedRecord, VOTE, decode_entry, decode_loss, decode_purge, entry_index,
    entry_key,
};
use super::view::LogView;
use super::vote::{self, VoteFile};
use super::writer::{Change, Sync, Write, WriteError, Writer, take_group};
use super::{Bounds, Completion, LogEngine, LogError, LogOutline, LogPosition, LogRecord, Loss};
use crate::damage::is_damage;
use crate::db::{MARKS, Memory, marks};
use crate::files;
use crate::statistics::DatabaseStatistics;

/// How long the position of the committed entry waits for another write before it is written alone.
const COMMITTED_DELAY: Duration = Duration::from_secs(1);

/// The durable log of one replica.
pub struct RocksLog {
    inner: Arc<Inner>,
    thread: Option<JoinHandle<()>>,
}

/// The part of the log that its handle and the writer thread share.
struct Inner {
    db: Arc<DB>,
    dir: PathBuf,
    damage: Mutex<Option<String>>,
    shared: Mutex<Shared>,
    /// Wakes the writer thread.
    work: Condvar,
    syncs: AtomicU64,
    tail_bytes_max: u64,
    /// The lock of the data directory. Released after the database is closed.
    lock: OnceLock<Arc<File>>,
}

/// The state that callers and the writer thread change under one lock.
struct Shared {
    view: LogView,
    queue: VecDeque<Write>,
    /// The number of the last queued write.
    enqueued: u64,
    /// The number of the last write that is in the database.
    written: u64,
    pending_bytes: u64,
    /// Why the log has stopped, after a write has failed.
    stopped: Option<Arc<str>>,
    closing: bool,
}

impl RocksLog {
    /// Opens the log in `dir`, or creates it, and starts its writer.
    ///
    /// # Errors
    /// The database cannot be opened, or an entry is missing or damaged.
    pub fn open(dir: &Path, memory: &Memory) -> Result<Self, LogError> {
        let failed = |error: std::io::Error| LogError::Open(format!("{}: {error}", dir.display()));
        if let Some(reason) = read_marker(dir).map_err(failed)? {
            return Err(LogError::Lost { dir: dir.to_owned(), reason });
        }

        truncate_torn_write(dir)?;
        let db = crate::db::open_log(dir, memory);
        let db = db.map_err(|error| {
            if is_damage(&error) || error.kind() == ErrorKind::InvalidArgument {
                LogError::Lost { dir: dir.to_owned(), reason: error.to_string() }
            } else {
                failed(std::io::Error::other(error))
            }
        })?;

        Self::start(dir, Arc::new(db), memory).map_err(|error| match error {
            LogError::Damaged { .. } | LogError::Hole { .. } | LogError::Read(_) => {
                LogError::Lost { dir: dir.to_owned(), reason: error.to_string() }
            }
            other => other,
        })
    }

    /// Keeps the data directory locked until the log is closed, which may be after [`crate::Home`] was dropped.
    /// Otherwise another process could open the directory and miss entries that this log still acknowledges.
    pub(crate) fn hold(&self, lock: Arc<File>) {
        self.inner.lock.get_or_init(|| lock);
    }

    pub(crate) fn outline(&self) -> LogOutline {
        self.inner.shared.lock().view.outline()
    }

    /// Reads RocksDB's statistics. May block for as long as the disk hangs.
    #[must_use]
    pub fn read_statistics(&self) -> DatabaseStatistics {
        DatabaseStatistics::read(&self.inner.db, &[rocksdb::DEFAULT_COLUMN_FAMILY_NAME, MARKS])
    }

    /// The size of the entries that are kept in memory. May block for as long as the disk hangs.
    #[must_use]
    pub fn cached_bytes(&self) -> u64 {
        self.inner.shared.lock().view.tail_bytes
    }

    /// Loads the view of an open database, and starts the writer thread.
    fn start(dir: &Path, db: Arc<DB>, memory: &Memory) -> Result<Self, LogError> {
        let view = load(&db)?;
        let vote = VoteFile::open(dir, view.vote.as_deref());
        let vote = vote.map_err(|error| LogError::Open(format!("the vote file in {}: {error}", dir.display())))?;

        let inner = Arc::new(Inner {
            db: db.clone(),
            dir: dir.to_owned(),
            damage: Mutex::default(),
            shared: Mutex::new(Shared {
                view,
                queue: VecDeque::new(),
                enqueued: 0,
                written: 0,
                pending_bytes: 0,
                stopped: None,
                closing: false,
            }),
            work: Condvar::new(),
            syncs: AtomicU64::new(0),
            tail_bytes_max: memory.log_tail_bytes as u64,
            lock: OnceLock::new(),
        });

        let writer = inner.clone();
        let thread = std::thread::Builder::new()
            .name("log-writer".into())
            .spawn(move || writer.run(Writer::new(db, vote)))
            .map_err(|error| LogError::Open(format!("cannot start the writer thread: {error}")))?;
        Ok(Self { inner, thread: Some(thread) })
    }
}

impl Drop for RocksLog {
    fn drop(&mut self) {
        self.inner.shared.lock().closing = true;
        self.inner.work.notify_all();
        if let Some(thread) = self.thread.take() {
            // A completion may own the last reference. Then this runs on the writer's thread, which cannot join itself.
            if thread.thread().id() != std::thread::current().id() && thread.join().is_err() {
                tracing::error!("the log writer panicked");
            }
        }
    }
}

/// Removes an incomplete last write, which a power failure can leave. Any other damage is an error.
fn truncate_torn_write(dir: &Path) -> Result<(), LogError> {
    let failed = |error: std::io::Error| LogError::Open(format!("{}: {error}", dir.display()));
    match inspect_files(dir).map_err(failed)? {
        Files::Sound => Ok(()),
        Files::Torn(cut) => {
            cut.apply().map_err(failed)?;
            let file = cut.file.display();
            let end = cut.end;
            let removed = cut.removed_bytes;
            tracing::warn!(%file, end, removed, "removed an incomplete last log write, which was never acknowledged");
            Ok(())
        }
        Files::Damaged(reason) => Err(LogError::Lost { dir: dir.to_owned(), reason }),
    }
}

/// Builds the view of a log from its first and last entry, and from the rows that are not entries.
fn load(db: &DB) -> Result<LogView, LogError> {
    let marks = marks(db).map_err(LogError::Read)?;
    let row = |key: &[u8]| db.get_cf(marks, key).map_err(read_error);

    let purged = row(PURGED)?.map(|bytes| decode_purge(&bytes)).transpose()?;
    let start = purged.map_or(0, |(position, _)| position.index + 1);
    let first = entry_from(db, IteratorMode::From(&entry_key(start), Direction::Forward))?;
    let last = entry_from(db, IteratorMode::From(&ENTRIES_END, Direction::Reverse))?;
    // Purged entries may still be stored, but are not part of the log.
    let last = last.filter(|placed| placed.record.index >= start);

    let loss = row(LOST)?.map(|bytes| decode_loss(&bytes)).transpose()?;
    let mut view = match &first {
        Some(first) if first.record.index > start && loss.is_some() => {
            return Err(LogError::Hole { expected: start, found: first.record.index });
        }
        // RocksDB notices a table that has vanished. So these entries were deleted on purpose, by a purge.
        Some(first) if first.record.index > start => LogView::after_unrecorded_purge(first, last.as_ref()),
        _ => LogView::opened(purged, last.as_ref(), loss),
    };

    view.vote = row(VOTE)?.map(Bytes::from);
    view.committed = row(COMMITTED)?.map(Bytes::from);

    let copy = vote::read(db.path()).map_err(|error| LogError::Open(format!("{}: {error}", db.path().display())))?;
    if view.vote.is_none() && matches!(copy, vote::VoteCopy::Vote(Some(_))) {
        return Err(LogError::Damaged { what: "the vote in the log".into(), reason: "it is missing".into() });
    }
    Ok(view)
}

pub(crate) fn read_outline(db: &DB) -> Result<LogOutline, LogError> {
    Ok(load(db)?.outline())
}

/// Reads every entry of a log and returns their number.
///
/// # Errors
/// An entry is missing or damaged.
pub(crate) fn check_entries(db: &DB) -> Result<u64, LogError> {
    let view = load(db)?;
    let mut expected = view.first();

    for row in db.iterator(IteratorMode::From(&entry_key(expected), Direction::Forward)) {
        let (key, value) = row.map_err(read_error)?;
        let Some(index) = entry_index(&key) else { break };
        if index != expected {
            return Err(LogError::Hole { expected, found: index });
        }
        decode_entry(index, &value)?;
        expected += 1;
    }
    Ok(expected - view.first())
}

/// The first entry of an iterator.
fn entry_from(db: &DB, mode: IteratorMode<'_>) -> Result<Option<PlacedRecord>, LogError> {
    match db.iterator(mode).next().transpose().map_err(read_error)? {
        Some((key, value)) => entry_index(&key).map(|index| decode_entry(index, &value)).transpose(),
        None => Ok(None),
    }
}

#[allow(clippy::needless_pass_by_value, reason = "for map_err")]
fn read_error(error: rocksdb::Error) -> LogError {
    LogError::Read(error.to_string())
}

impl Inner {
    /// Runs on the writer's thread until the log is closed and the queue empty, or until a write fails.
    fn run(&self, mut writer: Writer) {
        while let Some(group) = self.next_group() {
            let result = writer.write(&group);
            let mut shared = self.shared.lock();
            let written = match result {
                Ok(sync) => {
                    if sync == Sync::Done {
                        self.syncs.fetch_add(1, Ordering::Relaxed);
                    }
                    shared.written = group.last().map_or(shared.written, |write| write.number);
                    shared.pending_bytes -= group.iter().map(|write| write.change.size()).sum::<u64>();
                    let written = shared.written;
                    shared.view.evict(written, self.tail_bytes_max);
                    drop(shared);
                    Ok(())
                }
                Err(error) => {
                    let reason: Arc<str> = match error {
                        WriteError::Database(error) => {
                            // Mark the log as damaged only if a compaction has found corruption. After another error,
                            // such as a failed sync, the stored data may be intact.
                            if error.kind() == ErrorKind::Corruption {
                                self.mark_damaged(error.as_ref());
                            }
                            error.to_string().into()
                        }
                        WriteError::Other(reason) => reason.into(),
                    };
                    tracing::error!(%reason, "a write to the Raft log failed; the replica has to stop");
                    shared.stopped = Some(reason.clone());
                    let waiting = std::mem::take(&mut shared.queue);
                    drop(shared);
                    complete_writes(group, &Err(LogError::Stopped(reason.clone())));
                    complete_writes(waiting, &Err(LogError::Stopped(reason)));
                    return;
                }
            };

            complete_writes(group, &written);
        }
    }

    /// Waits for the next group of writes. Writes that are not urgent wait for up to [`COMMITTED_DELAY`]. Returns
    /// `None` when the log is closing and the queue is empty.
    fn next_group(&self) -> Option<Vec<Write>> {
        let mut shared = self.shared.lock();
        let mut is_delaying = true;
        while !shared.queue.iter().any(Write::is_urgent) {
            if shared.closing || (!is_delaying && !shared.queue.is_empty()) {
                break;
            }
            if is_delaying {
                is_delaying = !self.work.wait_for(&mut shared, COMMITTED_DELAY).timed_out();
            } else {
                self.work.wait(&mut shared);
            }
        }

        let group = take_group(&mut shared.queue);
        (!group.is_empty()).then_some(group)
    }

    /// Queues the position of the committed entry. It changes with every commit and is only a hint, so it does not wake
    /// the writer: it is written together with the next change, or alone after a delay. Only the latest position is
    /// written.
    fn queue_committed(&self, committed: Bytes) {
        let mut shared = self.shared.lock();
        if shared.stopped.is_some() {
            return;
        }

        shared.view.committed = Some(committed.clone());
        shared.pending_bytes += committed.len() as u64;

        if let Some(Write { change: Change::Committed(before), .. }) = shared.queue.back_mut() {
            let before = std::mem::replace(before, committed);
            shared.pending_bytes -= before.len() as u64;
            return;
        }

        let number = shared.enqueued + 1;
        shared.enqueued = number;
        shared.queue.push_back(Write { number, change: Change::Committed(committed), done: None });
    }

    /// Queues a change. `prepare` updates the view and returns the change for the writer, under one lock.
    fn enqueue(&self, done: Completion, prepare: impl FnOnce(&mut Shared, u64) -> Result<Change, LogError>) {
        let mut shared = self.shared.lock();
        let number = shared.enqueued + 1;
        let prepared = match &shared.stopped {
            Some(reason) => Err(LogError::Stopped(reason.clone())),
            None => prepare(&mut shared, number),
        };
        match prepared {
            Ok(change) => {
                shared.enqueued = number;
                shared.pending_bytes += change.size();
                shared.queue.push_back(Write { number, change, done: Some(done) });
                drop(shared);
                self.work.notify_one();
            }
            Err(error) => {
                drop(shared);
                done(Err(error));
            }
        }
    }

    /// Remembers, in memory and on disk, that the log is damaged. Only the first call has an effect.
    fn mark_damaged(&self, what: &str) {
        let mut damage = self.damage.lock();
        if damage.is_some() {
            return;
        }
        *damage = Some(what.to_owned());
        tracing::error!(what, "the log is damaged; the next start repairs it");
        if let Err(error) = files::replace(&self.dir.join(MARKER), what.as_bytes()) {
            tracing::error!(%error, "cannot record on disk that the log is damaged");
        }
    }

    /// Converts an error of a read at an entry, and marks the log as damaged if the error means damage.
    fn read_failed(&self, index: u64, error: &rocksdb::Error) -> LogError {
        if is_damage(error) {
            self.mark_damaged(&format!("at or after entry {index}: {error}"));
        }
        LogError::Read(error.to_string())
    }

    /// Marks the log as damaged because of `error`, and returns the error.
    fn report_damage(&self, error: LogError) -> LogError {
        self.mark_damaged(&error.to_string());
        error
    }

    fn report_missing(&self, index: u64) -> LogError {
        self.report_damage(LogError::Damaged { what: format!("log entry {index}"), reason: "it is missing".into() })
    }

    /// Reads one entry from the database.
    fn read_stored(&self, index: u64) -> Result<PlacedRecord, LogError> {
        let bytes = self.db.get_pinned(entry_key(index)).map_err(|error| self.read_failed(index, &error))?;
        let bytes = bytes.ok_or_else(|| self.report_missing(index))?;
        decode_entry(index, &bytes).map_err(|error| self.report_damage(error))
    }

    /// Reads entries from the database, up to `max_bytes`, but at least one.
    fn read_stored_range(&self, range: Range<u64>, max_bytes: u64) -> Result<(Vec<LogRecord>, ReadEnd), LogError> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(entry_key(range.end));
        // Bypass the block cache: a replica that catches up reads each entry only once.
        options.fill_cache(false);
        let mode = IteratorMode::From(&entry_key(range.start), Direction::Forward);

        let mut records = Vec::new();
        let mut bytes = 0;
        for (next, row) in (range.start..).zip(self.db.iterator_opt(mode, options)) {
            let (key, value) = row.map_err(|error| self.read_failed(next, &error))?;
            if entry_index(&key) != Some(next) {
                break;
            }
            let placed = decode_entry(next, &value).map_err(|error| self.report_damage(error))?;
            bytes += placed.record.size();
            if bytes > max_bytes && !records.is_empty() {
                return Ok((records, ReadEnd::Bytes));
            }
            records.push(placed.record);
        }
        Ok((records, ReadEnd::Rows))
    }

    /// Reads entries of a range, up to `max_bytes`, but at least one. Entries that are not in memory are read from the
    /// database without holding the lock.
    fn read_range(&self, range: &Range<u64>, max_bytes: u64) -> Result<Vec<LogRecord>, LogError> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        loop {
            let shared = self.shared.lock();
            if let Some(reason) = &shared.stopped {
                return Err(LogError::Stopped(reason.clone()));
            }
            shared.view.check_range(range)?;
            let truncations = shared.view.truncations;
            let decoded_from = shared.view.decoded_from().clamp(range.start, range.end);
            let decoded = shared.view.decoded(decoded_from..range.end, max_bytes);
            drop(shared);

            if decoded_from == range.start {
                return Ok(decoded);
            }

            let (mut records, end) = self.read_stored_range(range.start..decoded_from, max_bytes)?;
            let shared = self.shared.lock();
            // Start over if the log was truncated meanwhile: the entries from the database and those from memory may
            // not belong together.
            if shared.view.truncations != truncations {
                continue;
            }
            shared.view.check_range(range)?;
            drop(shared);

            if end == ReadEnd::Bytes {
                return Ok(records);
            }
            let next = range.start + records.len() as u64;
            if next < decoded_from {
                return Err(self.report_missing(next));
            }

            let mut bytes: u64 = records.iter().map(LogRecord::size).sum();
            records.extend(decoded.into_iter().take_while(|record| {
                bytes += record.size();
                bytes <= max_bytes
            }));
            return Ok(records);
        }
    }
}

/// Why a read from the database ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadEnd {
    /// There are no more rows in the range.
    Rows,
    /// The limit of bytes was reached.
    Bytes,
}

/// Calls the completions of a group of writes.
fn complete_writes(group: impl IntoIterator<Item = Write>, result: &Result<(), LogError>) {
    for done in group.into_iter().filter_map(|write| write.done) {
        done(result.clone());
    }
}

impl LogEngine for RocksLog {
    fn append(&self, records: Vec<LogRecord>, done: Completion) {
        self.inner.enqueue(done, |shared, number| Ok(Change::Append(shared.view.append(records, number)?)));
    }

    fn save_vote(&self, vote: Bytes, done: Completion) {
        self.inner.enqueue(done, |shared, _| {
            shared.view.vote = Some(vote.clone());
            Ok(Change::Vote(vote))
        });
    }

    fn truncate_after(&self, index: Option<u64>, done: Completion) {
        self.inner.enqueue(done, |shared, _| {
            let cut = shared.view.cut_after(index, |index| self.inner.read_stored(index))?;
            shared.view.truncate(&cut);
            // Queued even if there is nothing to remove, so that completions run in the order of the calls.
            Ok(Change::TruncateFrom(shared.view.end()))
        });
    }

    fn purge(&self, upto: LogPosition, done: Completion) {
        self.inner.enqueue(done, |shared, _| {
            match shared.view.purged_offset(upto, |index| self.inner.read_stored(index))? {
                Some(end_offset) => {
                    shared.view.purge(upto, end_offset);
                    Ok(Change::Purge { upto, end_offset })
                }
                None => Ok(Change::Nothing),
            }
        });
    }

    fn save_committed(&self, committed: Bytes) {
        self.inner.queue_committed(committed);
    }

    fn read(&self, range: Range<u64>) -> Result<Vec<LogRecord>, LogError> {
        self.inner.read_range(&range, u64::MAX)
    }

    fn read_limited(&self, range: Range<u64>, max_bytes: u64) -> Result<Vec<LogRecord>, LogError> {
        self.inner.read_range(&range, max_bytes)
    }

    fn bounds(&self) -> Bounds {
        self.inner.shared.lock().view.bounds
    }

    fn vote(&self) -> Option<Bytes> {
        self.inner.shared.lock().view.vote.clone()
    }

    fn committed(&self) -> Option<Bytes> {
        self.inner.shared.lock().view.committed.clone()
    }

    fn bytes(&self) -> u64 {
        self.inner.shared.lock().view.bytes()
    }

    fn pending_bytes(&self) -> u64 {
        self.inner.shared.lock().pending_bytes
    }

    fn purgeable(&self, keep_bytes: u64) -> Result<Option<u64>, LogError> {
        self.inner.shared.lock().view.purgeable(keep_bytes, |index| self.inner.read_stored(index))
    }

    fn syncs(&self) -> u64 {
        self.inner.syncs.load(Ordering::Relaxed)
    }

    fn loss(&self) -> Option<Loss> {
        self.inner.shared.lock().view.loss
    }

    fn resolve_loss(&self, at: LogPosition, done: Completion) {
        self.inner.enqueue(done, |shared, _| {
            let end_offset = shared.view.resolved_offset(at, |index| self.inner.read_stored(index))?;
            shared.view.resolve_loss(at, end_offset);
            Ok(Change::ResolveLoss { at, end_offset })
        });
    }

    fn damage(&self) -> Option<String> {
        self.inner.damage.lock().clone()
    }

    fn mark_reverted(&self, what: &str) {
        if let Err(error) = files::replace(&self.inner.dir.join(REVERTED), what.as_bytes()) {
            tracing::error!(%error, "cannot record on disk that the log has lost entries");
        }
        self.inner.mark_damaged(what);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// After a write has failed, every later write and read fails as well.
    #[test]
    fn a_failed_write_is_final() {
        let dir = tempfile::tempdir().unwrap();
        drop(RocksLog::open(dir.path(), &Memory::default()).unwrap());
        let db = crate::db::open_log_read_only(dir.path()).unwrap();
        let log = RocksLog::start(dir.path(), Arc::new(db), &Memory::default()).unwrap();

        let (sender, results) = mpsc::channel();
        for vote in ["a", "b"] {
            let sender = sender.clone();
            log.save_vote(vote.into(), Box::new(move |result| sender.send(result).unwrap()));
            assert!(matches!(results.recv().unwrap(), Err(LogError::Stopped(_))));
        }

        let record = LogRecord { index: 0, term: 1, leader: 1, payload: Bytes::new() };
        log.append(vec![record], Box::new(move |result| sender.send(result).unwrap()));
        assert!(matches!(results.recv().unwrap(), Err(LogError::Stopped(_))));
        assert_eq!(log.syncs(), 0);
        assert!(log.read(0..1).is_err());
    }
}
