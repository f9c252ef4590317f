//! Checks and formats the web console and its tests, with the npm packages of `cluster-tests/browser/`.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use crate::clients;
use crate::workspace::Workspace;

/// Installs the packages beside the tests, where Node.js and editors look for them. Returns the directory of the tests.
pub(crate) fn ensure(workspace: &Workspace) -> Result<PathBuf> {
    let dir = workspace.workspace_root.join("cluster-tests/browser");
    let lock = dir.join("package-lock.json");
    let installed = dir.join("node_modules/.installed");
    let wanted = std::fs::read(&lock).with_context(|| format!("cannot read {}", lock.display()))?;

    if !std::fs::read(&installed).is_ok_and(|installed| installed == wanted) {
        clients::install_npm_packages(&clients::ensure(workspace)?, &dir)?;
        std::fs::write(&installed, wanted).with_context(|| format!("cannot write {}", installed.display()))?;
    }

    Ok(dir)
}

/// Checks formatting, lints and types, and that third-party files equal those of their npm packages.
pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    run_script(workspace, "check")
}

/// Fixes formatting and simple lints.
pub(crate) fn fix(workspace: &Workspace) -> Result<()> {
    run_script(workspace, "fix")
}

fn run_script(workspace: &Workspace, name: &str) -> Result<()> {
    let mut npm = clients::npm(&clients::ensure(workspace)?, &ensure(workspace)?)?;
    let status = npm.args(["run", "--silent", name]).status().context("cannot run npm")?;
    ensure!(status.success(), "npm run {name} failed in cluster-tests/browser: {status}");
    Ok(())
}
