//! [`Report`]: the results of all chaos runs, as a verdict for people, JSON for programs, and a chart of each run.
//!
//! A *promise* is a guarantee that quiltd documents. A run is *void* if it proves nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Serialize;

use super::run::{Outcome, RunReport};
use super::timeline;
use crate::oracle::Promise;

/// The summary of a run mentions how long the replicas waited for the CPU or the disk of an overloaded host only if
/// that time is above this limit.
const WITHHELD_REPORTED_MS: u64 = 500;
/// The version of the JSON format. Fields are only ever added.
const VERSION: u32 = 1;

#[derive(Debug, Clone, Serialize)]
pub struct Report {
    version: u32,
    /// The output of `quiltd version`.
    pub binary: String,
    pub replicas: u16,
    /// The worst outcome.
    pub outcome: Outcome,
    /// Scenarios that could not be run, each with the faults that could not be injected, and why.
    pub not_run: Vec<String>,
    pub runs: Vec<RunReport>,
}

/// Writes a file anew. It never writes through an existing symbolic link, since the tests may run as root.
fn replace_file(path: &Path, content: &[u8]) -> std::io::Result<()> {
    let _may_be_missing = std::fs::remove_file(path);
    std::fs::File::create_new(path)?.write_all(content)
}

impl Report {
    #[must_use]
    pub fn new(binary: String, replicas: u16) -> Self {
        Self { version: VERSION, binary, replicas, outcome: Outcome::Pass, not_run: Vec::new(), runs: Vec::new() }
    }

    /// Adds a run, draws its chart into `directory`, and returns the path of the chart. The samples of passed runs are
    /// dropped, so that hours of runs do not fill the memory.
    pub fn add(&mut self, mut run: RunReport, directory: &Path) -> Result<PathBuf> {
        let chart = directory.join(format!("{}-{}.svg", run.scenario, run.seed));
        replace_file(&chart, timeline::draw(&run).as_bytes())
            .with_context(|| format!("writing {}", chart.display()))?;

        if run.outcome == Outcome::Pass {
            run.samples.clear();
        }
        self.outcome = self.outcome.max(run.outcome);
        self.runs.push(run);

        Ok(chart)
    }

    pub fn save(&self, directory: &Path) -> Result<()> {
        let path = directory.join("report.json");
        replace_file(&path, &serde_json::to_vec_pretty(self)?).with_context(|| format!("writing {}", path.display()))
    }

    /// Returns each promise in words, with how many runs passed, failed or were void. If there were several kinds of
    /// faults, a table of these counts by kind comes first.
    #[must_use]
    pub fn verdict(&self) -> String {
        let mut promises: BTreeMap<Promise, Vec<&RunReport>> = BTreeMap::new();
        for run in &self.runs {
            let mut judged: BTreeSet<Promise> = run.judged.iter().copied().collect();
            judged.extend(run.violations.iter().map(|violation| violation.promise));
            for promise in judged {
                promises.entry(promise).or_default().push(run);
            }
        }

        let kinds: BTreeSet<&'static str> = self.runs.iter().flat_map(|run| run.kinds.iter().copied()).collect();
        let mut text = if kinds.len() > 1 { table_by_kind(&promises, &kinds) } else { String::new() };

        let width = promises.keys().map(|promise| promise.meaning().len()).max().unwrap_or(0);
        for (promise, runs) in &promises {
            let number = promise.to_string();
            let counts = count_outcomes(*promise, runs);
            let _infallible = writeln!(text, "{number:<3}  {:<width$}  {counts}", promise.meaning());
        }

        text
    }
}

fn table_by_kind(promises: &BTreeMap<Promise, Vec<&RunReport>>, kinds: &BTreeSet<&'static str>) -> String {
    let mut table = format!("{:<8}", "promise");
    for kind in kinds {
        let _infallible = write!(table, "{kind:>14}");
    }
    table.push('\n');

    for (promise, runs) in promises {
        let _infallible = write!(table, "{:<8}", promise.to_string());
        for kind in kinds {
            let of_kind: Vec<&RunReport> = runs.iter().copied().filter(|run| run.kinds.contains(kind)).collect();
            let _infallible = write!(table, "{:>14}", count_outcomes(*promise, &of_kind));
        }
        table.push('\n');
    }

    table.push('\n');
    table
}

