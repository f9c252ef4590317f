//! `quilt-storage`: everything that a replica keeps on disk.
//!
//! The data directory has two RocksDB databases. The Raft log is synced by a single writer. The *state*, which results
//! from applying the log, has no write-ahead log: it becomes durable by flushes, and replaying the Raft log restores
//! the rest. Snapshots are checkpoints of the state that other replicas install as a whole.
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
    RestoreOptions, Verified, check_target as check_restore, previous_data_dir, read as read_backup, restore,
    verify as verify_backup,
};
pub use snapshot::{Manifest, Snapshot, SnapshotError, SnapshotReceiver, Snapshots};
pub use state::RocksStore;
pub use statistics::{DatabaseStatistics, WriteStall};
