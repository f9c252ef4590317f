//! The arguments of `cargo xtask gen kinds`, which generates quiltd's table of the kinds of the Kubernetes API.
//!
//! The generator needs a library for proto files, which takes time to compile. It is therefore an optional feature,
//! `kinds`, so that the first `./scripts/dev` is faster.

use std::path::PathBuf;

use anyhow::Result;

use crate::workspace::Workspace;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Kubernetes version of the inputs, such as 1.36.
    #[arg(long)]
    pub(crate) version: String,
    /// OpenAPI v2 document (`swagger.json`).
    #[arg(long)]
    pub(crate) swagger: PathBuf,
    /// Checkouts of the Go repositories `api`, `apimachinery`, `apiextensions-apiserver` and `kube-aggregator`, in
    /// folders with these names.
    #[arg(long, num_args = 1.., required = true)]
    pub(crate) go_types: Vec<PathBuf>,
    /// Folder with the `.proto` files, laid out by import path.
    #[arg(long)]
    pub(crate) protos: PathBuf,
    /// File with additions: short names, categories, selectable fields, storage aliases, exceptions.
    #[arg(long)]
    pub(crate) overrides: PathBuf,
    /// Folder to write `v<version>.types` and `v<version>.kinds` to.
    #[arg(long)]
    pub(crate) out: PathBuf,
    /// Write nothing, and fail if the existing files are not up to date.
    #[arg(long)]
    pub(crate) check: bool,
}

#[cfg(feature = "kinds")]
pub(crate) fn run(_workspace: &Workspace, args: &Args) -> Result<()> {
    crate::kindgen::run(args)
}

/// Builds this program with the generator, and runs it with the same arguments.
#[cfg(not(feature = "kinds"))]
pub(crate) fn run(workspace: &Workspace, _args: &Args) -> Result<()> {
    use std::os::unix::process::CommandExt;

    use anyhow::Context;

    let mut cargo = workspace.cargo();
    // Stay in the caller's directory, because the arguments may be relative paths.
    cargo.current_dir(std::env::current_dir().context("cannot determine the current directory")?);
    cargo.args(["run", "--locked", "--quiet", "--package", "xtask", "--features", "kinds", "--"]);
    Err(cargo.args(std::env::args_os().skip(1)).exec()).context("cannot run cargo")
}
