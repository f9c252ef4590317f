//! [`LogEngine`]: the durable Raft log of a replica, and its vote.
//!
//! Writes are queued and call a completion once they are durable. Votes and entries become durable in the order of the
//! calls. Reads include queued writes.
//!
//! A failed write or sync is final. The kernel may have marked the pages as clean, so a retry could succeed without
//! writing the data. From then on, every call that writes or reads entries fails with [`LogError::Stopped`], and the
//! process has to end.

pub(crate) mod directory;
mod extend;
mod memory;
mod record;
mod rocks;
mod salvage;
mod torn;
mod view;
mod vote;
mod writer;

use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use bytes::Bytes;

pub use memory::MemoryLog;
pub use quilt_state::Position as LogPosition;
pub use rocks::RocksLog;
pub(crate) use rocks::{check_entries, read_outline};
pub(crate) use salvage::{is_salvageable, salvage, was_reverted};
pub(crate) use torn::damage_in_manifest;

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRecord {
    pub index: u64,
    pub term: u64,
    /// The leader that appended the entry.
    pub leader: u64,
    /// Encoded by the Raft layer.
    pub payload: Bytes,
}

impl LogRecord {
    #[must_use]
    pub const fn position(&self) -> LogPosition {
        LogPosition { index: self.index, term: self.term, leader: self.leader }
    }

    /// Size on disk, approximately.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.payload.len() as u64 + RECORD_OVERHEAD_BYTES
    }
}

/// Size of a record on disk without its payload, rounded up.
const RECORD_OVERHEAD_BYTES: u64 = 48;

/// The beginning and the end of a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bounds {
    /// The last purged entry. The first available entry follows it.
    pub purged: Option<LogPosition>,
    /// The last entry. Equal to `purged` if the log is empty.
    pub last: Option<LogPosition>,
}

/// Entries that a damaged log has lost. Until the replica has restored a state in which they are applied, it must
/// neither vote nor acknowledge entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// Some entries up to this index are lost. All later entries are intact.
    Upto(u64),
    /// It is unknown which entries are lost, and where the log ended.
    Unknown,
}

/// What a start has to know of a log to compare it with the state.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogOutline {
    pub(crate) bounds: Bounds,
    pub(crate) has_vote: bool,
    pub(crate) loss: Option<Loss>,
    /// Whether the `loss` is no damage, but a purge whose position was not stored. Releases up to 0.5.0 deleted the
    /// tables of purged entries before that position was durable.
    pub(crate) has_unrecorded_purge: bool,
}

impl LogOutline {
    /// Whether the replica has never voted and never had an entry.
    pub(crate) const fn is_empty(&self) -> bool {
        self.loss.is_none() && !self.has_vote && self.bounds.last.is_none()
    }

    /// Says why a replica cannot continue with this log and an intact state at entry `applied`. A log that has lost
    /// entries cannot be judged before its repair.
    pub(crate) fn find_mismatch(&self, applied: u64) -> Option<String> {
        if self.is_empty() && applied > 0 {
            return Some(format!("its state ends at log entry {applied}, but its log is empty"));
        }

        let first = self.bounds.purged?.index + 1;
        let has_gap = self.loss.is_none() && applied + 1 < first;
        has_gap.then(|| format!("its state ends at log entry {applied}, but its log starts at entry {first}"))
    }

    /// Whether all that the log lacks is the position of a purge, which a state at entry `applied` can supply.
    pub(crate) fn is_completed_by(&self, applied: u64) -> bool {
        self.has_unrecorded_purge && self.bounds.purged.is_some_and(|purged| purged.index <= applied)
    }
}

/// Starts a write to the log, and blocks until it is durable.
pub(crate) fn write_durably(write: impl FnOnce(Completion)) -> Result<(), LogError> {
    let (done, durable) = mpsc::channel();
    write(Box::new(move |result| drop(done.send(result))));
    durable.recv().map_err(|_| LogError::Stopped("its writer ended".into()))?
}

/// Called once, when a write is durable or has failed. Runs on the thread of the writer, so it must not block.
pub type Completion = Box<dyn FnOnce(Result<(), LogError>) + Send>;

