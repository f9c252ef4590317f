//! `cargo xtask ci`: all checks of a change. Fast ones run first.

use std::io::{BufRead, BufReader, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use anyhow::{Context, Result, bail, ensure};

use crate::timing::{self, Timing};
use crate::workspace::Workspace;
use crate::{browser, clients, edges, javascript, kubectl, licences, nodes, rocksdb, tidy};

/// The same for lints, documentation and tests, so that nothing is built twice.
const PROFILE: &str = "ci";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Names or a filter for the test runner. With any, only those tests run, and no other check.
    tests: Vec<String>,
}

/// Optional features that are checked and tested too.
const FEATURES: [&str; 2] = ["--features", "xtask/kinds"];

/// The steps of the gate, and those of them that a run of single tests has.
const STEPS: usize = 15;
const TEST_STEPS: usize = 7;

/// How much of each error is repeated before the summary, for logs of which only the end is kept.
const ERROR_LINES: usize = 12;

/// Stops at the first step that fails.
pub(crate) fn run(workspace: &Workspace, args: &Args) -> Result<()> {
    let is_whole = args.tests.is_empty();
    let mut steps = Steps { all: if is_whole { STEPS } else { TEST_STEPS }, done: Vec::new() };
    if is_whole {
        steps
            .run("formatting", "run cargo xtask fix", || check(workspace.cargo().args(["fmt", "--all", "--check"])))?;
        steps.run("crates and layers", "move the code to a crate or layer that may depend on it", || {
            edges::check(workspace)
        })?;
        steps.run("conventions", "fix the lines above", || tidy::check(workspace))?;
        steps.run("licences", "see deny.toml: an exception needs a reason", || licences::check(workspace))?;
        steps.run("JavaScript", "run cargo xtask fix, then fix the rest yourself", || javascript::check(workspace))?;
    }
    let library = steps.run("RocksDB", "the compiler's message is above", || rocksdb::ensure(workspace))?;
    let build = Build { workspace, library };
    if is_whole {
        steps.run("lints", "run cargo xtask fix, then fix the rest yourself", || build.clippy())?;
        steps.run("documentation", "rustdoc's message is above", || build.doc())?;
    }
    let programs = [
        (kubectl::VARIABLE, steps.install("kubectl", kubectl::ensure)?),
        (clients::VARIABLE, steps.install("clients in Python and JavaScript", || clients::ensure(workspace))?),
        (nodes::VARIABLE, steps.install("programs of test hosts", nodes::ensure)?),
        (browser::VARIABLE, steps.install("Chromium", || browser::ensure(workspace))?),
    ];
    steps.run("test build", "the compiler's message is above", || build.build_tests())?;
    if is_whole {
        steps.run("documentation tests", "the failing example is above", || build.doc_tests())?;
    }
    let record = workspace.target_directory.join("test-times.jsonl");
    let notes = workspace.target_directory.join("test-notes.txt");
    for file in [&record, &notes] {
        std::fs::write(file, "").with_context(|| format!("cannot write {}", file.display()))?;
    }
    let mut cargo = build.test_runner();
    cargo.envs(programs.into_iter().filter_map(|(variable, path)| Some((variable, path?))));
    // What passing tests have to say: void chaos runs that were repeated.
    cargo.env("QUILTD_TEST_NOTES", &notes);
    let (status, summary) = steps.measure("tests", || build.tests(cargo, &args.tests, &record))?;
    eprint!("{}\n{}{summary}", timing::report(&steps.done, &record), std::fs::read_to_string(notes)?);
    ensure!(status.success(), "tests failed; each failing test and its output is above");
    Ok(())
}

/// Runs the ignored tests of one module of the tests with real processes, on the same build as all others.
pub(crate) fn ignored_tests(workspace: &Workspace, module: &str, variable: (&str, PathBuf)) -> Result<()> {
    ignored_tests_with(workspace, module, &[variable])
}

/// The same with several environment variables.
pub(crate) fn ignored_tests_with(workspace: &Workspace, module: &str, variables: &[(&str, PathBuf)]) -> Result<()> {
    let build = Build { workspace, library: rocksdb::ensure(workspace)? };
    build.build_tests()?;
    let mut cargo = build.test_runner();
    cargo.args(["test", "--workspace", "--locked", "--profile", PROFILE, "--test", "cluster"]).args(FEATURES);
    cargo.args(["--", &format!("{module}::"), "--ignored", "--nocapture", "--test-threads=1"]);
    check(cargo.envs(variables.iter().cloned()))
}

