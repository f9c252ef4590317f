//! Runs chaos scenarios with fixed seeds, and tests the chaos tool itself.
//!
//! A scenario runs real processes under named faults, and checks the product's numbered *promises* (such as G3, "no
//! acknowledged write is lost") against what the clients saw. A run is *void* if it proves nothing, for example because
//! a fault had no effect.
//!
//! `./scripts/chaos` runs all scenarios; the default tests here have one scenario for each kind of fault.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, bail, ensure};
use cluster_tests::chaos::progress::Board;
use cluster_tests::chaos::report::summary;
use cluster_tests::chaos::run::{Limits, Outcome, Planted, RunReport, Setting, run};
use cluster_tests::chaos::scenario::{LYING_DISK, Phase, Scenario, Work, named};
use cluster_tests::fault::{Cause, DiskFault, Fault, Greed, Partition, Target, Void};
use cluster_tests::oracle::Promise;
use cluster_tests::{binary, pages};
use rustix::process::Signal;
use tempfile::TempDir;

const SEED: u64 = 1;

fn setting() -> Result<Setting> {
    Ok(Setting {
        replicas: 3,
        binary: binary::quiltd()?,
        previous: None,
        shim: Some(binary::shim()?),
        rate: 80.0,
        stretch: 1,
        limits: Limits::default(),
        soak: None,
        planted: None,
    })
}

/// Runs a scenario. The run's files exist until the returned directory is dropped.
async fn run_once(scenario: &'static Scenario, setting: &Setting, seed: u64) -> Result<(RunReport, TempDir)> {
    let directory = tempfile::Builder::new().prefix("quiltd-chaos-").tempdir()?;
    let place = directory.path().join("run");
    Ok((run(scenario, setting, seed, place, Arc::new(Mutex::new(Board::default()))).await, directory))
}

/// A void run proves nothing, so it is repeated once with the next seed. A failed run is never repeated.
async fn repeat_if_void(seed: u64, mut run: impl AsyncFnMut(u64) -> Result<Outcome>) -> Result<Outcome> {
    match run(seed).await? {
        Outcome::Void => run(seed + 1).await,
        outcome => Ok(outcome),
    }
}

#[tokio::test]
async fn only_a_void_run_is_repeated() -> Result<()> {
    use Outcome::{Fail, Pass, Void};
    for (outcomes, runs) in
        [([Pass, Fail, Fail], 1), ([Fail, Pass, Pass], 1), ([Void, Pass, Fail], 2), ([Void, Void, Pass], 2)]
    {
        let mut seeds = Vec::new();
        let outcome = repeat_if_void(7, async |seed| {
            seeds.push(seed);
            Ok(outcomes[seeds.len() - 1])
        });
        ensure!(outcome.await? == outcomes[runs - 1], "{outcomes:?}: {seeds:?}");
        ensure!(seeds == [7, 8][..runs], "{outcomes:?}: {seeds:?}");
    }
    Ok(())
}

/// Runs the scenario that has the name of this test, which must pass.
async fn expect_pass(test: &str) -> Result<()> {
    let name = test.replace('_', "-");
    let scenario = named(&name).with_context(|| format!("no scenario is called {name}"))?;

    let mut summaries = String::new();
    let outcome = repeat_if_void(SEED, async |seed| {
        let (report, directory) = run_once(scenario, &setting()?, seed).await?;
        let text = summary(&report, &format!("./scripts/chaos --scenario {name} --seed {seed} --rate 80"));

        if report.outcome != Outcome::Pass {
            let _kept = directory.keep();
        }

        // `./scripts/test` shows the summary of a void run, even if the next run passes.
        if report.outcome == Outcome::Void
            && let Some(notes) = std::env::var_os("QUILTD_TEST_NOTES")
        {
            fs::OpenOptions::new().append(true).open(notes)?.write_all(text.as_bytes())?;
        }

        summaries += &text;
        Ok(report.outcome)
    });
    ensure!(outcome.await? == Outcome::Pass, "{summaries}");
    Ok(())
}

