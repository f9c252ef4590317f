//! `cargo xtask ci`, which `./scripts/test` runs: selects tests and lints, gets what they need, and runs them.
//!
//! The *gate* (`--all`) runs every check and test. The *quick form* (no arguments) runs the cheap tests, and those that
//! the changed files call for. A *long form* is a variant of a test that takes too long for the gate. The *needs* of a
//! test or lint are the programs and privileges that it requires of the machine.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};

use crate::catalogue::Test;
use crate::needs::{Demand, Download, Machine, Need, NotRun, OnLack};
use crate::runner::{self, Runner, Verdict, check};
use crate::suites::Selection;
use crate::timing::{self, Timing};
use crate::workspace::Workspace;
use crate::{edges, javascript, licences, nightly, suites, tidy};

const FIX: &str = "run cargo xtask fix, then fix the rest yourself";

/// A change of one of these files can cause a warning in any crate.
const LINT_SETTINGS: [&str; 4] = ["Cargo.toml", "Cargo.lock", "clippy.toml", "rust-toolchain.toml"];

/// The files that the lints of JavaScript read.
const JAVASCRIPT_PATHS: &str = "*.js *.mjs biome.json src/server/console/* cluster-tests/browser/*";

/// The files that decide on the external crates, and on the rules for their licences and versions.
const LICENCE_PATHS: &str = "Cargo.toml */Cargo.toml Cargo.lock deny.toml";

#[derive(Debug, Default, clap::Args)]
pub(crate) struct Args {
    /// Run every check and test.
    #[arg(long, group = "form")]
    all: bool,
    /// Run the nightly checks, which take hours: these parts, or all of them.
    #[arg(long, group = "form", num_args = 0.., value_name = "PART")]
    nightly: Option<Vec<nightly::Part>>,
    /// Add the tests and lints for what has changed since this commit. By default since the upstream branch.
    #[arg(long, group = "form", value_name = "COMMIT")]
    since: Option<String>,
    /// Run the long forms of tests, which take too long for --all, instead of the ordinary tests.
    #[arg(long, conflicts_with_all = ["all", "nightly", "since"])]
    long: bool,
    /// Fail if this machine cannot run a test or a lint, as CI does.
    #[arg(long)]
    strict: bool,
    /// Run only the tests whose name contains one of these, and no other check.
    #[arg(group = "form", value_name = "NAME")]
    names: Vec<String>,
    /// Further arguments for nextest.
    #[arg(last = true, conflicts_with_all = ["all", "nightly", "since"], value_name = "ARGUMENT")]
    nextest: Vec<String>,
}

pub(crate) fn run(workspace: &Workspace, args: &Args) -> Result<()> {
    if let Some(parts) = &args.nightly {
        return nightly::run(workspace, parts);
    }

    let on_lack = if args.strict { OnLack::Fail } else { OnLack::Report };
    let machine = Machine::new(workspace, on_lack);
    let mut run = Run { workspace, args, machine, steps: Steps(Vec::new()), not_run: NotRun::default() };

    if args.all {
        run.check_all()
    } else if args.long || !args.names.is_empty() || !args.nextest.is_empty() {
        run.check_named()
    } else {
        run.check_change()
    }
}

/// One run of the command. It stops at the first step that fails.
struct Run<'a> {
    workspace: &'a Workspace,
    args: &'a Args,
    machine: Machine<'a>,
    steps: Steps,
    not_run: NotRun,
}

impl<'a> Run<'a> {
    /// Runs the gate. The checks that can fail within a minute come before the build.
    fn check_all(&mut self) -> Result<()> {
        self.inspect_machine()?;
        self.check_conventions()?;
        self.check_licences()?;
        self.check_workflows()?;
        self.check_javascript()?;

        let runner = self.prepare_runner()?.with_checks();
        let tests = self.steps.run("lints, documentation and build", FIX, || runner.build_tests())?;
        self.steps.run("documentation tests", "the failing example is above", || runner.run_documentation_tests())?;
        suites::check_names(&tests)?;

        let verdict = self.run_tests(&runner, tests, &Selection::All)?;
        self.report(&runner, &verdict)
    }