/// Returns what the runs have shown about a promise, such as `2 ok 1 FAIL`, or a dash if there are none.
fn count_outcomes(promise: Promise, runs: &[&RunReport]) -> String {
    let mut counts = Vec::new();
    for (outcome, word) in [(Outcome::Pass, "ok"), (Outcome::Fail, "FAIL"), (Outcome::Void, "void")] {
        let count = runs.iter().filter(|run| judge_promise(promise, run) == outcome).count();
        if count > 0 {
            counts.push(format!("{count} {word}"));
        }
    }

    if counts.is_empty() { "-".to_owned() } else { counts.join(" ") }
}

/// Returns the outcome of a run for one promise. A run that fails for one promise has still kept the others.
fn judge_promise(promise: Promise, run: &RunReport) -> Outcome {
    if run.violations.iter().any(|violation| violation.promise == promise) {
        Outcome::Fail
    } else if run.outcome == Outcome::Void {
        Outcome::Void
    } else {
        Outcome::Pass
    }
}

/// Returns the summary of a run for the terminal. `repeat` is the command that runs it again.
#[must_use]
pub fn summary(run: &RunReport, repeat: &str) -> String {
    let word = match run.outcome {
        Outcome::Pass => "pass",
        Outcome::Fail => "FAIL",
        Outcome::Void => "void",
    };

    let counts = &run.counts;
    let mut text = format!(
        "{word}  {} seed {}  {}.{} s, {} requests, {} events, {} of unknown outcome",
        run.scenario,
        run.seed,
        run.took_ms / 1_000,
        run.took_ms % 1_000 / 100,
        counts.operations,
        counts.events,
        counts.unknown
    );
    if let (Some(writes), Some(equal)) = (run.settled.writes_ms, run.settled.equal_ms) {
        let _infallible = write!(text, ", writes after {writes} ms, equal after {equal} ms");
    }
    if run.settled.withheld_ms > WITHHELD_REPORTED_MS {
        let _infallible = write!(text, " (the host withheld {} ms)", run.settled.withheld_ms);
    }
    if run.parts > 1 {
        let _infallible = write!(text, ", checked in {} parts, {} MiB", run.parts, run.memory_mib);
    }
    text.push('\n');

    if let Some((harness, replicas)) = run.memory.quarters() {
        let list = |quarters: Vec<u64>| quarters.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
        let harness = list(harness);
        let replicas = list(replicas);
        let _infallible = writeln!(
            text,
            "    memory, quarter by quarter: {harness} MiB of the harness, {replicas} MiB of the largest replica"
        );
    }

    if run.outcome != Outcome::Pass {
        for violation in &run.violations {
            let _infallible = writeln!(text, "    {violation}");
        }
        for why in &run.void {
            let _infallible = writeln!(text, "    void: {}: {why}", why.cause);
        }
        if let Some(kept) = &run.kept {
            let _infallible = writeln!(text, "    kept: {}", kept.display());
        }
        let _infallible = writeln!(text, "    again: {repeat}");
    }

    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::memory::Memory;
    use crate::chaos::run::Settled;
    use crate::oracle::{Counts, Violation};
    use crate::pages::matches_output;

    fn make_run(outcome: Outcome, kinds: &[&'static str]) -> RunReport {
        RunReport {
            scenario: "made-up",
            seed: 1,
            outcome,
            judged: vec![Promise::G3],
            kinds: kinds.to_vec(),
            faults: Vec::new(),
            violations: Vec::new(),
            void: Vec::new(),
            counts: Counts::default(),
            settled: Settled::default(),
            samples: Vec::new(),
            took_ms: 0,
            parts: 1,
            memory_mib: 0,
            memory: Memory::default(),
            symptoms: None,
            kept: None,
        }
    }

    #[test]
    fn one_kind_of_fault_needs_no_table() {
        let mut report = Report::new(String::new(), 3);
        report.runs.push(make_run(Outcome::Pass, &["kill"]));

        assert_eq!(report.verdict(), "G3   no acknowledged write is lost  1 ok\n");
    }

    #[test]
    fn a_run_counts_under_each_of_its_kinds_and_once_in_all() {
        let mut failed = make_run(Outcome::Fail, &["kill"]);
        failed.violations.push(Violation::new(Promise::G8, "a check", "a reason"));
        let mut report = Report::new(String::new(), 3);
        report.runs = vec![make_run(Outcome::Pass, &["cut", "kill"]), make_run(Outcome::Void, &["cut"]), failed];

        let expected = "
            promise          cut     kill
            G3       1 ok 1 void     2 ok
            G8                 -   1 FAIL

            G3   no acknowledged write is lost         2 ok 1 void
            G8   controllers never act on stale reads  1 FAIL";
        let verdict = report.verdict();
        assert!(matches_output(expected, &verdict), "{verdict}");
    }
}
