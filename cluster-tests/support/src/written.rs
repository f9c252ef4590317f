//! Finds where the records of a database's file end.

use std::io;
use std::path::Path;

/// The length of a file. For a write-ahead log, which is extended ahead of its records, the zeros at the end are left
/// out.
///
/// # Errors
/// The file cannot be read.
pub fn measure_written_bytes(path: &Path) -> io::Result<u64> {
    if path.extension().is_none_or(|ending| ending != "log") {
        return Ok(path.metadata()?.len());
    }

    let content = std::fs::read(path)?;
    Ok(content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1))
}