/// Cuts off a follower in a run with the deliberate bug `planted`, and expects the run to report `promise` as broken.
async fn find(planted: Planted, promise: Promise) -> Result<()> {
    let setting = Setting { planted: Some(planted), ..setting()? };
    // The scenario cuts off a follower, not the leader, because the nodes whose Pods must not be evicted talk to the
    // replica that leads at the start. So these nodes keep working, unless the bug hits them.
    static SCENARIO: Scenario = Scenario {
        name: "planted",
        shows: "A planted bug is found.",
        work: Work::Objects,
        phases: &[Phase {
            faults: &[Fault::Cut(Partition::Around(Target::Follower))],
            hold_ms: 14_000..15_000,
            calm_ms: 100..200,
        }],
        promises: &[],
        arguments: &[],
        replicas: None,
    };

    let (report, _directory) = run_once(&SCENARIO, &setting, SEED).await?;
    let is_found = report.outcome == Outcome::Fail && report.violations.iter().any(|found| found.promise == promise);
    ensure!(is_found, "{planted:?} was not found: {}", summary(&report, ""));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn false_readiness_fails_the_run() -> Result<()> {
    find(Planted::ReadyWithoutLeader, Promise::G22).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_eviction_fails_the_run() -> Result<()> {
    find(Planted::HeartbeatsLost, Promise::G23).await
}

/// Runs a short form of the scenarios `greedy-tenant` and `greedy-unlimited`, in which a tenant asks for a million
/// large Pods.
///
/// The tenant first has a small budget (a limit on what it may store), and then none. The replicas have a low memory
/// limit. The latency of other tenants cannot fail the run.
#[tokio::test(flavor = "multi_thread")]
async fn a_greedy_tenant_ends_no_replica() -> Result<()> {
    const fn greedy(budget_mib: Option<u64>) -> Fault {
        Fault::Greedy(Greed { budget_mib, disk_mib: 256, judges_speed: false })
    }
    static SCENARIO: Scenario = Scenario {
        name: "greedy-briefly",
        shows: "A budget, and then the leader's memory, stops a tenant.",
        work: Work::Objects,
        phases: &[
            Phase { faults: &[greedy(Some(8))], hold_ms: 1_000..1_100, calm_ms: 100..200 },
            Phase { faults: &[greedy(None)], hold_ms: 1_000..1_100, calm_ms: 100..200 },
        ],
        promises: &[Promise::G19],
        arguments: &["--memory-limit=144MiB"],
        replicas: None,
    };

    let (report, _directory) = run_once(&SCENARIO, &setting()?, SEED).await?;
    ensure!(report.outcome == Outcome::Pass, "{}", summary(&report, ""));
    Ok(())
}

/// A disk acknowledges syncs that it does not do, and the power fails. Acknowledged writes are lost, so the run must
/// fail. If the lost writes had not been acknowledged yet, the run shows nothing, and the next seed is tried.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_write_fails_the_run() -> Result<()> {
    static SCENARIO: Scenario = LYING_DISK;
    let mut summaries = String::new();
    for seed in [7, 4, 3, 5] {
        let (report, _directory) = run_once(&SCENARIO, &setting()?, seed).await?;
        if report.violations.iter().any(|violation| violation.promise == Promise::G3) {
            ensure!(report.outcome == Outcome::Fail, "it did not fail: {}", summary(&report, ""));
            return Ok(());
        }
        summaries.push_str(&summary(&report, ""));
    }
    bail!("a loss was not seen: {summaries}")
}

/// Returns the process IDs of the servers whose data directory is that of replica 1 below `place`.
fn find_first_replicas(place: &Path) -> Vec<u32> {
    let data = place.join("cp/replica-1").display().to_string();
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|process| process.file_name().to_str()?.parse::<u32>().ok());
    let is_one = |pid: &u32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        line.contains(" server ") && line.contains(&data)
    };
    pids.filter(is_one).collect()
}

