//! Backups as files: their names, content and encryption, and where they are kept, in a directory or a bucket.

pub mod bucket;
pub mod catalog;
pub mod content;
pub mod directory;
pub mod encryption;
pub mod pace;
mod transport;

/// A file in the data directory of a replica that was restored for a rehearsal. It goes once the bucket is read-only.
pub const REHEARSAL_FILE: &str = "rehearsal";
