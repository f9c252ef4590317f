//! The `simulate` command: runs simulated control planes from random seeds, and prints their results.
//!
//! A *world* is the simulated run of one seed. Its *pace* (busy, usual or quiet) says how often requests and faults
//! occur, and how long it runs. Its *trace* lists everything that happened in it.
#![forbid(unsafe_code)]

use std::io::Write;
use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Parser;
use simulation::{Fault, Lasting, Options, Pace, Report, mutants, replay, run, seeds};

/// Runs whole control planes in virtual time, from seeds.
///
/// A world is the simulated run of one seed, and its trace lists everything that happened in it. Its pace (busy, usual
/// or quiet) says how often requests and faults occur.
#[derive(Parser)]
#[command(name = "simulate")]
struct Args {
    /// The seeds; the end of the range is excluded.
    #[arg(long, default_value = "1..11", value_parser = range)]
    seeds: Range<u64>,
    /// Virtual minutes under faults of a busy world. Usual worlds run 10 times as long, quiet ones 60 times.
    #[arg(long, default_value_t = 1.0)]
    minutes: f64,
    /// Run all worlds at this pace: busy, usual or quiet. By default each seed has its own.
    #[arg(long)]
    pace: Option<Pace>,
    /// Inject only this fault, and never heal it. Odd seeds have three replicas, and even ones five.
    #[arg(long)]
    lasting: Option<Lasting>,
    /// Write every line of the trace of one seed to a file.
    #[arg(long)]
    trace: Option<PathBuf>,
    /// Write the replicas' log to a file.
    #[arg(long)]
    log: Option<PathBuf>,
    /// The filter of that log, in the syntax of `RUST_LOG`.
    #[arg(long, default_value = "quilt_raft_simulated=debug")]
    log_filter: String,
    /// Print only the seeds that fail, and the summary.
    #[arg(long)]
    quiet: bool,
    /// A directory of seeds that once failed. They are run first, unless one seed is traced, and new ones are added.
    #[arg(long)]
    kept: Option<PathBuf>,
    /// Run the mutants (planted bugs) instead, and fail if one survives.
    #[arg(long, alias = "museum")]
    mutants: bool,
    /// Find a seed of `--seeds` that catches each mutant whose name contains this.
    #[arg(long, alias = "convict")]
    catch: Option<String>,
}

fn range(text: &str) -> Result<Range<u64>, String> {
    let (from, to) = text.split_once("..").unwrap_or((text, ""));
    let from: u64 = from.parse().map_err(|_| format!("{text:?} is not a range such as 1..50"))?;
    let to = if to.is_empty() {
        from + 1
    } else {
        to.parse().map_err(|_| format!("{text:?} is not a range such as 1..50"))?
    };
    Ok(from..to)
}

/// Prints virtual time in the replicas' log.
struct VirtualTimer;

impl tracing_subscriber::fmt::time::FormatTime for VirtualTimer {
    fn format_time(&self, w: &mut tracing_subscriber::fmt::format::Writer<'_>) -> std::fmt::Result {
        write!(w, "{:>12}", simulation::now_us())
    }
}

fn main() -> Result<ExitCode> {
    let args = Args::parse();
    if let Some(path) = &args.log {
        let file = std::fs::File::create(path).with_context(|| format!("creating {}", path.display()))?;
        tracing_subscriber::fmt()
            .with_timer(VirtualTimer)
            .with_ansi(false)
            .with_writer(std::sync::Mutex::new(file))
            .with_env_filter(args.log_filter.as_str())
            .init();
    }

    // Each world runs for at least one whole second.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    let seconds = (args.minutes * 60.0).max(1.0) as u64;
    let mut out = std::io::stdout().lock();

    if args.mutants {
        let all = mutants::run(mutants::MUTANTS, |trial| drop(writeln!(out, "{trial}")));
        return Ok(if all { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }

    if let Some(name) = &args.catch {
        for mutant in mutants::MUTANTS.iter().filter(|mutant| mutant.name.contains(name.as_str())) {
            let mut mutant = *mutant;
            mutant.seconds = seconds;
            mutant.pace = args.pace.unwrap_or(mutant.pace);
            for seed in args.seeds.clone() {
                let trial = mutants::try_one(mutant, Some(seed));
                if trial.is_caught() || seed + 1 == args.seeds.end {
                    writeln!(out, "{trial}")?;
                }
                if let Some(violation) = &trial.verdict.violation {
                    writeln!(out, "    at {} ms: {}", violation.at_ms, violation.what)?;
                    break;
                }
            }
        }
        return Ok(ExitCode::SUCCESS);
    }

    let mut each = |verdict: &simulation::Verdict| {
        if !args.quiet || verdict.violation.is_some() {
            // Ignore a failed write, as to a closed pipe: the exit code still reports the result.
            let _ = writeln!(out, "{verdict}");
        }
    };

    let known = match &args.kept {
        Some(dir) if args.trace.is_none() && args.lasting.is_none() => seeds::kept(dir)?,
        _ => Vec::new(),
    };
    let first = replay(&known, &mut each);
    let options = Options { seconds, pace: args.pace, only: args.lasting.map(Fault::Lasting), trace: args.trace };
    let report = run(args.seeds, &options, &mut each);

    if !known.is_empty() {
        writeln!(out, "kept seeds, run first:\n{first}\n")?;
    }
    writeln!(out, "{report}")?;
    if args.lasting.is_some() {
        return Ok(if report.failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }

    if let Some(dir) = &args.kept {
        for verdict in &report.failed {
            if let Some(path) = seeds::keep(dir, verdict, seconds)? {
                writeln!(out, "kept: {}", path.display())?;
            }
        }
    }

    let broken = first.failed.first().map(|verdict| {
        let same = known.iter().find(|kept| kept.seed == verdict.seed).map_or(seconds, |kept| kept.seconds);
        (verdict, same)
    });
    if let Some((verdict, seconds)) = broken.or_else(|| report.failed.first().map(|verdict| (verdict, seconds))) {
        writeln!(out, "{}", format_repeat_command(verdict.seed, verdict.pace, seconds))?;
    }

    let has_passed = [&first, &report].into_iter().all(|report: &Report| report.failed.is_empty());
    Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Formats the command that repeats a world.
fn format_repeat_command(seed: u64, pace: Pace, seconds: u64) -> String {
    let minutes = seconds as f64 / 60.0;
    format!("again: ./scripts/chaos --simulate --seeds {seed} --pace {pace} --minutes {minutes} --trace trace.log")
}
