//! `cargo xtask chaos`: builds quiltd and the chaos tests, and runs them.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result};

use crate::workspace::Workspace;
use crate::{features, rocksdb};

#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    /// Arguments of the chaos tests; --help lists them.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

pub(crate) fn run(workspace: &Workspace, Args { arguments }: &Args) -> Result<()> {
    let library = rocksdb::ensure(workspace)?;
    let dir = workspace.target_directory.join("ci");
    if !dir.join("quiltd").exists() {
        eprintln!("Building quiltd and the chaos tests: about 5 minutes the first time");
    }
    let mut build = vec!["--profile=ci", "--bins", "--lib", features::PACKAGE];
    build.extend(["--package=quiltd", "--package=cluster-tests", "--package=cluster-tests-shim"]);
    if arguments.iter().any(|argument| ["--simulate", "--mutants", "--museum"].iter().any(|flag| argument == flag)) {
        build.push("--package=simulation");
    }
    rocksdb::build_with(workspace, &library, &build)?;
    let program = dir.join("chaos");
    let mut chaos = Command::new(&program);
    // `--mutants` runs tests of the crates with cargo.
    rocksdb::link(&mut chaos, &library);
    chaos.env("QUILTD_BIN", dir.join("quiltd"));
    chaos.env("QUILTD_FAULT_SHIM", dir.join("libquilt_fault_shim.so"));
    Err(chaos.args(arguments).exec()).with_context(|| format!("cannot start {}", program.display()))
}