/// A replica is killed without the scenario's knowledge.
///
/// The program `chaos` prints FAIL with the broken promise and the command that repeats the run, exits with 1, and
/// keeps logs, data directories and the clients' history of requests.
#[test]
fn a_broken_promise_is_reported_and_kept() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let place = directory.path().join("calm-4");

    let mut program = Command::new(env!("CARGO_BIN_EXE_chaos"));
    program.args(["--scenario", "calm", "--seed", "4", "--rate", "80", "--out"]).arg(directory.path());
    program.env("QUILTD_BIN", binary::quiltd()?).env("QUILTD_FAULT_SHIM", binary::shim()?);
    let mut program = program.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;

    let mut output = String::new();
    let mut killed = false;
    for line in BufReader::new(program.stderr.take().context("standard error is piped")?).lines() {
        let line = line?;
        if !killed && line.contains("warming up: no fault") {
            for pid in find_first_replicas(&place) {
                cluster_tests::process::signal(pid, Signal::KILL)?;
                killed = true;
            }
        }
        output.push_str(&line);
        output.push('\n');
    }

    let done = program.wait_with_output()?;
    let status = done.status;
    ensure!(killed, "no replica was found: {output}");
    ensure!(status.code() == Some(1), "{status}: {output}");
    for expected in [
        "FAIL  calm seed 4",
        "G20 no replica stops by itself: replica 1 ended by itself",
        "again: ./scripts/chaos --scenario calm --seed 4 --replicas 3 --rate 80\n",
        &format!("kept: {}\n", place.canonicalize()?.display()),
        &format!("chart: {}\n", place.with_extension("svg").canonicalize()?.display()),
    ] {
        ensure!(output.contains(expected), "\"{expected}\" is missing: {output}");
    }

    let verdict = String::from_utf8_lossy(&done.stdout);
    let broken = "…\nG20 a majority serves, and all replicas recover 1 FAIL\n…";
    ensure!(pages::matches_output(broken, &verdict), "{verdict}");

    for kept in ["replica-1.log", "cp/replica-1/state", "cp/replica-3/log", "history.jsonl"] {
        let about = fs::metadata(place.join(kept)).with_context(|| kept.to_owned())?;
        ensure!(about.is_dir() || about.len() > 0, "{kept} is empty");
    }

    let report: serde_json::Value = serde_json::from_slice(&fs::read(directory.path().join("report.json"))?)?;
    ensure!(report["outcome"] == "fail", "{}", report["outcome"]);
    ensure!(report["runs"][0]["seed"] == 4, "{}", report["outcome"]);
    Ok(())
}

/// A run that cannot start is void: the program exits with 3 and prints the reason and the command that repeats it.
#[test]
fn a_void_run_is_reported() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut program = Command::new(env!("CARGO_BIN_EXE_chaos"));
    program.args(["--scenario", "upgrade-rolling", "--out"]).arg(directory.path());
    program.env("QUILTD_BIN", binary::quiltd()?).env("QUILTD_FAULT_SHIM", binary::shim()?);

    let done = program.output()?;
    let output = String::from_utf8_lossy(&done.stderr);
    ensure!(done.status.code() == Some(3), "{}: {output}", done.status);

    for expected in
        ["void  upgrade-rolling seed 1", "--previous PATH", "again: ./scripts/chaos --scenario upgrade-rolling"]
    {
        ensure!(output.contains(expected), "\"{expected}\" is missing: {output}");
    }
    ensure!(!output.contains("kept:"), "nothing was begun: {output}");
    Ok(())
}

/// Runs a scenario that must be void, and returns the reasons.
async fn void(scenario: &'static Scenario, setting: &Setting) -> Result<Vec<Void>> {
    let (report, directory) = run_once(scenario, setting, SEED).await?;
    let place = directory.path().join("run");
    ensure!(report.outcome == Outcome::Void, "it is not void: {}", summary(&report, ""));
    ensure!(report.kept.as_ref() == Some(&place), "its logs are not kept");
    ensure!(place.join("replica-1.log").exists(), "its logs are not kept");
    Ok(report.void)
}

/// A fault without effect makes the run void. Here the "full" disk still has more free space than is ever written.
#[tokio::test(flavor = "multi_thread")]
async fn a_fault_without_effect_is_void() -> Result<()> {
    const ROOMY: Phase = Phase {
        faults: &[Fault::Disk(Target::Follower, DiskFault::Full(1 << 40))],
        hold_ms: 300..400,
        calm_ms: 300..400,
    };
    static SCENARIO: Scenario = Scenario {
        name: "roomy",
        shows: "A full disk that is not full.",
        work: Work::Objects,
        phases: &[ROOMY],
        promises: &[],
        arguments: &[],
        replicas: None,
    };

    let why = void(&SCENARIO, &setting()?).await?;
    ensure!(why == [Cause::NoEffect.explain("full disk of a follower: no writes refused")], "{why:?}");
    Ok(())
}

