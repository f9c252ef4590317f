//! `cargo xtask compare`: builds and runs the program that sends the same requests to quiltd and to upstream
//! Kubernetes.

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

pub(crate) fn run(workspace: &Workspace, args: &Args) -> Result<()> {
    let arguments = &args.arguments;
    workspace.build(&["--bin=quiltd", "--example=compare"])?;

    let program = workspace.locate_built("examples/compare");
    let mut comparison = Command::new(&program);
    comparison.env("QUILTD_BIN", workspace.locate_built("quiltd"));

    let has_flag = |flag: &str| arguments.iter().any(|argument| argument.to_string_lossy().starts_with(flag));
    if has_flag("--node") {
        comparison.env(nodes::VARIABLE, nodes::ensure()?);
    } else if !has_flag("--upstream") && !has_flag("--help") {
        comparison.arg("--upstream").arg(install_upstream()?);
    }

    Err(comparison.args(arguments).exec()).with_context(|| format!("cannot start {}", program.display()))
}

/// Installs the control plane of Kubernetes and etcd. Returns the directory with the programs.
pub(crate) fn install_upstream() -> Result<PathBuf> {
    conda::ensure("upstream", &PACKAGES)
}
