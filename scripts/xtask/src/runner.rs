//! [`Runner`]: lints, builds and runs the tests, all with one profile and one set of features, so that no crate is
//! built twice.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use quilt_build::memory;

use crate::catalogue::{self, Test};
use crate::plain_runner::PlainRunner;
use crate::workspace::Workspace;
use crate::{conda, features, javascript, rocksdb, supervisor, timing};

/// The memory that two tests at once may need: one with a cluster and one with a browser.
const BYTES_PER_TWO_THREADS: u64 = 1 << 30;

/// The most tests that run at once. The test groups in `.config/nextest.toml` are sized for this number.
const THREADS_MAX: usize = 4;

/// How many names of tests go into one filter of nextest. Linux limits one argument of a program to 128 KiB.
const NAMES_PER_FILTER: usize = 200;

/// The conda packages of nextest, of the linter for GitHub workflows, and of the linter that it calls for shell
/// scripts.
const TOOLS: [&str; 3] = ["cargo-nextest==0.9.132", "actionlint==1.7.12", "shellcheck"];

/// How much of each error is repeated before the summary, for logs of which only the end is kept.
const ERROR_LINES: usize = 12;

/// A variable of the tests' environment.
pub(crate) type Variable = (&'static str, PathBuf);

/// The result of a run of tests.
pub(crate) struct Verdict {
    pub(crate) has_passed: bool,
    /// The text to print last: the notes of passed tests, the errors of failed tests, and the runner's summary.
    pub(crate) summary: String,
}

/// Returns the directory of [`TOOLS`].
pub(crate) fn ensure_tools() -> Result<PathBuf> {
    conda::ensure("tools", &TOOLS)
}

pub(crate) fn check_workflows(workspace: &Workspace) -> Result<()> {
    let tools = ensure_tools()?;
    let mut actionlint = Command::new(tools.join("actionlint"));
    actionlint.current_dir(&workspace.workspace_root).arg("-shellcheck").arg(tools.join("shellcheck"));
    check(actionlint.arg("-pyflakes="))
}

/// Runs the ignored tests of one module of the cluster tests, which start quiltd as real processes.
pub(crate) fn run_ignored_tests(workspace: &Workspace, module: &str, variables: &[Variable]) -> Result<()> {
    run_serially(workspace, "only", &format!("test(/^{module}::/)"), variables)
}

/// Runs some of the cluster tests, one at a time. `ignored` is the value of nextest's `--run-ignored`.
pub(crate) fn run_serially(workspace: &Workspace, ignored: &str, filter: &str, variables: &[Variable]) -> Result<()> {
    let runner = Runner::new(workspace)?;
    runner.build_tests()?;

    let filter = format!("binary_id(cluster-tests::cluster) and ({filter})");
    let arguments = ["--run-ignored", ignored, "--test-threads=1", "--filterset", &filter].map(str::to_owned);
    let verdict = runner.run_nextest(&arguments, variables)?;

    eprint!("{}", verdict.summary);
    ensure!(verdict.has_passed, "tests failed; each failing test and its output is above");
    Ok(())
}

/// Formats the code, and applies the suggestions of clippy and Biome.
pub(crate) fn fix(workspace: &Workspace) -> Result<()> {
    let runner = Runner::new(workspace)?;
    check(runner.cargo("clippy").args([
        "--fix",
        "--allow-dirty",
        "--allow-staged",
        "--all-targets",
        features::OPTIONAL,
    ]))?;

    check(workspace.cargo().args(["fmt", "--all"]))?;
    javascript::fix(workspace)
}

/// Runs a command with its output visible, and fails if the command does.
pub(crate) fn check(command: &mut Command) -> Result<()> {
    let program = Path::new(command.get_program()).file_name().unwrap_or_default().display().to_string();
    let status = command.status().with_context(|| format!("cannot run {program}"))?;
    if !status.success() {
        let arguments: Vec<_> = command.get_args().map(|argument| argument.to_string_lossy()).collect();
        bail!("{program} {} failed: {status}", arguments.join(" "));
    }
    Ok(())
}

pub(crate) struct Runner<'a> {
    workspace: &'a Workspace,
    /// See [`Runner::with_checks`].
    checks_while_building: bool,
}

impl<'a> Runner<'a> {
    pub(crate) fn new(workspace: &'a Workspace) -> Result<Self> {
        rocksdb::prepare(workspace)?;
        Ok(Self { workspace, checks_while_building: false })
    }

    /// Makes the build fail on a warning of clippy or rustdoc. This is the cheapest way to check everything once. Cargo
    /// keeps the results of this build apart from the results of other builds.
    pub(crate) fn with_checks(self) -> Self {
        Self { checks_while_building: true, ..self }
    }

