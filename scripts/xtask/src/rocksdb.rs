//! Gets the RocksDB library before cargo starts, because a build script cannot show its progress.

use std::path::PathBuf;

use anyhow::{Context, Result};
use quilt_build::rocksdb::{self, Sources};
use quilt_build::target::Target;

use crate::runner::Variable;
use crate::workspace::{Package, Workspace};

const SYS: &str = "librocksdb-sys";

/// Puts the library for development and tests into the cache, where the build script of `quilt-storage` finds it.
pub(crate) fn prepare(workspace: &Workspace) -> Result<()> {
    if rocksdb::is_wanted() {
        rocksdb::ensure_any(&locate_sources(workspace)?, Target::NATIVE)?;
    }
    Ok(())
}

/// Returns the environment variables with which cargo links a RocksDB that is compiled from its sources. The variables
/// also work for builds of earlier releases of quiltd, and for builds outside this clone of the repository.
pub(crate) fn ensure_compiled(workspace: &Workspace, target: Target) -> Result<Vec<Variable>> {
    if target.is_native() && !rocksdb::is_wanted() {
        return Ok(Vec::new());
    }
    if find_package(workspace, SYS)?.version != rocksdb::VERSION {
        return Ok(vec![("ROCKSDB_COMPILE", "1".into())]);
    }

    let directory = rocksdb::ensure_compiled(&locate_sources(workspace)?, target)?;
    Ok(vec![("ROCKSDB_LIB_DIR", directory), ("ROCKSDB_STATIC", "1".into())])
}

fn locate_sources(workspace: &Workspace) -> Result<Sources> {
    let sys = PathBuf::from(find_package(workspace, SYS)?.directory());
    let lz4 = find_package(workspace, "lz4-sys")?.directory().join("liblz4/lib");
    Ok(Sources { sys, lz4 })
}

fn find_package<'a>(workspace: &'a Workspace, name: &str) -> Result<&'a Package> {
    let package = workspace.packages.iter().find(|package| package.name == name);
    package.with_context(|| format!("nothing depends on {name}"))
}
