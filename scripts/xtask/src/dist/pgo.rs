//! `cargo xtask dist --pgo`: builds quiltd with profile-guided optimisation (`docs/decisions/0094`).
//!
//! An *instrumented* build counts its branches while the benchmark runs. The compiler then gets those counts, the
//! *profile*, for a second build.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use quilt_build::command::{self, capture_output};
use quilt_build::target::Target;

use super::files::Tree;
use super::program::{self, Program};
use crate::runner::check;
use crate::workspace::Workspace;
use crate::{bench, debian};

/// The arguments of the benchmark whose load is counted. Its failovers would count mostly the start of a replica.
const TRAINING: [&str; 5] = ["upstream", "--alone", "--quick", "--skip", "failover"];

/// Builds a static quiltd for this machine's architecture, and returns its path.
pub(super) fn build_optimised(workspace: &Workspace) -> Result<PathBuf> {
    let merger = Profdata::install(workspace)?;
    let benchmark = bench::build_benchmark(workspace)?;
    let work = Tree::create(workspace.target_directory.join("pgo"))?;

    // The benchmark ends replicas with SIGKILL. With relocated counters and `%c`, the counts are in the file at all times.
    let instrument = ["-Cprofile-generate", "-Cllvm-args=-runtime-counter-relocation"];
    let instrumented = program::build_static(workspace, Target::NATIVE, Program::Quiltd, &instrument)?;
    let counts = work.path("counts");
    let profile = work.path("quiltd.profdata");

    // Only a run without `%c` writes the end of the file, without which `llvm-profdata` takes it for truncated.
    command::run(Command::new(&instrumented).arg("version").env("LLVM_PROFILE_FILE", counts.join("%m.profraw")))?;
    let before = write_profile(&merger, &counts, &profile)?;

    let mut training = Command::new(benchmark);
    training.env("QUILTD_BIN", instrumented).env("LLVM_PROFILE_FILE", counts.join("%m%c.profraw"));
    check(training.args(TRAINING))?;

    // Without counts, the compiler would optimise every function for size.
    let after = write_profile(&merger, &counts, &profile)?;
    ensure!(after > before, "the replicas of the benchmark have counted nothing in {}", counts.display());

    let optimise = format!("-Cprofile-use={}", profile.display());
    program::build_static(workspace, Target::NATIVE, Program::Quiltd, &[&optimise])
}

/// `llvm-profdata` of the compiler's release of LLVM, with its libraries. Another release may not read the counts.
struct Profdata {
    root: PathBuf,
    program: PathBuf,
}

impl Profdata {
    fn install(workspace: &Workspace) -> Result<Self> {
        let compiler = capture_output(workspace.command("rustc").args(["--version", "--verbose"]))?;
        let version = find_value(&compiler, "LLVM version").context("rustc does not name its version of LLVM")?;
        let major = version.split('.').next().unwrap_or(version);

        let dir = workspace.target_directory.join("llvm");
        eprintln!("Downloading LLVM {major} from Debian into {}: about a minute", dir.display());
        debian::fetch_system(debian::UNSTABLE, &["libc-bin", &format!("llvm-{major}")], &dir)?;

        let root = dir.join("root");
        let program = root.join(format!("usr/lib/llvm-{major}/bin/llvm-profdata"));
        Ok(Self { root, program })
    }

    /// Returns a command that runs it with its own C library, which may be newer than the system's.
    fn build_command(&self, subcommand: &str) -> Command {
        let libraries = self.root.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH));

        let mut command = Command::new(self.root.join("usr/bin/ld.so"));
        command.arg("--library-path").arg(libraries).arg(&self.program).arg(subcommand);
        command
    }
}

/// Converts the files in `counts` into `profile`. Returns the number of calls of the function that was called most.
fn write_profile(merger: &Profdata, counts: &Path, profile: &Path) -> Result<u64> {
    command::run(merger.build_command("merge").arg("--output").arg(profile).arg(counts))?;

    let summary = capture_output(merger.build_command("show").arg(profile))?;
    let calls = find_value(&summary, "Maximum function count").and_then(|calls| calls.parse().ok());
    calls.with_context(|| format!("llvm-profdata shows no count:\n{summary}"))
}

/// Returns the value of the line `NAME: VALUE`.
fn find_value<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}