/// Why the log could not be opened, read or written.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LogError {
    #[error("log entries {from}..{to} are not all available: the log has {first}..{end}")]
    Missing { from: u64, to: u64, first: u64, end: u64 },
    /// An appended entry does not follow the last one, or an entry is missing in the stored log.
    #[error("found log entry {found} where entry {expected} has to follow")]
    Hole { expected: u64, found: u64 },
    #[error("cannot cut the log at entry {index}: entries up to {purged} are purged")]
    Purged { index: u64, purged: u64 },
    #[error("{what} is damaged: {reason}")]
    Damaged { what: String, reason: String },
    /// The log is damaged, and the replica may have voted or acknowledged entries that it has lost.
    #[error(
        "the log in {dir} is damaged: {reason}. Other replicas may rely on what is lost, so this replica must not \
         start again: remove it from the control plane, and let a new one join with an empty directory \
         (docs/operate/recovery.md)"
    )]
    Lost { dir: PathBuf, reason: String },
    #[error("cannot read the log: {0}")]
    Read(String),
    #[error("cannot open the log: {0}")]
    Open(String),
    /// A write or sync failed, or the log was closed.
    #[error("the log has stopped: {0}")]
    Stopped(Arc<str>),
}

/// The log of one replica. See the [module](self) for its guarantees.
pub trait LogEngine: Send + Sync + 'static {
    /// Appends entries after the last one. `done` is called once they are durable.
    fn append(&self, records: Vec<LogRecord>, done: Completion);

    /// Replaces the vote. `done` is called once it is durable.
    fn save_vote(&self, vote: Bytes, done: Completion);

    /// Removes all entries after `index`, or all entries for `None`. `done` is called once that is durable.
    fn truncate_after(&self, index: Option<u64>, done: Completion);

    /// Removes all entries up to and including `upto`. If `upto` is after the last entry, the log becomes empty and
    /// continues after `upto`. `done` is called once that is durable.
    fn purge(&self, upto: LogPosition, done: Completion);

    /// Saves which entry is known to be committed. This is a hint for recovery; the next synced write makes it durable.
    fn save_committed(&self, committed: Bytes);

    /// All entries of a range.
    ///
    /// # Errors
    /// An entry is not available or cannot be read. Part of the range is never returned.
    fn read(&self, range: Range<u64>) -> Result<Vec<LogRecord>, LogError>;

    /// The first entries of a non-empty range, up to `max_bytes`, but at least one entry.
    ///
    /// # Errors
    /// The first entry is not available or cannot be read.
    fn read_limited(&self, range: Range<u64>, max_bytes: u64) -> Result<Vec<LogRecord>, LogError>;

    fn bounds(&self) -> Bounds;

    fn vote(&self) -> Option<Bytes>;

    fn committed(&self) -> Option<Bytes>;

    /// Size of all entries that are not purged.
    fn bytes(&self) -> u64;

    /// Size of the queued writes that are not durable yet. Proposers use it for back-pressure.
    fn pending_bytes(&self) -> u64;

    /// The last entry up to which the log can be purged so that at least `keep_bytes` remain.
    ///
    /// # Errors
    /// The log cannot be read.
    fn purgeable(&self, keep_bytes: u64) -> Result<Option<u64>, LogError>;

    /// Number of syncs since the log was opened.
    fn syncs(&self) -> u64;

    /// The entries that the log has lost through damage, until the loss is resolved.
    fn loss(&self) -> Option<Loss> {
        None
    }

    /// Resolves a loss: a durable state covers all entries up to `at`, and the log continues after it. `done` is called
    /// once that is durable.
    fn resolve_loss(&self, _at: LogPosition, done: Completion) {
        done(Ok(()));
    }

    /// Damage that was detected while the log was read. The next start repairs it.
    fn damage(&self) -> Option<String> {
        None
    }

    /// Records durably that the log ends before entries that the replica has acknowledged, for example because the data
    /// directory was reverted to an older copy.
    ///
    /// Such a log counts as damaged, and the next start finds [`Loss::Unknown`].
    fn mark_reverted(&self, _what: &str) {}
}
