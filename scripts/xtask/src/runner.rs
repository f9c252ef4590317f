//! [`Runner`]: lints, builds and runs the tests, all with one profile and one set of features, so that nothing is built twice.

use std::io::{BufRead, BufReader, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use anyhow::{Context, Result, bail, ensure};

use crate::workspace::Workspace;
use crate::{conda, features, javascript, rocksdb};

const PROFILE: &str = "ci";

/// The test runner, and the linter of workflows with the one that it uses for their scripts.
const TOOLS: [&str; 3] = ["cargo-nextest==0.9.132", "actionlint==1.7.12", "shellcheck"];

/// How much of each error is repeated before the summary, for logs of which only the end is kept.
const ERROR_LINES: usize = 12;

/// A variable of the tests' environment.
pub(crate) type Variable = (&'static str, PathBuf);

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

/// Runs the ignored tests of one module of the tests with real processes.
pub(crate) fn run_ignored_tests(workspace: &Workspace, module: &str, variables: &[Variable]) -> Result<()> {
    run_serially(workspace, "only", &format!("test(/^{module}::/)"), variables)
}

/// Runs some of the tests with real processes, one at a time. `ignored` is the value of nextest's `--run-ignored`.
pub(crate) fn run_serially(workspace: &Workspace, ignored: &str, filter: &str, variables: &[Variable]) -> Result<()> {
    let runner = Runner::new(workspace)?;
    runner.build_tests()?;
    let filter = format!("binary_id(cluster-tests::cluster) and ({filter})");
    let arguments = ["--run-ignored", ignored, "--test-threads=1", "--filterset", &filter].map(str::to_owned);
    let (status, summary) = runner.run_tests(&arguments, variables)?;
    eprint!("{summary}");
    ensure!(status.success(), "tests failed; each failing test and its output is above");
    Ok(())
}

/// Formats the code, and applies the suggestions of clippy and Biome.
pub(crate) fn fix(workspace: &Workspace) -> Result<()> {
    let runner = Runner::new(workspace)?;
    check(runner.cargo("clippy").args(["--fix", "--allow-dirty", "--allow-staged", "--all-targets"]))?;
    check(workspace.cargo().args(["fmt", "--all"]))?;
    javascript::fix(workspace)
}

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
    /// See [`rocksdb::ensure`].
    library: Vec<Variable>,
    /// See [`Runner::with_checks`].
    checks_while_building: bool,
}

impl<'a> Runner<'a> {
    pub(crate) fn new(workspace: &'a Workspace) -> Result<Self> {
        Ok(Self { workspace, library: rocksdb::ensure(workspace)?, checks_while_building: false })
    }

    /// Makes the build fail on a warning of clippy or rustdoc. This is the cheapest way to check everything once. It is not
    /// incremental, and cargo keeps its results apart from those of other builds.
    pub(crate) fn with_checks(self) -> Self {
        Self { checks_while_building: true, ..self }
    }

    fn configure(&self, mut command: Command) -> Command {
        rocksdb::link(&mut command, &self.library);
        if self.checks_while_building {
            command.env("RUSTC_WORKSPACE_WRAPPER", self.workspace.workspace_root.join("scripts/rustc-checked"));
            command.env("CARGO_INCREMENTAL", "0");
        }
        command
    }

    /// A subcommand of cargo for the whole workspace.
    fn cargo(&self, subcommand: &str) -> Command {
        let mut cargo = self.configure(self.workspace.cargo());
        cargo.args([subcommand, "--workspace", "--locked", "--profile", PROFILE, features::OPTIONAL]);
        cargo
    }

    fn nextest(&self) -> Result<Command> {
        let mut nextest = self.configure(self.workspace.command(ensure_tools()?.join("cargo-nextest")));
        nextest.args(["nextest", "run", "--workspace", "--locked", "--cargo-profile", PROFILE, features::OPTIONAL]);
        Ok(nextest)
    }

    pub(crate) fn lint(&self) -> Result<()> {
        check(self.cargo("clippy").args(["--all-targets", "--", "-Dwarnings"]))
    }

    /// Builds the tests, and the programs and the shim that they start.
    pub(crate) fn build_tests(&self) -> Result<()> {
        check(self.cargo("build").arg("--all-targets"))
    }

    pub(crate) fn run_documentation_tests(&self) -> Result<()> {
        check(self.cargo("test").args(["--doc", "--quiet"]))
    }

    /// The file with the times of the last tests.
    pub(crate) fn record(&self) -> PathBuf {
        self.workspace.target_directory.join("test-times.jsonl")
    }

    /// Runs the tests that these arguments of nextest select. Returns what should be the last output: the notes of passed
    /// tests, the errors of failed ones, and the summary of the runner.
    pub(crate) fn run_tests(&self, arguments: &[String], variables: &[Variable]) -> Result<(ExitStatus, String)> {
        let (record, notes) = (self.record(), self.workspace.target_directory.join("test-notes.txt"));
        for file in [&record, &notes] {
            std::fs::write(file, "").with_context(|| format!("cannot write {}", file.display()))?;
        }
        let (mut nextest, built) = (self.nextest()?, self.workspace.target_directory.join(PROFILE));
        nextest.envs(variables.iter().cloned());
        nextest.env("QUILTD_BIN", built.join("quiltd"));
        nextest.env("QUILTD_FAULT_SHIM", built.join("libquilt_fault_shim.so"));
        nextest.env("QUILTD_EXAMPLES", built.join("examples"));
        // What passing tests have to say: void chaos runs that were repeated.
        nextest.env("QUILTD_TEST_NOTES", &notes);
        // The backtrace of an error shows only the async runtime. Panics keep theirs.
        nextest.env("RUST_LIB_BACKTRACE", "0");
        // A short run of kubectl spends a quarter of its time collecting garbage.
        nextest.env("GOGC", "400");
        let wrapper = serde_json::to_string(&[&built.join("xtask"), Path::new("time-test"), &record])?;
        nextest.args(["--config", &format!("target.'cfg(unix)'.runner={wrapper}")]);
        nextest.args(if std::io::stderr().is_terminal() { ["--color", "always"] } else { ["--status-level", "slow"] });
        let mut nextest = nextest.args(arguments).stderr(Stdio::piped()).spawn().context("cannot run nextest")?;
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
        Ok((nextest.wait()?, std::fs::read_to_string(notes)? + &errors + &summary))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checked_build_fails_on_each_kind_of_warning() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let (source, results) = (directory.path().join("main.rs"), directory.path().join("ci/deps"));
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
