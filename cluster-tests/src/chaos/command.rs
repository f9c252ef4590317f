//! The command line of the program `chaos`. It chooses the scenarios and their seeds, runs them one after the other,
//! prints the results and sets the exit code. It also starts the simulation and the mutants.
//!
//! A *mutant* is a deliberately planted bug that the tests must catch. A *world* is one simulated control plane,
//! determined by a seed. A run is *void* if it proves nothing. A *promise* is a guarantee that quiltd documents, and
//! the *oracle* checks the promises against what clients saw.

use std::ffi::OsString;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;

use super::progress::Board;
use super::report::{Report, summary as run_summary};
use super::run::{Limits, NO_PREVIOUS, Outcome, Setting, run};
use super::scenario::{Phase, SCENARIOS, Scenario, named};
use super::soak::{SOAK, Soak};
use super::{coverage, etcd, table, tools};
use crate::fault::Fault;
use crate::{bench, mutants};

/// Injects named faults into a real control plane while clients use it, and checks what they saw.
///
/// Exit codes: 0 every promise (documented guarantee of quiltd) held, 1 a promise was broken, 2 usage, 3 nothing was
/// broken, but a run proves nothing (void).
#[derive(Debug, Parser)]
#[command(
    name = "chaos",
    after_help = format!("Examples:\n  {0} --list\n  {0} --scenario kill-leader --seed 7\n  {0} --minutes 60 --binary /usr/local/bin/quiltd", tools::name_command())
)]
pub struct Args {
    /// Scenarios by name, separated by commas, or all.
    #[arg(long, default_value = "all", value_name = "NAME", value_delimiter = ',')]
    scenario: Vec<String>,
    /// The seed of everything random. With --minutes, further runs use the next seeds.
    #[arg(long, default_value_t = 1, value_name = "N")]
    seed: u64,
    /// Repeat with new seeds for this time. By default every scenario runs once. With --simulate: the virtual minutes
    /// under faults with --pace busy (10 times as many with usual, 60 with quiet).
    #[arg(long, value_name = "M", value_parser = parse_minutes)]
    minutes: Option<f64>,
    /// Run one control plane for all of --minutes, under random faults of the scenarios, one after the other.
    #[arg(long, requires = "minutes", conflicts_with_all = ["simulate", "mutants"])]
    soak: bool,
    /// The number of replicas: 3 or 5.
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = parse_replicas)]
    replicas: u16,
    /// The quiltd to test. By default the one built from this clone, or without a clone the one on the PATH.
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// The quiltd of the previous release. Upgrades are only run with it.
    #[arg(long, value_name = "PATH")]
    previous: Option<PathBuf>,
    /// Faults and the pauses between them last this many times as long as in CI.
    #[arg(long, default_value_t = 1, value_name = "K", value_parser = clap::value_parser!(u64).range(1..=60))]
    stretch: u64,
    /// Requests per second.
    #[arg(long, default_value_t = 150, value_name = "N", value_parser = clap::value_parser!(u32).range(10..=10_000))]
    rate: u32,
    /// The directory for the report and the files of failed runs. By default a new temporary directory.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Run only the scenarios whose faults outlast every timeout, and print a table of what clients saw and what the
    /// replicas' status said.
    #[arg(long, conflicts_with_all = ["minutes", "simulate", "mutants"])]
    table: bool,
    /// Put this etcd under the same network faults, for the last column of the table.
    #[arg(long, value_name = "PATH", requires = "table")]
    etcd: Option<PathBuf>,
    /// List all scenarios.
    #[arg(long)]
    list: bool,
    /// Instead of a real control plane, run a simulated one for each of --seeds, in one process and in virtual time.
    #[arg(long, requires = "seeds", conflicts_with = "mutants")]
    simulate: bool,
    /// The seeds to simulate. Those that once failed are run first.
    #[arg(long, value_name = "A..B")]
    seeds: Option<String>,
    /// How often requests and faults occur in every simulated control plane. By default each seed has its own pace.
    #[arg(long, value_name = "PACE", requires = "simulate", value_parser = ["busy", "usual", "quiet"])]
    pace: Option<String>,
    /// Write everything that happens in the simulation of one seed to a file.
    #[arg(long, value_name = "FILE", requires = "simulate")]
    trace: Option<PathBuf>,
    /// Run the mutants (planted bugs) instead. Each must be caught.
    #[arg(long, alias = "museum")]
    mutants: bool,
}

/// The exit code for wrong arguments.
const USAGE: u8 = 2;

fn parse_replicas(text: &str) -> Result<u16, String> {
    match text {
        "3" => Ok(3),
        "5" => Ok(5),
        _ => Err("must be 3 or 5".into()),
    }
}

