//! Runs tests on a machine without nextest, each in a process of its own.

use std::fmt::Write as _;
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use anyhow::{Context, Result};

use crate::catalogue::Test;
use crate::runner::Verdict;
use crate::suites;

/// A line of progress is printed for every test that starts a quiltd cluster, but only once for this many other tests.
const PROGRESS_INTERVAL: usize = 200;

pub(crate) struct PlainRunner<'a> {
    /// Makes the command that starts and watches one test. The test's command line is appended to it as arguments.
    pub(crate) supervisor: &'a (dyn Fn() -> Command + Sync),
    /// The directory for the output of running tests.
    pub(crate) scratch: &'a Path,
    pub(crate) threads: usize,
}

impl PlainRunner<'_> {
    pub(crate) fn run(&self, tests: &[Test]) -> Result<Verdict> {
        let started = Instant::now();
        let (with_cluster, others): (Vec<&Test>, _) = tests.iter().partition(|test| test.program == suites::CLUSTER);

        let mut failed = self.run_group(&others, self.threads)?;
        // Some cluster tests depend on timing, so only half as many run at once.
        failed.extend(self.run_group(&with_cluster, self.threads.div_ceil(2))?);

        let seconds = started.elapsed().as_secs_f64();
        let passed = tests.len() - failed.len();
        let mut summary = format!(
            "     Summary [{seconds:8.3}s] {} tests run: {passed} passed, {} failed\n",
            tests.len(),
            failed.len()
        );
        for name in &failed {
            writeln!(summary, "        FAIL {name}")?;
        }

        Ok(Verdict { has_passed: failed.is_empty(), summary })
    }

    /// Runs the tests on `threads` threads. Returns the names of the tests that have failed.
    fn run_group(&self, tests: &[&Test], threads: usize) -> Result<Vec<String>> {
        let next = AtomicUsize::new(0);

        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..threads).map(|_| scope.spawn(|| self.work(tests, &next))).collect();

            let mut failed = Vec::new();
            for worker in workers {
                failed.extend(worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
            }
            Ok(failed)
        })
    }

    /// Takes tests by the shared index `next` and runs them, until none is left. Returns the names of the failed tests.
    fn work(&self, tests: &[&Test], next: &AtomicUsize) -> Result<Vec<String>> {
        let mut failed = Vec::new();
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(test) = tests.get(index) else { return Ok(failed) };
            if test.program == suites::CLUSTER || index.is_multiple_of(PROGRESS_INTERVAL) {
                eprintln!("       START ({:4}/{}) {}", index + 1, tests.len(), test.full_name());
            }

            let log = self.scratch.join(format!("test-{}-{index}.log", std::process::id()));
            if !self.run_test(test, &log)? {
                eprintln!("        FAIL {}\n{}", test.full_name(), String::from_utf8_lossy(&std::fs::read(&log)?));
                failed.push(test.full_name());
            }
            std::fs::remove_file(log)?;
        }
    }

    /// Returns whether the test has passed.
    fn run_test(&self, test: &Test, log: &Path) -> Result<bool> {
        // These timeouts equal the longest ones that `.config/nextest.toml` has for long variants of tests and for the
        // other tests.
        let limit = if test.is_long { "60m" } else { "15m" };
        let output = File::create(log).with_context(|| format!("cannot create {}", log.display()))?;

        let mut command = (self.supervisor)();
        command.args(["timeout", "--foreground", "--verbose", "--kill-after=10", limit]);
        command.arg(&test.executable).args(["--exact", &test.name, "--include-ignored", "--nocapture"]);
        command.current_dir(&test.directory).env("CARGO_MANIFEST_DIR", &test.directory);
        command.env("NEXTEST_BINARY_ID", &test.program).env("NEXTEST_TEST_NAME", &test.name);
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);

        Ok(command.status().with_context(|| format!("cannot start {}", test.name))?.success())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_in_either_group_fails_the_run() {
        let scratch = tempfile::tempdir().unwrap();
        let runner = PlainRunner { supervisor: &|| Command::new("env"), scratch: scratch.path(), threads: 2 };

        for program in ["quilt-raft", suites::CLUSTER] {
            let tests = ["true", "false", "true"].map(|name| Test {
                program: program.into(),
                name: name.into(),
                executable: name.into(),
                directory: scratch.path().into(),
                ..Test::default()
            });
            assert!(runner.run(&tests[..1]).unwrap().has_passed);

            let verdict = runner.run(&tests).unwrap();
            assert!(!verdict.has_passed);
            let end = format!("3 tests run: 2 passed, 1 failed\n        FAIL {program} false\n");
            assert!(verdict.summary.ends_with(&end), "{}", verdict.summary);
        }
    }
}
