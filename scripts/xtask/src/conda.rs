//! Installs programs from conda-forge into the cache. It needs no root, and nothing is installed on the system.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use quilt_build::cache;
use quilt_build::command::run;

/// The Python library that installs conda packages on machines without micromamba.
const RATTLER: &str = "py-rattler==0.28.0";

const RATTLER_SCRIPT: &str = r#"
import asyncio, pathlib, sys, rattler

async def install(work, packages):
    gateway, machine = rattler.Gateway(cache_dir=work / "lists"), rattler.VirtualPackage.detect()
    records = await rattler.solve(["conda-forge"], packages, gateway=gateway, virtual_packages=machine)
    await rattler.install(records, work.parent / "prefix", cache_dir=work / "packages", show_progress=False)

asyncio.run(install(pathlib.Path(sys.argv[1]), sys.argv[2:]))
"#;

/// Installs the packages into the cache entry `name`, unless it has them already. Returns the directory of their
/// programs.
pub(crate) fn ensure(name: &str, packages: &[&str]) -> Result<PathBuf> {
    let dir = cache::dir()?.join(name);
    let programs = dir.join("prefix/bin");
    let installed = dir.join("installed");
    let wanted = packages.join(" ");

    let _lock = cache::lock(name)?;
    if programs.is_dir() && std::fs::read_to_string(&installed).is_ok_and(|installed| installed == wanted) {
        return Ok(programs);
    }

    eprintln!("   Installing {wanted} into {}: about a minute, only once", dir.display());
    if dir.exists() {
        std::fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {}", dir.display()))?;
    }

    install(&dir, packages)?;
    std::fs::write(&installed, wanted).with_context(|| format!("cannot write {}", installed.display()))?;
    Ok(programs)
}

/// Installs the packages into `dir/prefix`.
pub(crate) fn install(dir: &Path, packages: &[&str]) -> Result<()> {
    let work = dir.join("downloads");
    download(&work, packages).with_context(|| format!("cannot get {} from conda-forge", packages.join(", ")))?;
    std::fs::remove_dir_all(&work).with_context(|| format!("cannot remove {}", work.display()))
}

fn download(work: &Path, packages: &[&str]) -> Result<()> {
    std::fs::create_dir_all(work).with_context(|| format!("cannot create {}", work.display()))?;

    if run(Command::new("micromamba").arg("--version")).is_ok() {
        let mut micromamba = Command::new("micromamba");
        // Do not pass `--quiet`, because micromamba would then not say why it fails.
        micromamba.args(["create", "--yes", "--override-channels", "--channel", "conda-forge"]);
        micromamba.arg("--root-prefix").arg(work.join("mamba")).arg("--prefix").arg(work.with_file_name("prefix"));
        return run(micromamba.args(packages));
    }

    run(Command::new("python3").args(["-m", "venv"]).arg(work.join("python")))
        .context("install micromamba, or the package python3-venv")?;
    let python = work.join("python/bin/python");
    run(Command::new(&python).args(["-m", "pip", "install", "--quiet", "--only-binary", ":all:", RATTLER]))?;
    run(Command::new(&python).args(["-c", RATTLER_SCRIPT]).arg(work).args(packages))
}
