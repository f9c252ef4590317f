//! `cargo xtask ci`, which `./scripts/test` runs: the checks of a change. Fast ones run first.

use anyhow::{Context, Result, ensure};

use crate::runner::{self, Runner, Variable, check};
use crate::timing::{self, Timing};
use crate::workspace::Workspace;
use crate::{browser, clients, edges, javascript, kubectl, licences, nightly, nodes, suites, tidy};

#[derive(Debug, Default, clap::Args)]
#[group(id = "form", multiple = false)]
pub(crate) struct Args {
    /// Run every check and test, as CI does.
    #[arg(long)]
    all: bool,
    /// Run what takes hours: these parts, or all of them.
    #[arg(long, num_args = 0.., value_name = "PART")]
    nightly: Option<Vec<nightly::Part>>,
    /// Add the suites for what has changed since this commit. By default since the upstream branch.
    #[arg(long, value_name = "COMMIT")]
    since: Option<String>,
    /// Names or a filter for the test runner. With any, only those tests run, and no other check.
    tests: Vec<String>,
}

/// What a run consists of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Form {
    TestsOnly,
    Quick,
    All,
}

pub(crate) fn run(workspace: &Workspace, args: &Args) -> Result<()> {
    if let Some(parts) = &args.nightly {
        nightly::run(workspace, parts)
    } else if args.all {
        run_all(workspace)
    } else if args.tests.is_empty() {
        let (filter, added) = suites::select(&workspace.changed_files(args.since.as_deref())?);
        eprint!("{added}");
        run_steps(workspace, Form::Quick, &["--filterset".to_owned(), filter])
    } else {
        run_tests(workspace, &args.tests)
    }
}

pub(crate) fn run_all(workspace: &Workspace) -> Result<()> {
    run_steps(workspace, Form::All, &[])
}

/// Runs the tests that these arguments of nextest select, and no other check.
pub(crate) fn run_tests(workspace: &Workspace, arguments: &[String]) -> Result<()> {
    run_steps(workspace, Form::TestsOnly, arguments)
}

/// Stops at the first step that fails.
fn run_steps(workspace: &Workspace, form: Form, arguments: &[String]) -> Result<()> {
    const FIX: &str = "run cargo xtask fix, then fix the rest yourself";
    let mut steps = Steps(Vec::new());
    if form >= Form::Quick {
        steps.run("formatting", FIX, || check(workspace.cargo().args(["fmt", "--all", "--check"])))?;
        steps.run("crates and layers", "fix the dependencies above", || edges::check(workspace))?;
        steps.run("conventions", "fix the lines above", || tidy::check(workspace))?;
        steps.run("licences", "see deny.toml: an exception needs a reason", || licences::check(workspace))?;
    }
    let (mut runner, programs) = steps.run("RocksDB and downloads", "the message is above", || {
        std::thread::scope(|scope| {
            let downloads = scope.spawn(|| install_programs(workspace));
            let runner = Runner::new(workspace)?;
            Ok((runner, downloads.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?))
        })
    })?;
    if form >= Form::Quick {
        steps.run("workflows", "actionlint's message is above", || runner::check_workflows(workspace))?;
        steps.run("JavaScript", FIX, || javascript::check(workspace))?;
    }
    if form == Form::Quick {
        steps.run("lints", FIX, || runner.lint())?;
    }
    if form == Form::All {
        runner = runner.with_checks();
        steps.run("lints, documentation and build", FIX, || runner.build_tests())?;
        steps.run("documentation tests", "the failing example is above", || runner.run_documentation_tests())?;
    } else {
        steps.run("test build", "the compiler's message is above", || runner.build_tests())?;
    }
    let (status, summary) = steps.measure("tests", || runner.run_tests(arguments, &programs))?;
    let tests = timing::read_record(&runner.record());
    // The step has measured only the processes that were waited for.
    if let Some(step) = steps.0.last_mut() {
        step.cpu_seconds = step.cpu_seconds.max(tests.iter().map(|test| test.cpu_seconds).sum());
    }
    eprint!("{}{}\n{summary}", timing::report(&steps.0, &tests), suites::report(&tests));
    ensure!(status.success(), "tests failed; each failing test and its output is above");
    if form == Form::All { suites::check(&tests) } else { Ok(()) }
}

/// If a program that only some tests need cannot be installed, CI fails. Elsewhere only those tests fail.
fn install_programs(workspace: &Workspace) -> Result<Vec<Variable>> {
    runner::ensure_tools()?;
    let programs = [
        ("kubectl", kubectl::VARIABLE, kubectl::ensure()),
        ("clients in Python and JavaScript", clients::VARIABLE, clients::ensure(workspace)),
        ("programs of test hosts", nodes::VARIABLE, nodes::ensure()),
        ("Chromium", browser::VARIABLE, browser::ensure(workspace)),
    ];
    let mut variables = Vec::new();
    for (name, variable, path) in programs {
        match path {
            Ok(path) => variables.push((variable, path)),
            Err(error) if std::env::var_os("CI").is_some() => return Err(error.context(format!("tests need {name}"))),
            Err(error) => eprintln!("   WARNING: tests that need {name} will fail: {error:#}"),
        }
    }
    Ok(variables)
}

struct Steps(Vec<Timing>);

impl Steps {
    fn measure<T>(&mut self, name: &str, run: impl FnOnce() -> T) -> T {
        eprintln!("── {name}");
        let (result, timing) = timing::measure(name, run);
        self.0.push(timing);
        result
    }

    fn run<T>(&mut self, name: &str, remedy: &str, run: impl FnOnce() -> Result<T>) -> Result<T> {
        let result = self.measure(name, run);
        let seconds = self.0.last().map_or(0.0, |timing| timing.wall_seconds);
        let value = result.with_context(|| format!("{name} failed after {seconds:.1} s; {remedy}"))?;
        eprintln!("   {name}: ok, {seconds:.1} s");
        Ok(value)
    }
}
