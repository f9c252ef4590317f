//! Runs programs of the host, and sets the owner of a replica's files with one of them.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Context;
use quilt_host::tls::files::ReplicaFiles;

/// Gives the files that root has written into a replica's data directory to the directory's owner. The service runs as
/// that user, and could not open them otherwise.
pub(crate) fn restore_owner(data_dir: &Path) -> anyhow::Result<()> {
    if ReplicaFiles::new(data_dir).bootstrap().exists() { give_to_owner(data_dir) } else { Ok(()) }
}

/// Does what [`restore_owner`] does, also for a directory that has no replica yet.
pub(crate) fn give_to_owner(data_dir: &Path) -> anyhow::Result<()> {
    match std::fs::metadata(data_dir) {
        Ok(found) if rustix::process::geteuid().is_root() && found.uid() != 0 => {
            change_owner(data_dir, &format!("{}:{}", found.uid(), found.gid()))
        }
        _ => Ok(()),
    }
}

pub(crate) fn change_owner(directory: &Path, owner: &str) -> anyhow::Result<()> {
    run("chown", &["-hR", owner, &directory.canonicalize()?.display().to_string()]).map(drop)
}

/// Returns the standard output of a program that has succeeded.
pub(crate) fn run(program: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let ran = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    let ran = ran.with_context(|| format!("cannot run {program}"))?;
    let errors = String::from_utf8_lossy(&ran.stderr);
    anyhow::ensure!(ran.status.success(), "{program} {} has failed: {}", arguments.join(" "), errors.trim());
    Ok(String::from_utf8_lossy(&ran.stdout).into_owned())
}
