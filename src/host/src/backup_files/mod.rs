//! Backups as files: their names, content and encryption, and where they are kept, in a directory or a bucket.

pub mod bucket;
pub mod catalog;
pub mod content;
pub mod directory;
pub mod encryption;
pub mod pace;
mod transport;

/// The marker file in the data directory of a replica that was restored for a rehearsal (a trial restore).
///
/// Such a control plane must not write to the original's backup bucket, so the file stays until the replicated settings
/// mark that bucket as read-only.
pub const REHEARSAL_FILE: &str = "rehearsal";
