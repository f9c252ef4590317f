//! `cargo xtask dev`: builds quiltd and runs `quiltd dev`.

use std::ffi::OsString;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::workspace::Workspace;
use crate::{kubectl, rocksdb};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Arguments of `quiltd dev`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Replaces this process by `quiltd dev`, so that signals reach `quiltd dev` directly.
pub(crate) fn run(workspace: &Workspace, args: &Args) -> Result<()> {
    let binary = workspace.locate_built("quiltd");

    // The steps are announced only on the first, slow build. Step 1 was the build of xtask itself.
    let is_first_build = !binary.exists();
    let step = |number: u32, name: &str| {
        if is_first_build {
            eprintln!("Step {number} of 4: {name}");
        }
    };

    step(2, "RocksDB");
    rocksdb::prepare(workspace)?;

    step(3, "quiltd");
    workspace.build(&["--bin=quiltd"])?;
    link(workspace, &binary)?;

    step(4, "kubectl");
    let mut dev = Command::new(&binary);
    // Only warn if kubectl cannot be installed: `quiltd dev` works without it, though the commands that it suggests do
    // not.
    match kubectl::ensure() {
        Ok(kubectl) => {
            dev.env(kubectl::VARIABLE, kubectl);
        }
        Err(error) => eprintln!("WARNING: {error:#}"),
    }

    let error = dev.arg("dev").args(&args.arguments).exec();
    Err(error).with_context(|| format!("cannot start {}", binary.display()))
}

/// Links the binary to `target/ci/quiltd`, where scripts that were written for quiltd 0.4.0 expect it.
fn link(workspace: &Workspace, binary: &Path) -> Result<()> {
    let link = workspace.workspace_root.join("target/ci/quiltd");
    if std::fs::read_link(&link).is_ok_and(|target| target == binary) {
        return Ok(());
    }

    if let Some(dir) = link.parent() {
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    match std::fs::remove_file(&link) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("cannot replace {}", link.display()));
        }
        _ => {}
    }

    symlink(binary, &link).with_context(|| format!("cannot create {}", link.display()))
}
