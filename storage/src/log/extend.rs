//! [`Extender`] keeps the write-ahead log of the log database longer than its records, as etcd does.
//!
//! A sync of a file that has grown must also store the file's length, which takes another write to the disk, or a
//! commit of the file system's journal. RocksDB reserves the space of a write-ahead log, but leaves its length alone. It
//! writes at its own offset, reads the zeros after the last record as the end, and cuts them off when it closes the file.

use std::fs::OpenOptions;
use std::io;
use std::path::{Path, PathBuf};

use super::torn::list_write_ahead_logs;

/// The file is extended again after this many bytes, and then has room for twice as many.
const STEP_BYTES: u64 = 256 << 10;

/// What RocksDB adds to a batch, roughly.
const RECORD_HEADER_BYTES: u64 = 7;

pub(super) struct Extender {
    /// The file that was extended last, and the length that it was given.
    extended: Option<(PathBuf, u64)>,
    /// The bytes that were written since the last attempt; `None` before the first one.
    written_bytes: Option<u64>,
}

impl Extender {
    pub(super) const fn new() -> Self {
        Self { extended: None, written_bytes: None }
    }

    /// Records that a batch was written to the database in `dir`, and extends its write-ahead log if that is due.
    pub(super) fn note_batch(&mut self, dir: &Path, batch_bytes: usize) {
        let written_bytes = self.written_bytes.unwrap_or(STEP_BYTES) + batch_bytes as u64 + RECORD_HEADER_BYTES;
        if written_bytes < STEP_BYTES {
            self.written_bytes = Some(written_bytes);
            return;
        }

        self.written_bytes = Some(0);
        // A failure only makes syncs slower.
        if let Err(error) = self.extend(dir, written_bytes) {
            tracing::debug!(%error, "cannot extend the write-ahead log");
        }
    }

    fn extend(&mut self, dir: &Path, written_bytes: u64) -> io::Result<()> {
        let Some(path) = list_write_ahead_logs(dir)?.pop() else { return Ok(()) };
        let file = OpenOptions::new().write(true).open(&path)?;
        let length = file.metadata()?.len();
        // An empty file stays empty: the checks at a start take it for a log without records.
        if length == 0 {
            return Ok(());
        }

        // Only this thread writes to the file, and the new length is above the present one, so no record is cut off.
        let has_room = self.extended.as_ref().is_some_and(|(known, given)| *known == path && *given == length);
        let extended_length = length + if has_room { written_bytes } else { 2 * STEP_BYTES };
        file.set_len(extended_length)?;

        self.extended = Some((path, extended_length));
        Ok(())
    }
}
