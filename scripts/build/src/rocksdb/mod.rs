//! The static library of RocksDB. Its C++ takes minutes to compile, so the library is downloaded where possible, and is
//! kept in a cache that all clones of the repository share (`docs/decisions/0010`).

mod joined;
mod prebuilt;

use std::env::var_os;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::cache;
use crate::command::capture_output;
use crate::target::Target;

/// The version of `librocksdb-sys` that the flags of [`joined`] and the packages of [`prebuilt`] belong to.
pub const VERSION: &str = "0.19.0+11.8.1";

pub const ARCHIVE: &str = "librocksdb.a";

/// The value of `ROCKSDB_LIB_DIR` in `.cargo/config.toml`. It names no directory, and only keeps `librocksdb-sys` from
/// compiling RocksDB itself.
const PLACEHOLDER: &str = "provided-by-quilt-build";

/// The directories into which cargo has unpacked the sources.
#[derive(Debug)]
pub struct Sources {
    /// The crate `librocksdb-sys`.
    pub sys: PathBuf,
    /// The headers of LZ4.
    pub lz4: PathBuf,
}

/// Whether this crate has to provide the library. Otherwise the user has named a library in `ROCKSDB_LIB_DIR`, or
/// `librocksdb-sys` compiles its own.
pub fn is_wanted() -> bool {
    let compiles_its_own = var_os("ROCKSDB_COMPILE").is_some_and(|value| value == "1" || value == "true");
    !compiles_its_own && var_os("ROCKSDB_LIB_DIR").is_some_and(|directory| directory == PLACEHOLDER)
}

/// Returns the directory of a library for development and tests. It takes a compiled library from the cache, or else
/// downloads one, or else compiles one.
pub fn ensure_any(sources: &Sources, target: Target) -> Result<PathBuf> {
    let compiled = locate_compiled(target)?;
    if compiled.join(ARCHIVE).exists() || !prebuilt::exists_for(target) {
        return ensure_compiled(sources, target);
    }

    let downloaded = cache::dir()?.join(format!("rocksdb-{VERSION}-{}-prebuilt-1", target.0));
    ensure_entry(downloaded, |scratch| prebuilt::download(sources, scratch)).or_else(|error| {
        eprintln!("The prebuilt RocksDB is not available: {error:#}");
        ensure_compiled(sources, target)
    })
}

/// Returns the directory of a library that is compiled from the sources, as releases and benchmarks need it.
pub fn ensure_compiled(sources: &Sources, target: Target) -> Result<PathBuf> {
    ensure_entry(locate_compiled(target)?, |scratch| {
        eprintln!("Compiling RocksDB: 4 to 7 minutes on two idle cores, only once");
        joined::compile(sources, target, scratch)
            .context("cannot compile RocksDB; with ROCKSDB_COMPILE=1, cargo compiles it file by file in less memory")
    })
}

fn locate_compiled(target: Target) -> Result<PathBuf> {
    let version = capture_output(Command::new(target.name_tool("g++")).arg("-dumpfullversion"));
    let version = version.context("RocksDB needs a C++ compiler: install it, or run ./scripts/dev")?;

    // Raise the number after `lz4-` when the way of building changes, so that libraries in the cache are built again.
    Ok(cache::dir()?.join(format!("rocksdb-{VERSION}-{}-gcc{}-lz4-3", target.0, version.trim())))
}

/// Unless the cache directory `entry` has a library, calls `make` to write one into a scratch directory, and then moves
/// the library into `entry`.
fn ensure_entry(entry: PathBuf, make: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
    let _lock = cache::lock("rocksdb")?;
    if entry.join(ARCHIVE).exists() {
        return Ok(entry);
    }

    let scratch = cache::dir()?.join("rocksdb-build");
    let _absent = std::fs::remove_dir_all(&scratch);
    std::fs::create_dir_all(&scratch).with_context(|| format!("cannot create {}", scratch.display()))?;
    make(&scratch)?;

    std::fs::create_dir_all(&entry).with_context(|| format!("cannot create {}", entry.display()))?;
    std::fs::rename(scratch.join(ARCHIVE), entry.join(ARCHIVE)).context("cannot move the library")?;
    std::fs::remove_dir_all(&scratch).with_context(|| format!("cannot remove {}", scratch.display()))?;
    Ok(entry)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_the_one_in_use() {
        let lock = include_str!("../../../../Cargo.lock");
        let entry = format!("name = \"librocksdb-sys\"\nversion = \"{VERSION}\"\n");
        assert!(lock.contains(&entry), "compare flags() with build.rs of the new librocksdb-sys, then raise VERSION");
    }

    #[test]
    fn cargo_sets_the_placeholder() {
        let configuration = include_str!("../../../../.cargo/config.toml");
        assert!(configuration.contains(&format!("ROCKSDB_LIB_DIR = \"{PLACEHOLDER}\"")));
    }
}
