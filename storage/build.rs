//! Provides the RocksDB library from a cache. `.cargo/config.toml` keeps `librocksdb-sys` from compiling it (see
//! `docs/decisions/0010-one-build-for-scripts-and-cargo.md`).

use std::path::PathBuf;

use anyhow::{Context, Result};
use quilt_build::rocksdb::{self, ARCHIVE, Sources};
use quilt_build::target::Target;

fn main() -> Result<()> {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    println!("cargo::rerun-if-env-changed=ROCKSDB_COMPILE");
    if !rocksdb::is_wanted() {
        return Ok(());
    }

    let sources = Sources {
        sys: read_variable("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?.into(),
        lz4: read_variable("DEP_LZ4_INCLUDE")?.into(),
    };
    let triple = read_variable("TARGET")?;
    let target = [Target::NATIVE, Target::ARM64].into_iter().find(|target| target.triple() == triple);
    let target = target.with_context(|| format!("set ROCKSDB_COMPILE=1 to build for {triple}"))?;

    let entry = match read_variable("PROFILE")?.as_str() {
        "release" => rocksdb::ensure_compiled(&sources, target)?,
        _ => rocksdb::ensure_any(&sources, target)?,
    };

    // Link against a copy, so that the build survives the deletion of the cache.
    let output = PathBuf::from(read_variable("OUT_DIR")?);
    std::fs::copy(entry.join(ARCHIVE), output.join(ARCHIVE)).context("cannot copy the RocksDB library")?;
    println!("cargo::rustc-link-search=native={}", output.display());
    Ok(())
}

fn read_variable(name: &str) -> Result<String> {
    let value = std::env::var_os(name).and_then(|value| value.into_string().ok());
    value.with_context(|| format!("cargo has not set {name} to valid UTF-8"))
}