/// Formats the code, and applies the suggestions of clippy and Biome.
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
    check(build.cargo().args(["fmt", "--all"]))?;
    javascript::fix(workspace)
}

struct Steps {
    all: usize,
    done: Vec<Timing>,
}

impl Steps {
    fn measure<T>(&mut self, name: &str, run: impl FnOnce() -> T) -> T {
        eprintln!("── {} of {}: {name}", self.done.len() + 1, self.all);
        let (result, timing) = timing::measure(name, run);
        self.done.push(timing);
        result
    }

    fn run<T>(&mut self, name: &str, remedy: &str, run: impl FnOnce() -> Result<T>) -> Result<T> {
        let result = self.measure(name, run);
        let seconds = self.done.last().map_or(0.0, |timing| timing.wall_seconds);
        let value = result.with_context(|| format!("{name} failed after {seconds:.1} s; {remedy}"))?;
        eprintln!("   {name}: ok, {seconds:.1} s");
        Ok(value)
    }

    /// Programs that only some tests need. If one cannot be installed, CI fails at once. Elsewhere only those tests fail.
    fn install(&mut self, name: &str, ensure: impl FnOnce() -> Result<PathBuf>) -> Result<Option<PathBuf>> {
        self.run(name, "tests cannot run without", || match ensure() {
            Ok(path) => Ok(Some(path)),
            Err(error) if std::env::var_os("CI").is_some() => Err(error),
            Err(error) => {
                eprintln!("   WARNING: tests that need {name} will fail: {error:#}");
                Ok(None)
            }
        })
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
        // The backtrace of an error shows only the async runtime. Panics keep theirs.
        cargo.env("RUST_LIB_BACKTRACE", "0");
        cargo
    }

    /// Runs the tests and writes their times to `record`. Returns the errors of failed tests and the summary of the
    /// runner, so that they can be the last output.
    fn tests(&self, mut cargo: Command, filter: &[String], record: &Path) -> Result<(ExitStatus, String)> {
        if !has_nextest(self.workspace) {
            eprintln!(
                "   WARNING: cargo-nextest is not installed: using cargo test, which is slower and times no test"
            );
            cargo.args(["test", "--workspace", "--all-targets", "--locked", "--profile", PROFILE, "--no-fail-fast"]);
            let status = cargo.args(FEATURES).args(filter).env("RUST_TEST_THREADS", "2").status();
            return Ok((status.context("cannot run cargo test")?, String::new()));
        }
        let xtask = self.workspace.target_directory.join(PROFILE).join("xtask");
        let runner = serde_json::to_string(&[&xtask, Path::new("time-test"), record])?;
        cargo.args(["nextest", "run", "--workspace", "--locked", "--cargo-profile", PROFILE, "--no-fail-fast"]);
        cargo.args(["--config", &format!("target.'cfg(unix)'.runner={runner}")]);
        cargo.args(if std::io::stderr().is_terminal() { ["--color", "always"] } else { ["--status-level", "slow"] });
        let mut nextest =
            cargo.args(FEATURES).args(filter).stderr(Stdio::piped()).spawn().context("cannot run nextest")?;
        let (mut summary, mut errors, mut lines_left) = (String::new(), String::new(), 0);
        for line in BufReader::new(nextest.stderr.take().context("standard error is piped")?).split(b'\n') {
            let line = String::from_utf8_lossy(&line?).into_owned() + "\n";
            if summary.is_empty() && !(line.contains("Summary") && line.contains(" run: ")) {
                eprint!("{line}");
                if line.trim_start().starts_with("Error: ") || line.contains(" panicked at ") {
                    lines_left = ERROR_LINES;
                }
                if lines_left > 0 {
                    lines_left -= 1;
                    errors += &line;
                }
            } else {
                summary += &line;
            }
        }
        Ok((nextest.wait()?, errors + &summary))
    }
}

fn has_nextest(workspace: &Workspace) -> bool {
    workspace.cargo().args(["nextest", "--version"]).output().is_ok_and(|output| output.status.success())
}
