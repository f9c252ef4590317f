//! Finds a kubectl for the tests, or downloads one without installing it.

use std::env::var_os;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use quilt_build::cache;
use quilt_build::package::PinnedFile;
use serde::Deserialize;

use crate::debian;

/// The minor version of the oldest supported kubectl: the `N` of 1.N.
const MINOR_MIN: u64 = 32;

/// The variable with the path of the kubectl for the tests.
pub(crate) const VARIABLE: &str = "QUILTD_KUBECTL";

/// The kubectl for machines that lack apt or Debian's keys, as Ubuntu does.
const PINNED: PinnedFile = PinnedFile {
    package: "linux-64/kubernetes-client-1.34.3-h6950dcc_0.conda",
    sha256: "1d64241b9bc5bd6513094543b98e19ce80918b9df392cee6e001aebaafadcc8e",
    file: "bin/kubectl",
};

/// Returns a recent kubectl: the one in [`VARIABLE`], one on the `PATH` or in the cache, or else a new download.
pub(crate) fn ensure() -> Result<PathBuf> {
    if let Some(given) = var_os(VARIABLE).map(PathBuf::from) {
        return match read_minor_version(&given) {
            Some(found) if found >= MINOR_MIN => Ok(given),
            Some(found) => bail!("{VARIABLE} is kubectl 1.{found}, but the tests need 1.{MINOR_MIN} or later"),
            None => bail!("{VARIABLE} is {}, which is not a working kubectl", given.display()),
        };
    }

    // Without the lock, a concurrent download could remove the kubectl that this call returns.
    let _lock = cache::lock("kubectl-search")?;
    let on_path = var_os("PATH").map(|path| std::env::split_paths(&path).map(|dir| dir.join("kubectl")).collect());
    let mut candidates: Vec<PathBuf> = on_path.unwrap_or_default();
    candidates.push(debian::directory(debian::RELEASE, "kubectl")?.join("usr/bin/kubectl"));
    let pinned = cache::dir()?.join("kubectl-conda");
    candidates.push(pinned.join(PINNED.file));
    if let Some(found) =
        candidates.into_iter().find(|path| read_minor_version(path).is_some_and(|found| found >= MINOR_MIN))
    {
        return Ok(found);
    }

    let downloaded = download(&pinned).with_context(|| {
        format!("no kubectl 1.{MINOR_MIN} or later found: install one, or set {VARIABLE} to its path")
    })?;
    match read_minor_version(&downloaded) {
        Some(found) if found >= MINOR_MIN => Ok(downloaded),
        found => bail!("{} is not kubectl 1.{MINOR_MIN} or later: {found:?}", downloaded.display()),
    }
}

/// Downloads Debian's kubectl, or else downloads [`PINNED`] into `pinned`.
fn download(pinned: &Path) -> Result<PathBuf> {
    match debian::fetch(debian::RELEASE, "kubectl") {
        Ok(root) => Ok(root.join("usr/bin/kubectl")),
        Err(error) if cfg!(target_arch = "x86_64") => {
            PINNED.download(pinned).with_context(|| format!("{error:#}; conda-forge failed too"))
        }
        Err(error) => Err(error),
    }
}

/// Returns the minor version of a kubectl, or `None` if it does not run or its major version is not 1.
fn read_minor_version(kubectl: &Path) -> Option<u64> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Output {
        client_version: Version,
    }

    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Version {
        git_version: String,
    }

    if !kubectl.is_file() {
        return None;
    }

    let output = Command::new(kubectl).args(["version", "--client", "--output", "json"]).output().ok()?;
    let output: Output = serde_json::from_slice(&output.stdout).ok()?;

    let mut numbers = output.client_version.git_version.strip_prefix('v')?.split('.');
    if numbers.next()? != "1" {
        return None;
    }
    numbers.next()?.parse().ok()
}