    /// Runs the quick form. Clippy comes after the tests, because it analyses all dependencies once more.
    fn check_change(&mut self) -> Result<()> {
        let changed = self.workspace.changed_files(self.args.since.as_deref())?;
        for (suite, file) in suites::list_added(&changed) {
            eprintln!("Adding the suite {suite}, because {file} has changed");
        }
        self.inspect_machine()?;

        let runner = self.prepare_runner()?;
        let tests = self.steps.run("test build", "the compiler's message is above", || runner.build_tests())?;
        let verdict = self.run_tests(&runner, tests, &Selection::for_change(&changed))?;

        let linted = if verdict.has_passed { self.lint_change(&runner, &changed) } else { Ok(()) };
        self.report(&runner, &verdict)?;
        linted
    }

    /// Runs only the tests that the arguments name, and no lints.
    fn check_named(&mut self) -> Result<()> {
        let runner = self.prepare_runner()?;
        let tests = self.steps.run("test build", "the compiler's message is above", || runner.build_tests())?;

        let names = &self.args.names;
        let is_long = self.args.long || runner::selects_ignored(&self.args.nextest);
        let selection = if is_long { Selection::Long(names) } else { Selection::Named(names) };
        let verdict = self.run_tests(&runner, tests, &selection)?;

        self.report(&runner, &verdict)
    }

    fn inspect_machine(&mut self) -> Result<()> {
        if self.machine.provide(&[Need::Root], Demand::IfAtHand)?.is_some() {
            eprintln!("This user cannot run containers here. The tests that need them will be named as not run.");
        }
        Ok(())
    }

    fn prepare_runner(&mut self) -> Result<Runner<'a>> {
        self.steps.run("RocksDB", "the cause follows", || Runner::new(self.workspace))
    }

    fn run_tests(&mut self, runner: &Runner<'_>, tests: Vec<Test>, selection: &Selection<'_>) -> Result<Verdict> {
        let mut selected: Vec<_> =
            tests.into_iter().filter_map(|test| Some((selection.demand(&test)?, test))).collect();
        // Sort the requested tests first, since they may start large downloads. The other tests (`Demand::IfAtHand`)
        // start no large download themselves, but can run if an earlier test has started the one that they need.
        selected.sort_by_key(|(demand, _)| Reverse(*demand));
        ensure!(!selected.is_empty(), "no test has such a name; --long selects among the long forms");

        let mut runnable = Vec::new();
        let has_nextest = self.steps.run("needs of the tests", "the cause follows", || {
            for (demand, test) in selected {
                match self.machine.provide(&test.needs, demand).with_context(|| test.full_name())? {
                    Some(lack) => self.not_run.tests.entry(lack).or_default().push(test.name),
                    None => runnable.push(test),
                }
            }

            let demand = if self.args.nextest.is_empty() { Demand::IfAtHand } else { Demand::Requested };
            Ok(self.machine.provide(&[Need::Download(Download::Tools)], demand)?.is_none())
        })?;
        ensure!(has_nextest || self.args.nextest.is_empty(), "the arguments after -- need nextest");

        let variables = &self.machine.variables;
        self.steps.measure(TESTS_STEP, || {
            if has_nextest && !runnable.is_empty() {
                runner.run_with_nextest(&runnable, &self.args.nextest, variables)
            } else {
                runner.run_without_nextest(&runnable, variables)
            }
        })
    }

    /// Prints the times and the summary, and fails if a test has failed.
    fn report(&mut self, runner: &Runner<'_>, verdict: &Verdict) -> Result<()> {
        let times = timing::read_record(&runner.record());
        // Report the sum of the tests' CPU times if it is higher than the step's own measurement, which misses
        // processes that were not waited for.
        if let Some(step) = self.steps.0.iter_mut().find(|step| step.name == TESTS_STEP) {
            step.cpu_seconds = step.cpu_seconds.max(times.iter().map(|test| test.cpu_seconds).sum());
        }
        eprintln!("{}{}", timing::report(&self.steps.0, &times), suites::report(&times));

        let command = if self.args.long { "./scripts/test --long" } else { "./scripts/test" };
        eprint!("{}{}", self.not_run.report(command), verdict.summary);
        if self.not_run.count_tests() > 0 {
            eprintln!("     Not run: {} more, named above", self.not_run.count_tests());
        }

        ensure!(verdict.has_passed, "tests failed; each failing test and its output is above");
        Ok(())
    }

    fn lint_change(&mut self, runner: &Runner<'_>, changed: &[String]) -> Result<()> {
        if changed.is_empty() {
            eprintln!("── lints: none, because no changed file is known. ./scripts/test --all runs all of them");
            return Ok(());
        }

        self.check_conventions()?;
        if changed.iter().any(|file| suites::matches_any(LICENCE_PATHS, file)) {
            self.check_licences()?;
        }
        if changed.iter().any(|file| file.starts_with(".github/")) {
            self.check_workflows()?;
        }
        if changed.iter().any(|file| suites::matches_any(JAVASCRIPT_PATHS, file)) {
            self.check_javascript()?;
        }

        let crates = find_changed_crates(self.workspace, changed);
        if crates.is_empty() {
            return Ok(());
        }
        self.steps.run("lints", FIX, || runner.lint(&crates))
    }

    fn check_conventions(&mut self) -> Result<()> {
        let workspace = self.workspace;
        self.steps.run("formatting", FIX, || check(workspace.cargo().args(["fmt", "--all", "--check"])))?;
        self.steps.run("crates and layers", "fix the dependencies above", || edges::check(workspace))?;
        self.steps.run("conventions", "fix the lines above", || tidy::check(workspace))
    }

    fn check_licences(&mut self) -> Result<()> {
        let needs = [Need::Download(Download::CargoDeny)];
        self.run_linter("licences", "see deny.toml: an exception needs a reason", &needs, licences::check)
    }

    fn check_workflows(&mut self) -> Result<()> {
        let needs = [Need::Clone, Need::Download(Download::Tools)];
        self.run_linter("workflows", FIX, &needs, runner::check_workflows)
    }

    fn check_javascript(&mut self) -> Result<()> {
        self.run_linter("JavaScript", FIX, &[Need::Download(Download::Clients)], javascript::check)
    }

    /// Runs a lint, or records it as not run if the machine lacks one of its needs.
    fn run_linter(
        &mut self,
        name: &'static str,
        remedy: &str,
        needs: &[Need],
        lint: fn(&Workspace) -> Result<()>,
    ) -> Result<()> {
        if let Some(lack) = self.machine.provide(needs, Demand::Requested)? {
            self.not_run.lints.push((name, lack));
            return Ok(());
        }

        self.steps.run(name, remedy, || lint(self.workspace))
    }
}