/// Faults of disks are injected by a preloaded library, the shim. Without it, as in a statically linked binary, a run
/// with such faults is void.
#[tokio::test(flavor = "multi_thread")]
async fn processes_without_the_shim_are_void() -> Result<()> {
    static SCENARIO: Scenario = LYING_DISK;
    // In place of the shim, preload the C library, which every process has loaded anyway.
    let maps = fs::read_to_string("/proc/self/maps")?;
    let libraries = maps.lines().filter_map(|line| line.split_whitespace().nth(5));
    let other = libraries.into_iter().find(|path| path.contains("libc.so")).context("a C library")?;
    let setting = Setting { shim: Some(PathBuf::from(other)), ..setting()? };

    let why = void(&SCENARIO, &setting).await?;
    ensure!(matches!(why[..], [Void { cause: Cause::MissingTool, .. }]), "{why:?}");
    ensure!(why[0].detail.contains("runs without the fault shim: is the binary linked statically?"), "{why:?}");

    // The program `chaos` finds out that the shim is not loaded before it begins a run.
    let out = tempfile::tempdir()?;
    let mut program = Command::new(env!("CARGO_BIN_EXE_chaos"));
    program.args(["--scenario", "disk-full", "--out"]).arg(out.path());
    let printed = program.env("QUILTD_BIN", binary::quiltd()?).env("QUILTD_FAULT_SHIM", other).output()?.stdout;
    let printed = String::from_utf8(printed)?;
    ensure!(pages::matches_output("NOT RUN  disk-full: cannot inject … linked statically?", &printed), "{printed}");
    Ok(())
}

/// Makes a test of each scenario. `gate` lists the scenarios that run by default, one for each kind of fault. `night`
/// lists further variants, which only `./scripts/test --long` runs.
macro_rules! scenario_tests {
    (gate: [$($test:ident,)*], night: [$($variant:ident,)*],) => {
        mod scenario {
            $(#[tokio::test(flavor = "multi_thread")]
            async fn $test() -> anyhow::Result<()> {
                super::expect_pass(stringify!($test)).await
            })*

            $(#[tokio::test(flavor = "multi_thread")]
            #[ignore = "a further variant: ./scripts/test --long chaos::"]
            async fn $variant() -> anyhow::Result<()> {
                super::expect_pass(stringify!($variant)).await
            })*
        }
    };
}

scenario_tests! {
    gate: [
        kill_leader, kill_all, kill_leader_quilt, kill_leader_rollout, power_cut_torn, pause_leader, restart_rolling,
        cut_leader, cut_to_leader, cut_bridge, outage_of_one, outage_of_majority, address_changed, links_slow,
        links_reset, links_corrupt, clients_reset, clients_stalled, sync_fails_on_leader, disk_full, disk_stalls_leader,
        disk_sick_leader, clock_jumps, rot_in_state, rot_in_log, rot_in_logs_of_two, rot_everywhere, members_transfer,
        members_replaced, members_join_full, members_abandoned, absence, backups, slow_and_power_cut, links_of_leader,
    ],
    night: [
        calm, kill_majority, power_cut_all, power_cut_leader, power_cut_quilt, pause_majority, pause_leader_rollout,
        restart_all, cut_from_leader, cut_masks, cut_leader_rollout, firewall_outbound, links_half_closed,
        clients_reset_quilt, clients_corrupt, sync_fails_on_follower, disk_slow_leader, clock_drifts, clock_frozen,
        rot_in_logs, rot_in_states, members_grow, members_demoted, pause_and_kill, cut_and_jump, rolling_under_loss,
        lasting_slow_leader, lasting_far_five, lasting_narrow, lasting_mtu, lasting_hung_disk, lasting_stalled_leader,
        lasting_full_follower, lasting_reverted_vote,
    ],
}
