//! Measures and reports the wall-clock time and the CPU time of each step and each test of `./scripts/test`.

use std::fmt::Write as _;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use procfs::FromRead;
use procfs::process::Stat;
use serde::{Deserialize, Serialize};

/// The unit of times in `/proc`, on every architecture that Rust supports.
const TICKS_PER_SECOND: f64 = 100.0;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// How many of the slowest tests are listed.
const SLOWEST: usize = 20;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Timing {
    /// The name of the step. The name of a test is the ID of its program, a space, and its own name.
    pub(crate) name: String,
    pub(crate) wall_seconds: f64,
    /// The CPU time, including all processes that the step or test has started.
    pub(crate) cpu_seconds: f64,
}

pub(crate) fn measure<T>(name: &str, run: impl FnOnce() -> T) -> (T, Timing) {
    let started = Instant::now();
    let cpu_before = cpu_seconds();

    let result = run();

    let wall_seconds = started.elapsed().as_secs_f64();
    let cpu_seconds = cpu_seconds() - cpu_before;
    (result, Timing { name: name.to_owned(), wall_seconds, cpu_seconds })
}

/// Returns the CPU time of this process, and of the children that it has waited for.
fn cpu_seconds() -> f64 {
    read_process(std::process::id()).map_or(0.0, |process| process.cpu_seconds)
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Process {
    id: u32,
    parent: u32,
    cpu_seconds: f64,
}

impl Process {
    /// Adds up the user and system time of a process, and of the children that it has waited for.
    fn from_stat(stat: &Stat) -> Option<Self> {
        let children_ticks = u64::try_from(stat.cutime + stat.cstime).ok()?;
        let ticks = u32::try_from(stat.utime + stat.stime + children_ticks).ok()?;

        let id = u32::try_from(stat.pid).ok()?;
        let parent = u32::try_from(stat.ppid).ok()?;
        Some(Self { id, parent, cpu_seconds: f64::from(ticks) / TICKS_PER_SECOND })
    }
}

fn read_process(id: u32) -> Option<Process> {
    Process::from_stat(&Stat::from_file(format!("/proc/{id}/stat")).ok()?)
}

/// Returns all processes of the machine, except any that end while they are being listed.
fn list_processes() -> Vec<Process> {
    let processes = procfs::process::all_processes().into_iter().flatten().flatten();
    processes.filter_map(|process| Process::from_stat(&process.stat().ok()?)).collect()
}

/// Returns the CPU time of a process and all its descendants in `processes`.
///
/// When a child ends and its parent waits for it, the kernel adds the child's time to the parent's. So `read` is called
/// for each parent before its children. In the order of `/proc`, a child could be read first, then end, and be counted
/// again as part of its parent.
fn add_up_tree(processes: &[Process], id: u32, read: &mut impl FnMut(u32) -> Option<Process>) -> f64 {
    let own = read(id).map_or(0.0, |process| process.cpu_seconds);
    let children = processes.iter().filter(|process| process.parent == id);
    own + children.map(|child| add_up_tree(processes, child.id, read)).sum::<f64>()
}

/// Runs a program, and samples the CPU time of its descendants. Returns its status and the highest sample.
///
/// Sampling is needed because some descendants end together with a simulated host or a shell. No process waits for
/// them, so their time is added to no parent.
fn run_sampled(command: &mut Command) -> std::io::Result<(ExitStatus, f64)> {
    let mut child = command.spawn()?;
    let id = child.id();
    let (running, ended) = mpsc::channel::<()>();

    let sampler = std::thread::spawn(move || {
        let mut most = 0.0;
        while ended.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            most = add_up_tree(&list_processes(), id, &mut read_process).max(most);
        }
        most
    });

    let status = child.wait()?;
    drop(running);
    Ok((status, sampler.join().unwrap_or_default()))
}

/// Runs a program, and measures it with all its descendants.
pub(crate) fn measure_program(name: &str, command: &mut Command) -> Result<(ExitStatus, Timing)> {
    let (ran, mut timing) = measure(name, || run_sampled(command));
    let (status, sampled) = ran.with_context(|| format!("cannot run {}", command.get_program().display()))?;

    timing.cpu_seconds = timing.cpu_seconds.max(sampled);
    Ok((status, timing))
}

