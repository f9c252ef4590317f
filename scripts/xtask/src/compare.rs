//! `cargo xtask compare`: builds quiltd and the comparison, installs upstream's programs, and runs the comparison.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::workspace::Workspace;
use crate::{conda, nodes};

const PACKAGES: [&str; 2] = ["kubernetes-server==1.34.3", "etcd==3.4.16"];

#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    /// Arguments of the comparison; --help lists them.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

pub(crate) fn run(workspace: &Workspace, Args { arguments }: &Args) -> Result<()> {
    workspace.build(&["--bin=quiltd", "--example=compare"])?;
    let program = workspace.locate_built("examples/compare");
    let mut comparison = Command::new(&program);
    comparison.env("QUILTD_BIN", workspace.locate_built("quiltd"));
    let has = |flag: &str| arguments.iter().any(|argument| argument.to_string_lossy().starts_with(flag));
    if has("--node") {
        comparison.env(nodes::VARIABLE, nodes::ensure()?);
    } else if !has("--upstream") && !has("--help") {
        comparison.arg("--upstream").arg(install_upstream()?);
    }
    Err(comparison.args(arguments).exec()).with_context(|| format!("cannot start {}", program.display()))
}

/// Returns the directory with the programs.
pub(crate) fn install_upstream() -> Result<PathBuf> {
    conda::ensure("upstream", &PACKAGES)
}
