//! Lists the contents of a directory recursively.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// Returns all files and directories below `root`, sorted. Symbolic links are not followed.
pub fn walk(root: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(root).with_context(|| format!("{} cannot be read", root.display()))? {
        let entry = entry?;
        found.push(entry.path());
        if entry.file_type()?.is_dir() {
            found.extend(walk(&entry.path())?);
        }
    }

    found.sort();
    Ok(found)
}
