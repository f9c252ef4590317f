//! `cargo xtask compare`: builds quiltd and the comparison, installs kube-apiserver and etcd, and runs the comparison.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::workspace::Workspace;
use crate::{cache, nodes, rocksdb};

const PACKAGES: [&str; 2] = ["kubernetes-server==1.34.3", "etcd==3.4.16"];
const PROGRAMS: [&str; 4] = ["kube-apiserver", "kube-controller-manager", "kube-scheduler", "etcd"];

#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    /// Arguments of the comparison; --help lists them.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

pub(crate) fn run(workspace: &Workspace, Args { arguments }: &Args) -> Result<()> {
    let library = rocksdb::ensure(workspace)?;
    let build = ["--profile=ci", "--package=quiltd", "--package=cluster-tests", "--bin=quiltd", "--example=compare"];
    rocksdb::build_with(workspace, &library, &build)?;
    let dir = workspace.target_directory.join("ci");
    let program = dir.join("examples/compare");
    let mut comparison = Command::new(&program);
    comparison.env("QUILTD_BIN", dir.join("quiltd"));
    let has = |flag: &str| arguments.iter().any(|argument| argument.to_string_lossy().starts_with(flag));
    if !has("--upstream") && !has("--help") {
        comparison.arg("--upstream").arg(install_upstream()?);
    }
    Err(comparison.args(arguments).exec()).with_context(|| format!("cannot start {}", program.display()))
}

/// Returns the directory with the programs.
pub(crate) fn install_upstream() -> Result<PathBuf> {
    let dir = std::path::absolute(cache::dir()?)?.join("upstream");
    let (work, installed, wanted) = (dir.join("conda"), dir.join("installed"), PACKAGES.join(" "));
    let _lock = cache::lock("upstream")?;
    let is_complete = PROGRAMS.iter().all(|name| dir.join(name).is_file());
    if is_complete && std::fs::read_to_string(&installed).is_ok_and(|installed| installed == wanted) {
        return Ok(dir);
    }
    eprintln!("   Installing {wanted} into {}: about a minute, only once", dir.display());
    if work.exists() {
        std::fs::remove_dir_all(&work).with_context(|| format!("cannot remove {}", work.display()))?;
    }
    std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    nodes::install_conda_packages(&work, &PACKAGES).with_context(|| format!("cannot get {wanted} from conda-forge"))?;
    for name in PROGRAMS {
        std::fs::copy(work.join("prefix/bin").join(name), dir.join(name))
            .with_context(|| format!("cannot copy {name} from its package"))?;
    }
    std::fs::remove_dir_all(&work).with_context(|| format!("cannot remove {}", work.display()))?;
    std::fs::write(&installed, wanted).with_context(|| format!("cannot write {}", installed.display()))?;
    Ok(dir)
}
