//! Runs a *campaign*: the worlds of many seeds, one after the other, and sums up their results. A *world* is one
//! simulated run of a control plane with its clients and faults, determined by a random seed.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use crate::checker::Violation;
use crate::pace::Pace;
use crate::seeds::Kept;
use crate::tally::Tally;
use crate::world::{Options, simulate};

/// The result of one seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    pub seed: u64,
    pub pace: Pace,
    /// The first invariant that was violated.
    pub violation: Option<Violation>,
    /// A hash of everything that happened. It is the same for the same seed and options.
    pub trace_hash: u64,
    /// The number of lines in the trace, which lists everything that happened.
    pub lines: u64,
    pub simulated: Duration,
    pub tally: Tally,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, pace, violation, trace_hash, simulated, tally, .. } = self;
        let outcome = if violation.is_some() { "FAIL" } else { "pass" };
        let seconds = simulated.as_secs_f64();
        write!(f, "seed {seed:>6}  {pace:<5}  {outcome}  {trace_hash:016x}  {seconds:7.1} s  {tally}")?;
        match violation {
            Some(Violation { invariant, at_ms, what }) => write!(f, "\n    at {at_ms} ms: {invariant}: {what}"),
            None => Ok(()),
        }
    }
}

/// The totals of several worlds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sum {
    pub worlds: u64,
    pub simulated: Duration,
    pub tally: Tally,
}

impl fmt::Display for Sum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { worlds, simulated, tally } = self;
        write!(f, "{worlds:>6} worlds  {:8.2} h  {tally}", simulated.as_secs_f64() / 3600.0)
    }
}

/// The results of a campaign. Its size does not depend on the number of worlds, only on that of violations.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub sums: BTreeMap<Pace, Sum>,
    /// The worlds with a violation.
    pub failed: Vec<Verdict>,
    /// The real time that the campaign took.
    pub real: Duration,
}

impl Report {
    pub fn add(&mut self, verdict: Verdict) {
        let sum = self.sums.entry(verdict.pace).or_default();
        sum.worlds += 1;
        sum.simulated += verdict.simulated;
        sum.tally += verdict.tally;
        if verdict.violation.is_some() {
            self.failed.push(verdict);
        }
    }

    #[must_use]
    pub fn all(&self) -> Sum {
        self.sums.values().fold(Sum::default(), |mut all, sum| {
            all.worlds += sum.worlds;
            all.simulated += sum.simulated;
            all.tally += sum.tally;
            all
        })
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (pace, sum) in &self.sums {
            writeln!(f, "{pace:<5} {sum}")?;
        }
        let all = self.all();
        let simulated = all.simulated.as_secs_f64();
        let real = self.real.as_secs_f64();
        let failed: Vec<u64> = self.failed.iter().map(|verdict| verdict.seed).collect();

        writeln!(f, "all   {all}")?;
        write!(
            f,
            "{} failed {failed:?}; {:.2} simulated days in {real:.0} s: {:.0} simulated seconds a second",
            failed.len(),
            simulated / 86_400.0,
            simulated / real.max(0.001),
        )
    }
}

/// Runs the world of one seed. A panic is a violation.
pub(crate) fn run_one(seed: u64, options: &Options) -> Verdict {
    catch_unwind(AssertUnwindSafe(|| simulate(seed, options))).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        let what = text.unwrap_or_default();
        Verdict {
            seed,
            pace: options.pace.unwrap_or_else(|| Pace::for_seed(seed)),
            violation: Some(Violation { invariant: "nothing panics", at_ms: 0, what }),
            trace_hash: 0,
            lines: 0,
            simulated: Duration::ZERO,
            tally: Tally::default(),
        }
    })
}

/// Runs seeds that have found a bug before, each with its original options, and calls `each` after every seed.
pub fn replay(kept: &[Kept], mut each: impl FnMut(&Verdict)) -> Report {
    let began = Instant::now();
    let mut report = Report::default();
    for Kept { seed, seconds, pace, .. } in kept {
        let verdict = run_one(*seed, &Options { seconds: *seconds, pace: *pace, ..Options::default() });
        each(&verdict);
        report.add(verdict);
    }
    report.real = began.elapsed();
    report
}

/// Runs seeds one after the other and calls `each` after every one.
pub fn run(seeds: Range<u64>, options: &Options, mut each: impl FnMut(&Verdict)) -> Report {
    let began = Instant::now();
    let mut report = Report::default();
    for seed in seeds {
        let verdict = run_one(seed, options);
        each(&verdict);
        report.add(verdict);
    }
    report.real = began.elapsed();
    report
}
