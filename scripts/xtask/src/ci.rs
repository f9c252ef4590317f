//! `cargo xtask ci`: all checks of a change. Fast ones run first.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, bail};

use crate::workspace::Workspace;
use crate::{clients, edges, kubectl, licences, rocksdb, tidy};

/// The same for lints, documentation and tests, so that nothing is built twice.
const PROFILE: &str = "ci";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Names or a filter for the test runner. All other checks run as well.
    tests: Vec<String>,
}

/// Optional features that are checked and tested too.
const FEATURES: [&str; 2] = ["--features", "xtask/kinds"];

const STEPS: u32 = 12;

/// Stops at the first step that fails.
pub(crate) fn run(workspace: &Workspace, args: &Args) -> Result<()> {
    let mut steps = Steps { started: 0 };
    steps.run("formatting", "run cargo xtask fix", || check(workspace.cargo().args(["fmt", "--all", "--check"])))?;
    steps.run("crate dependencies", "move the code to a crate that may depend on it", || edges::check(workspace))?;
    steps.run("conventions", "fix the lines above", || tidy::check(workspace))?;
    steps.run("licences", "see deny.toml: an exception needs a reason", || licences::check(workspace))?;
    let library = steps.run("RocksDB", "the compiler's message is above", || rocksdb::ensure(workspace))?;
    let build = Build { workspace, library };
    steps.run("lints", "run cargo xtask fix, then fix the rest yourself", || build.clippy())?;
    steps.run("documentation", "rustdoc's message is above", || build.doc())?;
    let programs = [
        (kubectl::VARIABLE, steps.run("kubectl", "the tests need one", || optional("kubectl", kubectl::ensure()))?),
        (
            clients::VARIABLE,
            steps.run("clients in Python and JavaScript", "the tests need them", || {
                optional("clients in Python and JavaScript", clients::ensure(workspace))
            })?,
        ),
    ];
    steps.run("test build", "the compiler's message is above", || build.build_tests())?;
    steps.run("documentation tests", "the failing example is above", || build.doc_tests())?;
    steps.start("tests");
    build.tests(programs, &args.tests)
}

/// Runs the ignored tests of one file in a `tests` directory, on the same build as all others.
pub(crate) fn ignored_tests(workspace: &Workspace, file: &str, variable: (&str, PathBuf)) -> Result<()> {
    let build = Build { workspace, library: rocksdb::ensure(workspace)? };
    build.build_tests()?;
    let mut cargo = build.test_runner();
    cargo.args(["test", "--workspace", "--locked", "--profile", PROFILE, "--test", file]).args(FEATURES);
    check(cargo.args(["--", "--ignored", "--nocapture"]).envs([variable]))
}

/// Formats the code, and applies the suggestions of clippy.
pub(crate) fn fix(workspace: &Workspace) -> Result<()> {
    let build = Build { workspace, library: rocksdb::ensure(workspace)? };
    check(build.cargo().args([
        "clippy",
        "--fix",
        "--allow-dirty",
        "--allow-staged",
        "--workspace",
        "--all-targets",
        "--profile",
        PROFILE,
    ]))?;
    check(build.cargo().args(["fmt", "--all"]))
}

struct Steps {
    started: u32,
}

impl Steps {
    fn start(&mut self, name: &str) {
        self.started += 1;
        eprintln!("── {} of {STEPS}: {name}", self.started);
    }

    fn run<T>(&mut self, name: &str, remedy: &str, run: impl FnOnce() -> Result<T>) -> Result<T> {
        self.start(name);
        let started = Instant::now();
        let result = run();
        let seconds = started.elapsed().as_secs_f32();
        match result {
            Ok(value) => {
                eprintln!("   {name}: ok, {seconds:.1} s");
                Ok(value)
            }
            Err(error) => Err(error.context(format!("{name} failed after {seconds:.1} s; {remedy}"))),
        }
    }
}

fn check(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("cannot run {}", command.get_program().display()))?;
    if !status.success() {
        let arguments: Vec<_> = command.get_args().map(|argument| argument.to_string_lossy()).collect();
        bail!("cargo {} failed: {status}", arguments.join(" "));
    }
    Ok(())
}

