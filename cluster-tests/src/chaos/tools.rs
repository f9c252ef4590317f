//! Finds the `quiltd` under test and the fault shim for the program `chaos`, both in a clone of the repository and on a
//! host that has only the release packages.
//!
//! The *fault shim* is a library that a replica preloads, and that injects disk and clock faults.

use std::env::{args, current_exe, split_paths, var_os};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::binary;
use crate::fault::shim::Shim;

/// Whether this program is where cargo has built it.
fn is_in_clone() -> bool {
    current_exe().is_ok_and(|program| binary::find_profile_directory(&program).is_some())
}

/// Returns what a user types to start this program.
pub(super) fn name_command() -> String {
    match args().next() {
        Some(program) if !is_in_clone() => program,
        _ => "./scripts/chaos".to_owned(),
    }
}

/// Returns the quiltd of the clone, or else the installed one.
pub(super) fn find_quiltd() -> Result<PathBuf> {
    if is_in_clone() || var_os("QUILTD_BIN").is_some() {
        return binary::quiltd();
    }

    let directories = var_os("PATH").unwrap_or_default();
    let found = split_paths(&directories).map(|directory| directory.join("quiltd")).find(|path| path.is_file());
    found.context("there is no quiltd on the PATH: install it, or name it with --binary PATH")
}

/// Returns the fault shim, after a trial has shown that this quiltd loads it. The trial uses a temporary directory in
/// `out`.
pub(super) fn find_shim(quiltd: &Path, out: &Path) -> Result<PathBuf> {
    let is_there = is_in_clone() || var_os("QUILTD_FAULT_SHIM").is_some();
    ensure!(is_there, "the packages have no fault shim, since their static quiltd cannot load it");
    let library = binary::shim()?;

    let directory = tempfile::tempdir_in(out)?;
    let shim = Shim::new(&library, &directory.path().join("shim"), directory.path())?;
    let mut trial = Command::new(quiltd).arg("version").envs(shim.environment()).stdout(Stdio::null()).spawn()?;
    trial.wait()?;
    shim.check_loaded(trial.id())?;

    Ok(library)
}