    fn configure(&self, mut command: Command) -> Command {
        if self.checks_while_building {
            command.env("RUSTC_WORKSPACE_WRAPPER", self.workspace.workspace_root.join("scripts/rustc-checked"));
            command.env("CARGO_INCREMENTAL", "0");
        }
        command
    }

    /// Returns the arguments of cargo and nextest that select what is built.
    fn select_packages(&self) -> Vec<&'static str> {
        let mut arguments = vec!["--workspace", "--locked"];
        if self.checks_while_building {
            arguments.push(features::OPTIONAL);
        }
        arguments
    }

    /// Returns a subcommand of cargo for the whole workspace.
    fn cargo(&self, subcommand: &str) -> Command {
        let mut cargo = self.configure(self.workspace.cargo());
        cargo.arg(subcommand).args(self.select_packages());
        cargo
    }

    pub(crate) fn lint(&self, crates: &BTreeSet<&str>) -> Result<()> {
        let mut clippy = self.workspace.cargo();
        clippy.args(["clippy", "--locked", "--all-targets", features::PACKAGE]);
        clippy.args(crates.iter().map(|name| format!("--package={name}")));
        if crates.contains("xtask") {
            clippy.arg(features::OPTIONAL);
        }

        check(clippy.args(["--", "-Dwarnings"]))
    }

    /// Builds the tests, the programs that they start, and the library that injects faults. Returns all tests.
    pub(crate) fn build_tests(&self) -> Result<Vec<Test>> {
        catalogue::build(self.workspace, self.cargo("build").args(["--lib", "--bins", "--tests", "--examples"]))
    }

    pub(crate) fn run_documentation_tests(&self) -> Result<()> {
        check(self.cargo("test").args(["--doc", "--quiet"]))
    }

    /// Returns the file with the times of the last run of tests.
    pub(crate) fn record(&self) -> PathBuf {
        self.workspace.target_directory.join("test-times.jsonl")
    }

    /// Returns the file for notes of passing tests, such as that a run with injected faults was inconclusive and had to
    /// be repeated.
    fn notes(&self) -> PathBuf {
        self.workspace.target_directory.join("test-notes.txt")
    }

    pub(crate) fn run_with_nextest(&self, tests: &[Test], more: &[String], downloads: &[Variable]) -> Result<Verdict> {
        let mut arguments = write_filters(tests);
        if !selects_ignored(more) {
            arguments.push("--run-ignored=all".to_owned());
        }
        arguments.extend_from_slice(more);

        let verdict = self.run_nextest(&arguments, &self.declare(tests, downloads)?)?;

        // Check that every selected test has run, because a mistake in the filters would silently leave tests out.
        let count = timing::read_record(&self.record()).len();
        let is_complete = !verdict.has_passed || !more.is_empty() || count >= tests.len();
        ensure!(is_complete, "nextest has run only {count} of the {} selected tests", tests.len());
        Ok(verdict)
    }

    pub(crate) fn run_without_nextest(&self, tests: &[Test], downloads: &[Variable]) -> Result<Verdict> {
        let variables = self.begin_run(&self.declare(tests, downloads)?)?;
        let [program, arguments @ ..] = self.supervisor();
        let supervisor = || {
            let mut command = self.configure(self.workspace.command(&program));
            command.args(&arguments).envs(variables.iter().cloned());
            command
        };

        let scratch = &self.workspace.target_directory;
        let mut verdict = PlainRunner { supervisor: &supervisor, scratch, threads: count_threads() }.run(tests)?;

        verdict.summary.insert_str(0, &std::fs::read_to_string(self.notes())?);
        Ok(verdict)
    }

    /// Writes the file that says which downloaded programs, such as kubectl, each test has declared in its `#[ignore]`.
    /// Returns `downloads`, the variables with the paths of those programs, and one more with the path of the file.
    fn declare(&self, tests: &[Test], downloads: &[Variable]) -> Result<Vec<Variable>> {
        let file = self.workspace.target_directory.join("test-declarations.json");
        supervisor::write_declarations(&file, tests)?;
        Ok([downloads, &[(supervisor::DECLARATIONS, file)]].concat())
    }

    /// Returns the command line of `xtask run-test`, which precedes the command line of each test.
    fn supervisor(&self) -> [PathBuf; 3] {
        [self.workspace.locate_built("xtask"), "run-test".into(), self.record()]
    }

    /// Empties the files that tests write to, and returns the whole environment of the tests.
    fn begin_run(&self, variables: &[Variable]) -> Result<Vec<Variable>> {
        for file in [self.record(), self.notes()] {
            std::fs::write(&file, "").with_context(|| format!("cannot write {}", file.display()))?;
        }

        let common = [
            ("QUILTD_BIN", self.workspace.locate_built("quiltd")),
            ("QUILTD_FAULT_SHIM", self.workspace.locate_built("libquilt_fault_shim.so")),
            ("QUILTD_EXAMPLES", self.workspace.locate_built("examples")),
            ("QUILTD_TEST_NOTES", self.notes()),
            // The backtrace of an error shows only the async runtime, so it is turned off. Panics still have
            // backtraces.
            ("RUST_LIB_BACKTRACE", "0".into()),
            // Make Go programs collect garbage less often: a short run of kubectl would spend a quarter of its time on
            // it.
            ("GOGC", "400".into()),
        ];
        Ok([variables, &common].concat())
    }

    /// Runs the tests that these arguments of nextest select.
    fn run_nextest(&self, arguments: &[String], variables: &[Variable]) -> Result<Verdict> {
        let mut nextest = self.configure(self.workspace.command(ensure_tools()?.join("cargo-nextest")));
        nextest.args(["nextest", "run"]).args(self.select_packages()).envs(self.begin_run(variables)?);
        if std::env::var_os("NEXTEST_TEST_THREADS").is_none() {
            nextest.env("NEXTEST_TEST_THREADS", count_threads().to_string());
        }

        let supervisor = serde_json::to_string(&self.supervisor())?;
        nextest.args(["--config", &format!("target.'cfg(unix)'.runner={supervisor}")]);
        nextest.args(if std::io::stderr().is_terminal() { ["--color", "always"] } else { ["--status-level", "slow"] });

        let mut nextest = nextest.args(arguments).stderr(Stdio::piped()).spawn().context("cannot run nextest")?;
        let end = print_until_summary(BufReader::new(nextest.stderr.take().context("standard error is piped")?))?;

        let has_passed = nextest.wait()?.success();
        Ok(Verdict { has_passed, summary: std::fs::read_to_string(self.notes())? + &end })
    }
}

