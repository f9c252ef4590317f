//! Backups as files: their names, content and encryption, and where they are kept, in a directory or a bucket.

pub mod bucket;
pub mod catalog;
pub mod content;
pub mod directory;
pub mod encryption;
pub mod pace;
mod transport;
