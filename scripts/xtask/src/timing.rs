//! Where the time of the gate goes: wall and CPU time of each step and of each test.

use std::ffi::OsString;
use std::fmt::Write as _;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

/// The unit of times in `/proc`, on every architecture that Rust supports.
const TICKS_PER_SECOND: f64 = 100.0;

/// How many of the slowest tests are listed.
const SLOWEST: usize = 20;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Timing {
    name: String,
    pub(crate) wall_seconds: f64,
    /// Of all processes that were started and waited for.
    cpu_seconds: f64,
}

pub(crate) fn measure<T>(name: &str, run: impl FnOnce() -> T) -> (T, Timing) {
    let (started, cpu_before) = (Instant::now(), cpu_seconds());
    let result = run();
    let (wall_seconds, cpu_seconds) = (started.elapsed().as_secs_f64(), cpu_seconds() - cpu_before);
    (result, Timing { name: name.to_owned(), wall_seconds, cpu_seconds })
}

fn cpu_seconds() -> f64 {
    parse_cpu_seconds(&std::fs::read_to_string("/proc/self/stat").unwrap_or_default())
}

/// Adds up fields 14 to 17: user and system time of the process and of its children. Field 2 is the name of the
/// program in parentheses, and may contain anything.
fn parse_cpu_seconds(stat: &str) -> f64 {
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    fields.skip(11).take(4).filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>() / TICKS_PER_SECOND
}

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Gets one line of JSON for each test.
    record: PathBuf,
    program: PathBuf,
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Runs a test program for nextest, which knows only the wall time of a test.
pub(crate) fn run_test(Args { record, program, arguments }: &Args) -> Result<ExitCode> {
    let variable = |name| std::env::var_os(name).unwrap_or_default().to_string_lossy().into_owned();
    let test = variable("NEXTEST_TEST_NAME");
    let name = format!("{} {test}", variable("NEXTEST_BINARY_ID"));
    let (status, timing) = measure(&name, || Command::new(program).args(arguments).status());
    let status = status.with_context(|| format!("cannot run {}", program.display()))?;
    // Without a name, the program has listed its tests.
    if !test.is_empty() {
        let line = serde_json::to_string(&timing)? + "\n";
        let file = OpenOptions::new().create(true).append(true).open(record);
        let written = file.and_then(|mut file| file.write_all(line.as_bytes()));
        written.with_context(|| format!("cannot write {}", record.display()))?;
    }
    if status.signal().is_some() {
        eprintln!("the test ended with {status}");
    }
    Ok(status.code().and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
}

/// Tables of the steps, and of the slowest tests in `record`.
pub(crate) fn report(steps: &[Timing], record: &Path) -> String {
    let lines = std::fs::read_to_string(record).unwrap_or_default();
    let mut tests: Vec<Timing> = lines.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    tests.sort_by(|one, other| other.wall_seconds.total_cmp(&one.wall_seconds));
    tests.truncate(SLOWEST);
    let sum = |part: fn(&Timing) -> f64| steps.iter().map(part).sum();
    let all = Timing {
        name: "all steps".to_owned(),
        wall_seconds: sum(|step| step.wall_seconds),
        cpu_seconds: sum(|step| step.cpu_seconds),
    };
    let mut text = table("step", steps.iter().chain([&all]));
    if !tests.is_empty() {
        text += &table(&format!("slowest tests; all are in {}", record.display()), tests.iter());
    }
    text
}

fn table<'a>(title: &str, rows: impl Iterator<Item = &'a Timing>) -> String {
    let mut text = format!("\n  wall s    CPU s  {title}\n");
    for Timing { name, wall_seconds, cpu_seconds } in rows {
        let _infallible = writeln!(text, "{wall_seconds:8.1} {cpu_seconds:8.1}  {name}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_includes_children() {
        let stat = "7 (a) 1 (b) S 1 7 7 0 -1 4194304 90 0 0 0 100 20 3000 30 20 0 1 0 5";
        assert!((parse_cpu_seconds(stat) - 31.5).abs() < f64::EPSILON);
    }

    #[test]
    fn the_report_has_all_steps_and_the_slowest_tests() {
        let timing = |name: String, seconds| Timing { name, wall_seconds: seconds, cpu_seconds: seconds / 2.0 };
        let record = tempfile::NamedTempFile::new().unwrap();
        for seconds in 1..=30 {
            let test = timing(format!("test-{seconds}"), f64::from(seconds));
            writeln!(&record, "{}", serde_json::to_string(&test).unwrap()).unwrap();
        }
        let text = report(&[timing("lints".into(), 2.0), timing("tests".into(), 5.0)], record.path());
        assert!(text.contains("     7.0      3.5  all steps\n"), "{text}");
        let tests: Vec<&str> = text.split_whitespace().filter(|word| word.starts_with("test-")).collect();
        assert_eq!((tests.len(), tests[0], tests[SLOWEST - 1]), (SLOWEST, "test-30", "test-11"));
    }
}