fn parse_minutes(text: &str) -> Result<f64, String> {
    let minutes = text.parse().ok().filter(|minutes: &f64| (0.01..=100_000.0).contains(minutes));
    minutes.ok_or_else(|| "must be a number of minutes, such as 60 or 0.5".into())
}

pub fn main() -> ExitCode {
    let args = Args::parse();
    if args.list {
        print(&list_scenarios());
        return ExitCode::SUCCESS;
    }
    if args.simulate {
        return simulate(&args);
    }
    if args.mutants {
        return run_mutants(&args);
    }

    let chosen = match choose_scenarios(&args.scenario) {
        Ok(chosen) => chosen,
        Err(error) => {
            print_progress(&format!("{error:#}\n"));
            return ExitCode::from(USAGE);
        }
    };

    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let result = runtime.context("threads").and_then(|runtime| runtime.block_on(run_scenarios(&args, &chosen)));
    match result {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            print_progress(&format!("{error:#}\n"));
            ExitCode::from(Outcome::Void.code())
        }
    }
}

/// Runs all mutants: those in the oracle, those in the unit tests of quiltd's crates, and those in the simulation.
fn run_mutants(args: &Args) -> ExitCode {
    let trials = mutants::oracle();
    let mut all_caught = trials.iter().all(|trial| trial.caught.is_some());
    for trial in trials {
        print(&format!("{trial}\n"));
    }

    match mutants::crates(|line| print(&format!("{line}\n"))) {
        Ok(caught) => all_caught &= caught,
        Err(error) => {
            print_progress(&format!("{error:#}\n"));
            return ExitCode::from(Outcome::Void.code());
        }
    }

    let simulation = simulate(args);
    if all_caught { simulation } else { ExitCode::FAILURE }
}

/// Runs the simulation. It is a separate program, since it links the control plane and this program does not.
fn simulate(args: &Args) -> ExitCode {
    let program = std::env::current_exe().ok().and_then(|path| Some(path.parent()?.join("simulate")));
    let Some(program) = program.filter(|path| path.is_file()) else {
        print_progress("the simulation is not built: run cargo build --package simulation\n");
        return ExitCode::from(Outcome::Void.code());
    };

    let mut command = Command::new(program);
    command.args(simulation_arguments(args));
    match command.status() {
        Ok(status) => ExitCode::from(u8::try_from(status.code().unwrap_or(1)).unwrap_or(1)),
        Err(error) => {
            print_progress(&format!("the simulation cannot be started: {error}\n"));
            ExitCode::from(Outcome::Void.code())
        }
    }
}

/// Returns the arguments for the program `simulate`.
fn simulation_arguments(args: &Args) -> Vec<OsString> {
    let seeds = match &args.seeds {
        Some(seeds) if args.simulate => seeds,
        _ => return vec!["--mutants".into()],
    };

    let mut arguments: Vec<OsString> = vec!["--seeds".into(), seeds.into()];
    if let Some(pace) = &args.pace {
        arguments.extend(["--pace".into(), pace.into()]);
    }
    if let Some(minutes) = args.minutes {
        arguments.extend(["--minutes".into(), minutes.to_string().into()]);
    }
    if let Some(trace) = &args.trace {
        arguments.extend(["--trace".into(), trace.into()]);
    }

    // The seeds that once failed are kept in the repository that this program was built from.
    let kept = Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds");
    if kept.is_dir() {
        arguments.extend(["--kept".into(), kept.into()]);
    }

    arguments
}

fn choose_scenarios(names: &[String]) -> Result<Vec<&'static Scenario>> {
    if names.iter().any(|name| name == "all") {
        return Ok(SCENARIOS.iter().collect());
    }
    names
        .iter()
        .map(|name| named(name).with_context(|| format!("no scenario is called \"{name}\"; --list shows them all")))
        .collect()
}

fn list_scenarios() -> String {
    let width = SCENARIOS.iter().map(|scenario| scenario.name.len()).max().unwrap_or(0);
    let mut text = String::new();
    for scenario in SCENARIOS {
        let _infallible = writeln!(text, "{:<width$}  {}", scenario.name, scenario.shows);
    }

    for missing in coverage::missing() {
        let _infallible = writeln!(text, "MISSING: {missing}");
    }
    text
}

/// Creates the directory for the report, and returns its absolute path.
fn create_directory(given: Option<PathBuf>) -> Result<PathBuf> {
    let out = match given {
        Some(out) => out,
        None => tempfile::TempDir::with_prefix("quiltd-chaos-")?.keep(),
    };
    std::fs::create_dir_all(&out).with_context(|| format!("making {}", out.display()))?;
    Ok(out.canonicalize()?)
}