/// Programs that only some tests need. If one cannot be installed, CI fails at once. Elsewhere only those tests fail.
fn optional(name: &str, found: Result<PathBuf>) -> Result<Option<PathBuf>> {
    match found {
        Ok(path) => Ok(Some(path)),
        Err(error) if std::env::var_os("CI").is_some() => Err(error),
        Err(error) => {
            eprintln!("   WARNING: tests that need {name} will fail: {error:#}");
            Ok(None)
        }
    }
}

struct Build<'a> {
    workspace: &'a Workspace,
    /// See [`rocksdb::ensure`].
    library: Vec<(&'static str, PathBuf)>,
}

impl Build<'_> {
    fn cargo(&self) -> Command {
        let mut cargo = self.workspace.cargo();
        rocksdb::link(&mut cargo, &self.library);
        cargo
    }

    fn clippy(&self) -> Result<()> {
        let mut cargo = self.cargo();
        cargo.args(["clippy", "--workspace", "--all-targets", "--locked", "--profile", PROFILE]).args(FEATURES);
        check(cargo.args(["--", "-D", "warnings"]))
    }

    fn doc(&self) -> Result<()> {
        let mut cargo = self.cargo();
        // The documentation of a crate links to its private modules, because it is read together with the source.
        cargo.env("RUSTDOCFLAGS", "-D warnings -A rustdoc::private_intra_doc_links");
        // With the examples, dependencies have the same features as for the lints, and are not checked again.
        cargo.args([
            "doc",
            "--workspace",
            "--lib",
            "--bins",
            "--examples",
            "--no-deps",
            "--locked",
            "--profile",
            PROFILE,
        ]);
        check(cargo.args(FEATURES))
    }

    /// Builds the tests and the binaries that they start. The shim is separate, because it is a library without tests.
    fn build_tests(&self) -> Result<()> {
        let mut cargo = self.cargo();
        if has_nextest(self.workspace) {
            cargo.args(["nextest", "run", "--no-run", "--workspace", "--locked", "--cargo-profile", PROFILE]);
        } else {
            cargo.args(["test", "--no-run", "--workspace", "--all-targets", "--locked", "--profile", PROFILE]);
        }
        check(cargo.args(FEATURES))?;
        check(self.cargo().args(["build", "--package", "cluster-tests-shim", "--locked", "--profile", PROFILE]))
    }

    fn doc_tests(&self) -> Result<()> {
        let mut cargo = self.cargo();
        check(cargo.args(["test", "--doc", "--quiet", "--workspace", "--locked", "--profile", PROFILE]).args(FEATURES))
    }

    /// Cargo with the paths of the built programs in its environment. A test that runs cargo for a single package would
    /// rebuild half of everything, with fewer features.
    fn test_runner(&self) -> Command {
        let mut cargo = self.cargo();
        let built = self.workspace.target_directory.join(PROFILE);
        cargo.env("QUILTD_BIN", built.join("quiltd"));
        cargo.env("QUILTD_FAULT_SHIM", built.join("libquilt_fault_shim.so"));
        cargo.env("QUILTD_EXAMPLES", built.join("examples"));
        cargo
    }

    fn tests(&self, programs: [(&str, Option<PathBuf>); 2], filter: &[String]) -> Result<()> {
        let mut cargo = self.test_runner();
        cargo.envs(programs.into_iter().filter_map(|(variable, path)| Some((variable, path?))));
        if has_nextest(self.workspace) {
            cargo.args(["nextest", "run", "--workspace", "--locked", "--cargo-profile", PROFILE, "--no-fail-fast"]);
            if !std::io::stderr().is_terminal() {
                cargo.args(["--status-level", "slow"]);
            }
        } else {
            eprintln!("   WARNING: cargo-nextest is not installed: using cargo test, which is slower");
            cargo.args(["test", "--workspace", "--all-targets", "--locked", "--profile", PROFILE, "--no-fail-fast"]);
        }
        check(cargo.args(FEATURES).args(filter)).context("tests failed; each failing test and its output is above")
    }
}

fn has_nextest(workspace: &Workspace) -> bool {
    workspace.cargo().args(["nextest", "--version"]).output().is_ok_and(|output| output.status.success())
}