pub(crate) fn append_to_record(record: &Path, timing: &Timing) -> Result<()> {
    let line = serde_json::to_string(timing)? + "\n";
    let file = OpenOptions::new().create(true).append(true).open(record);
    let written = file.and_then(|mut file| file.write_all(line.as_bytes()));
    written.with_context(|| format!("cannot write {}", record.display()))
}

/// Returns the recorded times of the tests, sorted by falling CPU time.
pub(crate) fn read_record(record: &Path) -> Vec<Timing> {
    let lines = std::fs::read_to_string(record).unwrap_or_default();
    let mut tests: Vec<Timing> = lines.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    tests.sort_by(|one, other| other.cpu_seconds.total_cmp(&one.cpu_seconds));
    tests
}

/// Formats a table of the steps, and a table of the first [`SLOWEST`] tests.
pub(crate) fn report(steps: &[Timing], tests: &[Timing]) -> String {
    let sum = |part: fn(&Timing) -> f64| steps.iter().map(part).sum();
    let all = Timing {
        name: "all steps".to_owned(),
        wall_seconds: sum(|step| step.wall_seconds),
        cpu_seconds: sum(|step| step.cpu_seconds),
    };

    let mut text = table("step", steps.iter().chain([&all]));
    if !tests.is_empty() {
        text += &table("slowest tests", tests.iter().take(SLOWEST));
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
        let line = format!("{stat}{}", " 0".repeat(30));
        let stat = Stat::from_read(line.as_bytes()).unwrap();
        assert_eq!(Process::from_stat(&stat), Some(Process { id: 7, parent: 1, cpu_seconds: 31.5 }));

        let tree = [(1, 0), (2, 1), (3, 2), (4, 3), (5, 2), (6, 1)];
        let tree = tree.map(|(id, parent)| Process { id, parent, cpu_seconds: f64::from(id) });
        let mut read = |id| tree.into_iter().find(|process| process.id == id);
        assert!((add_up_tree(&tree, 2, &mut read) - 14.0).abs() < f64::EPSILON);
    }

    /// Process IDs have wrapped around, so the child is listed before its parent. The child ends after 0, 1 or 2 calls
    /// of `read`.
    #[test]
    fn a_child_that_ends_is_never_counted_twice() {
        let child = Process { id: 5, parent: 900, cpu_seconds: 60.0 };
        let parent = Process { id: 900, parent: 1, cpu_seconds: 1.0 };
        let after_wait = Process { cpu_seconds: 61.0, ..parent };

        for reads_before_end in 0..=2 {
            let mut reads = 0;
            let mut read = |id| {
                reads += 1;
                let running: &[Process] = if reads > reads_before_end { &[after_wait] } else { &[child, parent] };
                running.iter().copied().find(|process| process.id == id)
            };

            let sum = add_up_tree(&[child, after_wait], parent.id, &mut read);
            assert!(sum <= 61.0, "{sum} after {reads_before_end} reads");
        }
    }

    #[test]
    fn the_report_has_all_steps_and_the_slowest_tests() {
        let timing = |name: String, seconds| Timing { name, wall_seconds: seconds, cpu_seconds: seconds / 2.0 };
        let record = tempfile::NamedTempFile::new().unwrap();
        for seconds in 1..=30 {
            let test = timing(format!("test-{seconds}"), f64::from(seconds));
            writeln!(&record, "{}", serde_json::to_string(&test).unwrap()).unwrap();
        }

        let text = report(&[timing("lints".into(), 2.0), timing("tests".into(), 5.0)], &read_record(record.path()));
        assert!(text.contains("     7.0      3.5  all steps\n"), "{text}");

        let tests: Vec<&str> = text.split_whitespace().filter(|word| word.starts_with("test-")).collect();
        assert_eq!(tests.len(), SLOWEST);
        assert_eq!(tests[0], "test-30");
        assert_eq!(tests[SLOWEST - 1], "test-11");
    }
}
