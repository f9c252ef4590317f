//! The data of an application: one file for each row. A later backup therefore relies on the files of earlier ones.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use quilt_test_support::Rng;

const ROW_BYTES: usize = 8 << 10;

/// No number is written twice in a run, so the rows tell each version of the data from all others.
pub(super) type Rows = BTreeSet<u64>;

pub(super) fn write_row(directory: &Path, row: u64) -> Result<()> {
    Ok(fs::write(directory.join(row.to_string()), Rng::new(row).bytes(ROW_BYTES))?)
}

/// Fails if a file is no row, or has other content than was written.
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