/// Runs the chosen scenarios, prints the results, and returns the exit code.
async fn run_scenarios(args: &Args, chosen: &[&'static Scenario]) -> Result<u8> {
    let binary = match &args.binary {
        Some(path) => path.canonicalize().with_context(|| format!("--binary {}", path.display()))?,
        None => tools::find_quiltd()?,
    };
    let about = read_version(&binary)?;
    let previous = match &args.previous {
        Some(path) => Some(path.canonicalize().with_context(|| format!("--previous {}", path.display()))?),
        None => None,
    };
    if let Some(previous) = &previous {
        print_progress(&format!("upgrades are from {}: {}\n", previous.display(), read_version(previous)?));
    }
    if let Some(etcd) = &args.etcd {
        print_progress(&format!("the table compares with etcd {}\n", bench::etcd::version(etcd)?));
    }

    let out = create_directory(args.out.clone())?;
    let total = args.minutes.map(|minutes| Duration::from_secs_f64(minutes * 60.0));
    let mut chosen = chosen.to_vec();
    if args.table {
        chosen.retain(|scenario| scenario.phases.iter().any(Phase::is_lasting));
    }

    // Without a previous build, skip the upgrade scenarios, unless one was asked for by name. Its run is then void.
    let mut not_run = Vec::new();
    if previous.is_none() && !args.scenario.iter().any(|name| named(name).is_some_and(Scenario::needs_previous)) {
        not_run.extend(remove_scenarios(&mut chosen, Fault::needs_previous, NO_PREVIOUS));
    }
    let shim = tools::find_shim(&binary, &out);
    if let Err(error) = &shim {
        not_run.extend(remove_scenarios(&mut chosen, Fault::needs_shim, &format!("{error:#}")));
    }
    if chosen.is_empty() {
        print_not_run(&not_run);
        print_progress("none of these scenarios can be run here with these options; --list shows the others\n");
        return Ok(USAGE);
    }

    let mut soak = None;
    if args.soak
        && let Some(lasts) = total
    {
        let phases = Soak::of(&chosen, lasts).context("these scenarios have no fault for a soak")?;
        soak = Some(Arc::new(phases));
        chosen = vec![&SOAK];
    }

    let setting = Setting {
        replicas: args.replicas,
        binary,
        previous,
        shim: shim.ok(),
        rate: f64::from(args.rate),
        stretch: args.stretch,
        limits: Limits::default(),
        soak,
        planted: None,
    };

    let begun = Instant::now();
    let board = Arc::new(Mutex::new(Board { begun: Some(begun), total, ..Board::default() }));
    let mut report = Report::new(about, args.replicas);
    report.not_run = not_run;
    print_progress(&format!("{}, {} replicas, report in {}\n", report.binary, args.replicas, out.display()));

    let mut rows = String::new();
    'all: for round in 0.. {
        for (number, scenario) in (1..).zip(&chosen) {
            if total.is_some_and(|total| begun.elapsed() >= total) {
                break 'all;
            }

            let seed = args.seed + round;
            board.lock().unwrap_or_else(PoisonError::into_inner).title =
                format!("{number}/{} {} seed {seed}", chosen.len(), scenario.name);
            let directory = out.join(format!("{}-{seed}", scenario.name));
            ensure!(!directory.exists(), "{} exists from an earlier run: give another --out", directory.display());

            let result = run(scenario, &setting, seed, directory, Arc::clone(&board)).await;
            clear_line();
            print_progress(&run_summary(
                &result,
                &format_repeat_command(&tools::name_command(), args, result.scenario, result.seed),
            ));

            let symptoms = result.symptoms.clone();
            let chart = report.add(result, &out)?;
            print_progress(&format!("    chart: {}\n", chart.display()));
            report.save(&out)?;

            if args.table {
                let of_etcd = match &args.etcd {
                    Some(program) => etcd::measure_symptoms(program, scenario, &setting, seed, &out).await?,
                    None => None,
                };
                rows += &table::format_row(scenario, symptoms.as_ref(), of_etcd.as_ref());
            }
        }
        if total.is_none() || args.soak {
            break;
        }
    }

    if args.table {
        print(&format!("{}{rows}\n", table::HEADER));
    }
    print(&report.verdict());
    print_not_run(&report.not_run);
    print(&summary(&report, begun.elapsed()));
    Ok(report.outcome.code())
}

/// Removes the scenarios that have a fault which cannot be injected in this run, and returns a line for each that names
/// those faults.
fn remove_scenarios(chosen: &mut Vec<&Scenario>, is_impossible: fn(Fault) -> bool, why: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for scenario in chosen.extract_if(.., |scenario| scenario.faults().any(is_impossible)) {
        let impossible = scenario.faults().filter(|fault| is_impossible(*fault));
        let mut faults: Vec<String> = impossible.map(|fault| fault.to_string()).collect();
        faults.dedup();
        lines.push(format!("{}: cannot inject \"{}\": {why}", scenario.name, faults.join("\" and \"")));
    }
    lines
}

