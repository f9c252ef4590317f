//! `xtask run-test`, through which each test is started, with or without nextest.
//!
//! It hides the downloaded programs, such as kubectl, that the test has not declared in its `#[ignore = "needs …"]`,
//! records the test's time, and fails the test if any of its threads or async tasks has panicked.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{BufRead, BufReader, PipeReader, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, anyhow};

use crate::catalogue::Test;
use crate::needs::{Download, Need};
use crate::timing::{self, Timing};
use crate::workspace::matches;

/// The environment variable that names an optional wrapper program, which gets each test's command line as its
/// arguments and runs it.
pub(crate) const WRAPPER: &str = "QUILTD_TEST_WRAPPER";

/// The environment variable with the file of [`write_declarations`].
pub(crate) const DECLARATIONS: &str = "QUILTD_TEST_DECLARATIONS";

/// The path that a test gets for a download that it has not declared. The test then fails with an error that prints
/// this path, whose text says how to fix the test.
const UNDECLARED: &str = "/name-this-need-in-the-ignore-attribute-of-the-test";

/// The tests that provoke a panic.
const EXPECT_PANICS: [&str; 2] = [
    // The simulation tests plant bugs on purpose, and detect some of them by the panic that the bug causes.
    "simulation::simulation *",
    // In this test, an assertion of openraft stops the replica.
    "quilt-raft *::a_snapshot_of_another_history_is_not_installed",
];

/// The marker that is written to the pipe of a test's standard error after the test has ended. The reader cannot wait
/// for end-of-file instead, since a child process of the test can keep the pipe open.
const END_OF_OUTPUT: &[u8] = b"\0end of the test\n";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The file to which the test's times are appended, as one line of JSON.
    record: PathBuf,
    program: PathBuf,
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Writes, for each test, the environment variables with the paths of the downloads that it has declared.
pub(crate) fn write_declarations(file: &Path, tests: &[Test]) -> Result<()> {
    let mut declared: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for test in tests {
        for need in &test.needs {
            if let Need::Download(download) = need {
                let variables = declared.entry(test.full_name()).or_default();
                if let Some(variable) = download.variable() {
                    variables.push(variable);
                }
            }
        }
    }

    std::fs::write(file, serde_json::to_vec(&declared)?).with_context(|| format!("cannot write {}", file.display()))
}

pub(crate) fn run_test(args: &Args) -> Result<ExitCode> {
    let Args { record, program, arguments } = args;
    let Some(test) = std::env::var_os("NEXTEST_TEST_NAME") else {
        // Without the name of a test, nextest only wants the program to list its tests.
        let status = Command::new(program).args(arguments).status()?;
        return Ok(ExitCode::from(u8::from(!status.success())));
    };

    let program_id = std::env::var_os("NEXTEST_BINARY_ID").unwrap_or_default();
    let name = format!("{} {}", program_id.display(), test.display());

    let mut command = Command::new(program);
    if let Some(wrapper) = std::env::var_os(WRAPPER) {
        command = Command::new(wrapper);
        command.arg(program);
    }
    command.args(arguments);
    hide_undeclared_downloads(&mut command, &name)?;

    let (outcome, timing) = run_and_watch(&mut command, &name, std::io::stderr())?;
    timing::append_to_record(record, &timing)?;

    match outcome {
        Outcome::Passed => Ok(ExitCode::SUCCESS),
        Outcome::SurvivedPanic if EXPECT_PANICS.iter().any(|pattern| matches(pattern, &name)) => Ok(ExitCode::SUCCESS),
        Outcome::SurvivedPanic => Err(anyhow!("Error: the test went on after a panic, which would end quiltd")),
        Outcome::Failed => Ok(ExitCode::FAILURE),
    }
}

fn hide_undeclared_downloads(command: &mut Command, name: &str) -> Result<()> {
    let Some(file) = std::env::var_os(DECLARATIONS) else { return Ok(()) };
    let text = std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
    let declarations: BTreeMap<&str, Vec<&str>> = serde_json::from_str(&text)?;
    let declared = declarations.get(name).map(Vec::as_slice).unwrap_or_default();

    for variable in Download::ALL.into_iter().filter_map(Download::variable) {
        if !declared.contains(&variable) {
            command.env(variable, format!("{UNDECLARED}/{variable}"));
        }
    }
    Ok(())
}

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Passed,
    SurvivedPanic,
    Failed,
}

/// Runs a test, and copies its standard error to `errors`.
fn run_and_watch(command: &mut Command, name: &str, errors: impl Write + Send + 'static) -> Result<(Outcome, Timing)> {
    let (reader, mut writer) = std::io::pipe()?;
    command.stderr(writer.try_clone()?);
    let copier = std::thread::spawn(move || copy_output(reader, errors));

    let (status, timing) = timing::measure_program(name, command)?;
    if status.signal().is_some() {
        writeln!(writer, "the test ended with {status}")?;
    }

    writer.write_all(END_OF_OUTPUT)?;
    let has_panicked = copier.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;

    let outcome = match (status.success(), has_panicked) {
        (true, false) => Outcome::Passed,
        (true, true) => Outcome::SurvivedPanic,
        (false, _) => Outcome::Failed,
    };
    Ok((outcome, timing))
}

/// Copies a test's output up to [`END_OF_OUTPUT`]. Returns whether the output reports a panic.
fn copy_output(from: PipeReader, mut to: impl Write) -> std::io::Result<bool> {
    let mut from = BufReader::new(from);
    let mut has_panicked = false;

    let mut line = Vec::new();
    while from.read_until(b'\n', &mut line)? > 0 {
        has_panicked |= String::from_utf8_lossy(&line).contains(" panicked at ");
        if let Some(last) = line.strip_suffix(END_OF_OUTPUT) {
            to.write_all(last)?;
            break;
        }
        to.write_all(&line)?;
        line.clear();
    }

    Ok(has_panicked)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_is_noticed_despite_the_exit_code() {
        for (script, expected) in [
            ("printf 'no line break' >&2", Outcome::Passed),
            ("echo \"thread 'worker' (7) panicked at src/lib.rs:1:1:\" >&2", Outcome::SurvivedPanic),
            ("exit 101", Outcome::Failed),
            ("kill -KILL $$", Outcome::Failed),
        ] {
            let (outcome, _) =
                run_and_watch(Command::new("sh").args(["-c", script]), "a test", std::io::sink()).unwrap();
            assert_eq!(outcome, expected, "{script}");
        }
    }
}
