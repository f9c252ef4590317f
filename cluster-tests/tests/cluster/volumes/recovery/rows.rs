//! Writes and reads the applications' data in the model-based test of the recovery of volumes.
//!
//! The data consists of numbered *rows*. Each is a file of its own, so a later backup relies on the files that earlier
//! backups have stored.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use quilt_test_support::Rng;

const ROW_BYTES: usize = 8 << 10;

/// The numbers of the rows in a directory. No number is written twice in a run, so the set identifies a version of the
/// data.
pub(super) type Rows = BTreeSet<u64>;

pub(super) fn write_row(directory: &Path, row: u64) -> Result<()> {
    Ok(fs::write(directory.join(row.to_string()), Rng::new(row).bytes(ROW_BYTES))?)
}

/// Returns the rows in a directory. Fails if a file is not a row, or has other content than was written.
pub(super) fn read_rows(directory: &Path) -> Result<Rows> {
    let mut rows = Rows::new();
    for entry in fs::read_dir(directory).with_context(|| format!("{} is gone", directory.display()))? {
        let entry = entry?;
        let path = entry.path();
        let row =
            entry.file_name().to_string_lossy().parse().with_context(|| format!("{} is no row", path.display()))?;
        ensure!(fs::read(&path)? == Rng::new(row).bytes(ROW_BYTES), "{} is corrupt", path.display());
        rows.insert(row);
    }
    Ok(rows)
}