fn print_not_run(lines: &[String]) {
    for line in lines {
        print(&format!("NOT RUN  {line}\n"));
    }
}

fn summary(report: &Report, took: Duration) -> String {
    let count = |outcome| report.runs.iter().filter(|run| run.outcome == outcome).count();
    let runs = if report.runs.len() == 1 { "run" } else { "runs" };
    let not_run = if report.not_run.is_empty() { String::new() } else { format!(", {} not run", report.not_run.len()) };
    format!(
        "{} {runs} in {} s: {} passed, {} failed, {} void{not_run}; the harness used at most {} MiB\n",
        report.runs.len(),
        took.as_secs(),
        count(Outcome::Pass),
        count(Outcome::Fail),
        count(Outcome::Void),
        report.runs.iter().map(|run| run.memory_mib).max().unwrap_or_default()
    )
}

/// Returns the command that repeats a run.
fn format_repeat_command(program: &str, args: &Args, scenario: &str, seed: u64) -> String {
    let scenario = if args.soak { args.scenario.join(",") } else { scenario.to_owned() };
    let mut command = format!("{program} --scenario {scenario} --seed {seed} --replicas {}", args.replicas);

    if args.soak
        && let Some(minutes) = args.minutes
    {
        let _infallible = write!(command, " --soak --minutes {minutes}");
    }
    for (flag, value, default) in [("--stretch", args.stretch, 1), ("--rate", u64::from(args.rate), 150)] {
        if value != default {
            let _infallible = write!(command, " {flag} {value}");
        }
    }
    for (flag, path) in [("--binary", &args.binary), ("--previous", &args.previous)] {
        if let Some(path) = path {
            let _infallible = write!(command, " {flag} {}", path.display());
        }
    }

    command
}

fn read_version(binary: &Path) -> Result<String> {
    let output = Command::new(binary).arg("version").output();
    let output = output.with_context(|| format!("{} cannot be run", binary.display()))?;
    let words = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{} version failed: {words}", binary.display());
    Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().to_owned())
}

fn clear_line() {
    use std::io::IsTerminal;
    if std::io::stderr().is_terminal() {
        print_progress("\r\x1b[2K");
    }
}

#[expect(clippy::print_stderr, reason = "progress for a user at a terminal")]
fn print_progress(text: &str) {
    eprint!("{text}");
}

#[expect(clippy::print_stdout, reason = "the output of the program")]
fn print(text: &str) {
    print!("{text}");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(line: &str) -> Args {
        Args::try_parse_from(line.split_whitespace()).expect("a line of the command")
    }

    /// The command that repeats a run has everything it depends on, and no defaults.
    #[test]
    fn the_printed_command_repeats_a_run() {
        let line = |line: &str| {
            let args = args(line);
            format_repeat_command("./scripts/chaos", &args, if args.soak { "soak" } else { "kill-all" }, args.seed)
        };

        let usual = "./scripts/chaos --scenario kill-all --seed 7 --replicas 3";
        assert_eq!(line("chaos --scenario all --seed 7"), usual);
        assert_eq!(line(&format!("{usual} --minutes 60")), usual);

        for long in [
            "./scripts/chaos --scenario kill-all --seed 7 --replicas 5 --stretch 20 --rate 50 --binary /x --previous /y",
            "./scripts/chaos --scenario kill-all,calm --seed 3 --replicas 3 --soak --minutes 21 --rate 80",
        ] {
            assert_eq!(line(long), long);
        }
    }

    /// All settings of a simulated world are passed to the simulation, and so is the directory of the seeds that once
    /// failed. Mutants need none of these.
    #[test]
    fn the_printed_command_repeats_a_world() {
        let line = "chaos --simulate --seeds 60107 --pace quiet --minutes 0.5 --trace trace.log";
        let arguments: Vec<String> =
            simulation_arguments(&args(line)).into_iter().map(|word| word.to_string_lossy().into_owned()).collect();

        let (last, arguments) = arguments.split_last().expect("there are arguments");
        assert_eq!(arguments.join(" "), "--seeds 60107 --pace quiet --minutes 0.5 --trace trace.log --kept");
        assert!(last.ends_with("cluster-tests/seeds"), "{last}");

        for line in ["chaos --mutants", "chaos --museum"] {
            assert_eq!(simulation_arguments(&args(line)), ["--mutants"]);
        }

        assert!(Args::try_parse_from(["chaos", "--pace", "quiet"]).is_err());
        assert!(Args::try_parse_from(["chaos", "--minutes", "0"]).is_err());
    }
}