/// Whether the arguments for nextest already say what happens to ignored tests.
pub(crate) fn selects_ignored(arguments: &[String]) -> bool {
    arguments.iter().any(|argument| argument.starts_with("--run-ignored"))
}

/// Returns how many tests run at once. Most tests that start processes wait more than they compute, so two tests run
/// for each CPU.
fn count_threads() -> usize {
    THREADS_MAX.min(2 * memory::count_jobs(BYTES_PER_TWO_THREADS))
}

/// Returns the arguments with which nextest selects exactly these tests.
fn write_filters(tests: &[Test]) -> Vec<String> {
    let programs = tests.chunk_by(|one, next| one.program == next.program);

    let mut filters = Vec::new();
    for tests in programs.flat_map(|tests| tests.chunks(NAMES_PER_FILTER)) {
        let names: Vec<&str> = tests.iter().map(|test| test.name.as_str()).collect();
        filters.push(format!("--filterset=binary_id(={}) & test(/^({})$/)", tests[0].program, names.join("|")));
    }
    filters
}

/// Prints the output of nextest up to its summary. Returns the beginning of each error, and the summary.
fn print_until_summary(output: impl BufRead) -> Result<String> {
    let mut summary = String::new();
    let mut errors = String::new();
    let mut lines_left = 0;

    for line in output.split(b'\n') {
        let line = String::from_utf8_lossy(&line?).into_owned() + "\n";
        if !summary.is_empty() || (line.contains("Summary") && line.contains(" run: ")) {
            summary += &line;
            continue;
        }

        eprint!("{line}");
        if line.trim_start().starts_with("Error: ") || line.contains(" panicked at ") {
            lines_left = ERROR_LINES;
        }
        if lines_left > 0 {
            lines_left -= 1;
            errors += &line;
        }
    }

    Ok(errors + &summary)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checked_build_fails_on_each_kind_of_warning() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let source = directory.path().join("main.rs");
        let results = directory.path().join("debug/build/main/0123/out");

        for (kind, text, warning) in [
            ("--crate-type lib", "/// See [`Vec`].\npub fn run() {}", None),
            ("--crate-type lib", "fn run() {}", Some("dead_code")),
            ("--crate-type lib", "pub fn run() { return; }", Some("needless_return")),
            ("--crate-type lib", "/// See [`Missing`].\npub fn run() {}", Some("broken_intra_doc_links")),
            ("--crate-type bin", "/// See [`Missing`].\nfn main() {}", Some("broken_intra_doc_links")),
            ("--test", "#[test]\nfn run() { return; }", Some("needless_return")),
        ] {
            std::fs::write(&source, text)?;

            let mut compiler = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../rustc-checked"));
            compiler.arg("rustc").arg(&source).args(kind.split(' ')).args(["--emit=link", "--out-dir"]).arg(&results);
            let output = compiler.output()?;

            let said = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.success(), warning.is_none(), "{text}: {said}");
            assert!(said.contains(warning.unwrap_or_default()), "{text}: {said}");
        }
        Ok(())
    }
}
