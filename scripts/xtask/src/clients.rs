//! Installs clients of the Kubernetes API that are not written in Rust, for the tests. They go into xtask's cache of
//! downloads, not onto the system.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use quilt_build::cache;

use crate::conda;
use crate::workspace::Workspace;

/// The environment variable with the directory of the clients.
pub(crate) const VARIABLE: &str = "QUILTD_CLIENTS";

/// The lists of packages to install, relative to `cluster-tests/clients/`.
const LISTS: [&str; 3] = ["requirements.txt", "package.json", "package-lock.json"];

/// Node.js comes from conda-forge, since the packages of Debian and Ubuntu are too old.
const NODE: &str = "nodejs==26.10.0";

/// Returns a directory with `python/bin/python`, `python/bin/node` and `javascript/node_modules`.
pub(crate) fn ensure(workspace: &Workspace) -> Result<PathBuf> {
    let source = workspace.workspace_root.join("cluster-tests/clients");
    let mut lists = NODE.as_bytes().to_vec();
    for name in LISTS {
        let path = source.join(name);
        lists.extend(std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?);
    }

    // Skip the installation if the file `installed`, a copy of the package lists that were installed last, equals the
    // current lists. All clones of the repository share the cache, so the copy may come from another clone.
    let dir = cache::dir()?.join("clients");
    let installed = dir.join("installed");
    let _lock = cache::lock("clients")?;
    if std::fs::read(&installed).is_ok_and(|installed| installed == lists) {
        return Ok(dir);
    }

    eprintln!("   Installing clients in Python and JavaScript into {}: about a minute, only once", dir.display());
    install(&source, &dir)?;
    std::fs::write(&installed, lists).with_context(|| format!("cannot write {}", installed.display()))?;
    Ok(dir)
}

fn install(source: &Path, dir: &Path) -> Result<()> {
    let _ = std::fs::remove_dir_all(dir);
    let python = dir.join("python");
    let javascript = dir.join("javascript");
    std::fs::create_dir_all(&javascript).with_context(|| format!("cannot create {}", javascript.display()))?;

    run(Command::new("python3").args(["-m", "venv"]).arg(&python))
        .context("the tests need Python 3 with its module venv: install the package python3-venv")?;
    let programs = python.join("bin");
    let mut pip = Command::new(programs.join("python"));
    pip.args([
        "-m",
        "pip",
        "install",
        "--quiet",
        "--disable-pip-version-check",
        "--only-binary",
        ":all:",
        "--requirement",
    ]);
    run(pip.arg(source.join("requirements.txt")))?;

    conda::install(&dir.join("node"), &[NODE])?;
    for name in ["node", "npm"] {
        std::os::unix::fs::symlink(dir.join("node/prefix/bin").join(name), programs.join(name))
            .with_context(|| format!("cannot link {name}"))?;
    }

    for name in ["package.json", "package-lock.json"] {
        std::fs::copy(source.join(name), javascript.join(name)).with_context(|| format!("cannot copy {name}"))?;
    }
    install_npm_packages(dir, &javascript)
}

/// Installs the packages that the lock file in `project` names. `clients` is the result of [`ensure`].
pub(crate) fn install_npm_packages(clients: &Path, project: &Path) -> Result<()> {
    run(npm(clients, project)?.args(["ci", "--loglevel=error", "--include=dev", "--ignore-scripts", "--no-audit"]))
}

/// Returns a command for the npm in the directory `clients`, with its Node.js first on the `PATH`.
pub(crate) fn npm(clients: &Path, project: &Path) -> Result<Command> {
    let programs = clients.join("python/bin");
    let mut npm = Command::new(programs.join("npm"));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths([programs].into_iter().chain(std::env::split_paths(&path)))?;
    npm.current_dir(project).env("PATH", path);
    Ok(npm)
}

/// Runs a command. If it fails, the error includes both its standard output and its standard error.
fn run(command: &mut Command) -> Result<()> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("cannot run {name}"))?;
    if !output.status.success() {
        let out = String::from_utf8_lossy(&output.stdout);
        let err = String::from_utf8_lossy(&output.stderr);
        bail!("{name} failed: {}{}", out.trim(), err.trim());
    }
    Ok(())
}
