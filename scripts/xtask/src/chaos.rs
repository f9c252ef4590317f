//! `cargo xtask chaos`: builds quiltd and the chaos tests, and runs those tests, which inject faults while clients use
//! quiltd.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;

use anyhow::{Context, Result};

use crate::runner::check;
use crate::workspace::Workspace;

#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    /// Arguments of the chaos tests; --help lists them.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

pub(crate) fn run(workspace: &Workspace, args: &Args) -> Result<()> {
    let arguments = &args.arguments;
    let program = workspace.locate_built("chaos");
    if !program.exists() {
        eprintln!("Building the chaos tests: about 2 minutes the first time, if quiltd is built");
    }

    let mut targets = vec!["--bin=quiltd", "--bin=chaos"];
    if arguments.iter().any(|argument| ["--simulate", "--mutants", "--museum"].iter().any(|flag| argument == flag)) {
        targets.push("--bin=simulate");
    }
    workspace.build(&targets)?;
    check(workspace.cargo().args(["build", "--locked", "--package=cluster-tests-shim"]))?;

    let mut chaos = workspace.command(&program);
    chaos.current_dir(".");
    chaos.env("QUILTD_BIN", workspace.locate_built("quiltd"));
    chaos.env("QUILTD_FAULT_SHIM", workspace.locate_built("libquilt_fault_shim.so"));
    Err(chaos.args(arguments).exec()).with_context(|| format!("cannot start {}", program.display()))
}
