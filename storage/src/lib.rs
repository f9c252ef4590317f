//! `quilt-storage`: everything that a replica keeps on disk.
//!
//! The data directory has two RocksDB databases. The Raft log is synced by a single writer. The *state*, which results
//! from applying the log, has no write-ahead log: it becomes durable by flushes, and replaying the Raft log restores
//! the rest. Snapshots are checkpoints of the state that other replicas install as a whole.
//!
//! Every step on the disk follows [the three rules](quilt_durable) of `quilt-durable`. Between the two databases, the
//! first rule means:
//!
//! | this is destroyed | only after this is durable |
//! | --- | --- |
//! | entries of the log | a flushed state and a snapshot that cover them |
//! | the tables of those entries | the purged position |
//! | the state that a snapshot replaces | the new state, and `state/CURRENT` with its name |
//! | a snapshot | a newer snapshot |
//!
//! Also, a truncation is durable before the entries that take its place are applied, and a feature level is in
//! `identity` before the state has it.
//!
//! This crate knows nothing of openraft, the network or Kubernetes kinds.
//!
//! Read `home` (the data directory) and `format` first, then `log`, `state` and `snapshot`. `archive` and `restore`
//! write and read backups, `check` and `damage` examine a damaged directory, and `db` has the RocksDB options that both
//! databases share.
#![forbid(unsafe_code)]

mod archive;
mod check;
mod damage;
mod db;
mod family;
mod files;
mod format;
mod home;
pub mod log;
mod restore;
mod revision_cache;
pub mod snapshot;
mod state;
mod statistics;

pub use archive::{chunks as backup, inspect as inspect_backup};
pub use check::{Remedy, Report, check};
pub use db::Memory;
pub use format::{FORMAT, FormatError, Identity};
pub use home::{Home, HomeError};
pub use log::{Bounds, Completion, LogEngine, LogError, LogPosition, LogRecord, Loss, MemoryLog, RocksLog};
pub use restore::{
    RESTORING, RestoreMark, RestoreOptions, StagedRestore, Verified, check_target as check_restore,
    finish as finish_restore, is_pending as has_pending_restore, is_unfinished as has_unfinished_restore,
    previous_data_dir, read as read_backup, restore, verify as verify_backup,
};
pub use snapshot::{Manifest, Snapshot, SnapshotError, SnapshotReceiver, Snapshots};
pub use state::RocksStore;
pub use statistics::{DatabaseStatistics, WriteStall};