/// Returns the crates whose Rust code or settings have changed.
fn find_changed_crates<'a>(workspace: &'a Workspace, changed: &[String]) -> BTreeSet<&'a str> {
    if changed.iter().any(|file| LINT_SETTINGS.contains(&file.as_str())) {
        return workspace.members().map(|package| package.name.as_str()).collect();
    }

    let mut crates = BTreeSet::new();
    for file in changed.iter().filter(|file| suites::matches_any("*.rs *.toml *.proto", file)) {
        let path = workspace.workspace_root.join(file);
        let around = workspace.members().filter(|package| path.starts_with(package.directory()));
        if let Some(innermost) = around.max_by_key(|package| package.directory().components().count()) {
            crates.insert(innermost.name.as_str());
        }
    }

    // Lint `quilt-raft-simulated` too: it compiles the sources of `quilt-raft`, and is the only user of some of that
    // code.
    if crates.contains("quilt-raft") {
        crates.insert("quilt-raft-simulated");
    }
    crates
}

const TESTS_STEP: &str = "tests";

/// The times of the steps that have run so far.
struct Steps(Vec<Timing>);

impl Steps {
    fn measure<T>(&mut self, name: &str, run: impl FnOnce() -> T) -> T {
        eprintln!("── {name}");
        let (result, timing) = timing::measure(name, run);
        self.0.push(timing);
        result
    }

    /// Runs and measures a step. If it fails, `remedy` is added to the error.
    fn run<T>(&mut self, name: &str, remedy: &str, run: impl FnOnce() -> Result<T>) -> Result<T> {
        let result = self.measure(name, run);
        let seconds = self.0.last().map_or(0.0, |timing| timing.wall_seconds);
        let value = result.with_context(|| format!("{name} failed after {seconds:.1} s; {remedy}"))?;

        eprintln!("   {name}: ok, {seconds:.1} s");
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn only_changed_crates_are_linted() {
        let workspace = Workspace::load_from(Path::new(env!("CARGO_MANIFEST_DIR"))).unwrap();
        let find = |file: &str| Vec::from_iter(find_changed_crates(&workspace, &[file.to_owned()]));

        assert_eq!(find("storage/state/src/lib.rs"), ["quilt-state"]);
        assert_eq!(find("raft/src/request/read.rs"), ["quilt-raft", "quilt-raft-simulated"]);
        assert_eq!(find("docs/architecture.md"), [""; 0]);
        assert_eq!(find("clippy.toml").len(), workspace.members().count());
    }
}
