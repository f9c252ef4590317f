//! RocksDB, built once: its C++ takes minutes, so the library is kept outside the clone.

mod joined;

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, bail};
use serde::Deserialize;

use crate::cache;
use crate::target::Target;
use crate::workspace::Workspace;

const SYS: &str = "librocksdb-sys";
const ARCHIVE: &str = "librocksdb.a";

/// Variables under which cargo links the kept library; builds it first when there is none for this version.
pub(crate) fn ensure(workspace: &Workspace) -> Result<Vec<(&'static str, PathBuf)>> {
    ensure_for(workspace, Target::NATIVE)
}

/// The same for any architecture.
pub(crate) fn ensure_for(workspace: &Workspace, target: Target) -> Result<Vec<(&'static str, PathBuf)>> {
    if let Some(dir) = std::env::var_os("ROCKSDB_LIB_DIR").filter(|_| target.is_native()) {
        return Ok(variables(dir.into()));
    }
    let sys = workspace.packages.iter().find(|package| package.name == SYS);
    let version = &sys.with_context(|| format!("nothing depends on {SYS}"))?.version;
    let dir = cache::dir()?.join(format!("rocksdb-{version}-{}", key(target)?));
    if !dir.join(ARCHIVE).exists() {
        let _lock = cache::lock("rocksdb")?;
        // Another process may have made it while we waited.
        if !dir.join(ARCHIVE).exists() {
            build(workspace, target, &dir)?;
        }
    }
    Ok(variables(dir))
}

fn variables(dir: PathBuf) -> Vec<(&'static str, PathBuf)> {
    vec![("ROCKSDB_LIB_DIR", dir), ("ROCKSDB_STATIC", "1".into())]
}

/// What the library depends on besides its version: compiler, machine, and how it is built.
fn key(target: Target) -> Result<String> {
    let output = Command::new(target.name_tool("g++")).arg("-dumpfullversion").output();
    let output = output.context("running g++: install it, or run ./scripts/test, which does")?;
    let compiler = String::from_utf8_lossy(&output.stdout);
    // Raise the number when the way of building changes.
    Ok(format!("{}-gcc{}-lz4-3", target.0, compiler.trim()))
}

/// The line of cargo's report that says where a build script wrote.
#[derive(Deserialize)]
struct ScriptRan {
    reason: String,
    package_id: Option<String>,
    out_dir: Option<PathBuf>,
}

/// Builds the library with full optimisation, whatever profile it is linked into, and moves it into the cache whole.
fn build(workspace: &Workspace, target: Target, dir: &Path) -> Result<()> {
    eprintln!("RocksDB is built once, about 4 minutes on two idle cores. It is kept in {}", dir.display());
    let started = Instant::now();
    let scratch = cache::dir()?.join("rocksdb-build");
    let _ = std::fs::remove_dir_all(&scratch);
    std::fs::create_dir_all(&scratch).with_context(|| format!("making {}", scratch.display()))?;
    let archive =
        sources(workspace).and_then(|sources| joined::compile(&sources, target, &scratch)).or_else(|error| {
            eprintln!("WARNING: RocksDB is built file by file, about 10 minutes on two idle cores: {error:#}");
            plain(workspace, target, &scratch)
        })?;
    let beside = dir.with_extension("new");
    let _ = std::fs::remove_dir_all(&beside);
    std::fs::create_dir_all(&beside).with_context(|| format!("making {}", beside.display()))?;
    std::fs::copy(&archive, beside.join(ARCHIVE)).with_context(|| format!("copying {}", archive.display()))?;
    std::fs::rename(&beside, dir).with_context(|| format!("making {}", dir.display()))?;
    std::fs::remove_dir_all(&scratch).with_context(|| format!("removing {}", scratch.display()))?;
    let seconds = started.elapsed().as_secs();
    eprintln!("RocksDB is built, {} min {} s", seconds / 60, seconds % 60);
    Ok(())
}

/// Where cargo has put the sources.
fn sources(workspace: &Workspace) -> Result<joined::Sources> {
    let package = |name: &str| workspace.packages.iter().find(|package| package.name == name);
    let place = |name: &str| {
        let manifest = &package(name).with_context(|| format!("nothing depends on {name}"))?.manifest_path;
        manifest.parent().map(Path::to_owned).with_context(|| format!("{name} has no directory"))
    };
    let version = package(SYS).map(|package| package.version.clone()).unwrap_or_default();
    Ok(joined::Sources { version, sys: place(SYS)?, lz4: place("lz4-sys")?.join("liblz4/lib") })
}

/// Has the build script of `librocksdb-sys` compile file by file: needs no knowledge of the sources.
fn plain(workspace: &Workspace, target: Target, scratch: &Path) -> Result<PathBuf> {
    let mut child = target
        .configure_cargo(workspace.cargo().arg("build"))
        .args(["--locked", "--release", "--package", SYS, "--message-format", "json-render-diagnostics"])
        .arg("--target-dir")
        .arg(scratch)
        .stdout(Stdio::piped())
        .spawn()
        .context("running cargo build")?;
    let stdout = child.stdout.take().context("cargo has no output")?;
    let lines = BufReader::new(stdout).lines().map_while(std::io::Result::ok);
    let ran = lines.filter_map(|line| serde_json::from_str::<ScriptRan>(&line).ok());
    let ours = |ran: &ScriptRan| {
        ran.reason == "build-script-executed" && ran.package_id.as_ref().is_some_and(|id| id.contains(SYS))
    };
    let out_dir = ran.filter(ours).filter_map(|ran| ran.out_dir).last();
    if !child.wait().context("waiting for cargo build")?.success() {
        bail!("RocksDB did not build; the compiler's message is above");
    }
    Ok(out_dir.context("cargo did not say where RocksDB was built")?.join(ARCHIVE))
}

/// Runs `cargo build` with this library and these arguments.
pub(crate) fn build_with(workspace: &Workspace, library: &[(&'static str, PathBuf)], arguments: &[&str]) -> Result<()> {
    let mut build = workspace.cargo();
    build.args(["build", "--locked"]).args(arguments);
    if !link(&mut build, library).status().context("cannot run cargo build")?.success() {
        bail!("the build failed; the compiler's message is above");
    }
    Ok(())
}

/// Hands the library to a call of cargo.
pub(crate) fn link<'a>(command: &'a mut Command, variables: &[(&'static str, PathBuf)]) -> &'a mut Command {
    command.envs(variables.iter().map(|(name, value)| (OsStr::new(*name), value.as_os_str())))
}
