//! The cache for downloads and for the RocksDB library, which all clones of the repository share.

use std::env::var_os;
use std::fs::File;
use std::path::PathBuf;

use anyhow::{Context, Result};

/// Creates and returns the directory of the cache: `$QUILTD_CACHE`, or else `quiltd` in the user's cache directory.
pub fn dir() -> Result<PathBuf> {
    let path = |name: &str| var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let dir = path("QUILTD_CACHE")
        .or_else(|| path("XDG_CACHE_HOME").map(|dir| dir.join("quiltd")))
        .or_else(|| path("HOME").map(|dir| dir.join(".cache/quiltd")))
        .context("no cache directory: set HOME or QUILTD_CACHE")?;

    std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    Ok(std::path::absolute(dir)?)
}

/// Waits for an exclusive lock on an entry of the cache, which is held until the file is dropped.
pub fn lock(entry: &str) -> Result<File> {
    let path = dir()?.join(format!("{entry}.lock"));
    let file = File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
    file.lock().with_context(|| format!("cannot lock {}", path.display()))?;
    Ok(file)
}
