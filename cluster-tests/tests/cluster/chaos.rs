//! Chaos scenarios with a fixed seed each: real processes under named faults, checked by what their clients saw.
//! `./scripts/chaos` runs all scenarios, these are one of each kind.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, bail, ensure};
use cluster_tests::binary;
use cluster_tests::chaos::progress::Board;
use cluster_tests::chaos::report::summary;
use cluster_tests::chaos::run::{Limits, Outcome, Setting, run};
use cluster_tests::chaos::scenario::{LYING_DISK, Phase, Scenario, Work, named};
use cluster_tests::fault::{DiskFault, Fault, Target};
use cluster_tests::oracle::Promise;
use rustix::process::{Pid, Signal, kill_process};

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
    })
}

async fn pass(names: &[&str]) -> Result<()> {
    pass_with(names, SEED).await
}

async fn pass_with(names: &[&str], seed: u64) -> Result<()> {
    let setting = setting()?;
    let mut bad = Vec::new();
    for name in names {
        let scenario = named(name).ok_or_else(|| anyhow::anyhow!("no scenario is called {name}"))?;
        let directory = tempfile::Builder::new().prefix("quiltd-chaos-").tempdir()?;
        let place = directory.path().join("run");
        let report = run(scenario, &setting, seed, place, Arc::new(Mutex::new(Board::default()))).await;
        let text = summary(&report, &format!("./scripts/chaos --scenario {name} --seed {seed} --rate 80"));
        #[expect(clippy::print_stdout, reason = "a failing test shows what every run of it came to")]
        {
            print!("{text}");
        }
        if report.outcome != Outcome::Pass {
            let _kept = directory.keep();
            bad.push(text);
        }
    }
    ensure!(bad.is_empty(), "{}", bad.join("\n"));
    Ok(())
}

/// A disk acknowledges syncs that it does not do, and the power fails. Acknowledged writes are lost, and the run fails
/// for that. With these seeds the power fails 60 to 200 ms after the first false sync. A run in which clients still wait
/// for all that is lost shows nothing, so the next seed is tried.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_write_fails_the_run() -> Result<()> {
    static SCENARIO: Scenario = LYING_DISK;
    let mut summaries = String::new();
    for seed in [7, 4, 3, 5] {
        let directory = tempfile::tempdir()?;
        let place = directory.path().join("run");
        let report = run(&SCENARIO, &setting()?, seed, place, Arc::new(Mutex::new(Board::default()))).await;
        if report.violations.iter().any(|violation| violation.promise == Promise::G3) {
            ensure!(report.outcome == Outcome::Fail, "it did not fail: {}", summary(&report, ""));
            return Ok(());
        }
        summaries.push_str(&summary(&report, ""));
    }
    bail!("a loss was not seen: {summaries}")
}

/// The processes of replica 1 below this directory.
fn first_replicas(place: &Path) -> Vec<i32> {
    let data = place.join("cp/replica-1").display().to_string();
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|process| process.file_name().to_str()?.parse::<i32>().ok());
    let is_one = |pid: &i32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        line.contains(" server ") && line.contains(&data)
    };
    pids.filter(is_one).collect()
}

/// A replica ends without a fault. The program prints FAIL with the broken promise and the command that repeats the
/// run, exits with 1, and keeps logs, data directories and the history.
#[test]
fn a_broken_promise_is_reported_and_kept() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let place = directory.path().join("calm-4");
    let mut program = Command::new(env!("CARGO_BIN_EXE_chaos"));
    program.args(["--scenario", "calm", "--seed", "4", "--rate", "80", "--out"]).arg(directory.path());
    program.env("QUILTD_BIN", binary::quiltd()?).env("QUILTD_FAULT_SHIM", binary::shim()?);
    let mut program = program.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let (mut output, mut killed) = (String::new(), false);
    for line in BufReader::new(program.stderr.take().context("standard error is piped")?).lines() {
        let line = line?;
        if !killed && line.contains("warming up: no fault") {
            for pid in first_replicas(&place) {
                kill_process(Pid::from_raw(pid).context("a pid is positive")?, Signal::KILL)?;
                killed = true;
            }
        }
        output.push_str(&line);
        output.push('\n');
    }
    let status = program.wait()?;
    ensure!(killed, "no replica was found: {output}");
    ensure!(status.code() == Some(1), "{status}: {output}");
    for expected in [
        "FAIL  calm seed 4",
        "G20 no replica stops by itself: replica 1 ended by itself",
        "again: ./scripts/chaos --scenario calm --seed 4 --replicas 3 --rate 80\n",
        &format!("kept: {}\n", place.canonicalize()?.display()),
    ] {
        ensure!(output.contains(expected), "\"{expected}\" is missing: {output}");
    }
    for kept in ["replica-1.log", "cp/replica-1/state", "cp/replica-3/log", "history.jsonl"] {
        let about = fs::metadata(place.join(kept)).with_context(|| kept.to_owned())?;
        ensure!(about.is_dir() || about.len() > 0, "{kept} is empty");
    }
    let report: serde_json::Value = serde_json::from_slice(&fs::read(directory.path().join("report.json"))?)?;
    ensure!(report["outcome"] == "fail" && report["runs"][0]["seed"] == 4, "{}", report["outcome"]);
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

/// Runs a scenario that must be void, and returns the reason.
async fn void(scenario: &'static Scenario, setting: &Setting) -> Result<String> {
    let directory = tempfile::tempdir()?;
    let place = directory.path().join("run");
    let report = run(scenario, setting, SEED, place.clone(), Arc::new(Mutex::new(Board::default()))).await;
    ensure!(report.outcome == Outcome::Void, "it is not void: {}", summary(&report, ""));
    ensure!(report.kept.as_ref() == Some(&place) && place.join("replica-1.log").exists(), "its logs are not kept");
    Ok(report.void.join("\n"))
}

/// A full disk that has more space than is ever written: a fault without effect makes the run void.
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
    };
    let why = void(&SCENARIO, &setting()?).await?;
    ensure!(why == "full disk of a follower did not take effect: no writes refused", "{why}");
    Ok(())
}

/// Without the shim, as in a statically linked binary, faults of disks cannot be injected. A run with them is void.
#[tokio::test(flavor = "multi_thread")]
async fn processes_without_the_shim_are_void() -> Result<()> {
    static SCENARIO: Scenario = LYING_DISK;
    // Preload a library that every process has loaded anyway instead of the shim.
    let maps = fs::read_to_string("/proc/self/maps")?;
    let libraries = maps.lines().filter_map(|line| line.split_whitespace().nth(5));
    let other = libraries.into_iter().find(|path| path.contains("libc.so")).context("a C library")?;
    let setting = Setting { shim: Some(PathBuf::from(other)), ..setting()? };
    let why = void(&SCENARIO, &setting).await?;
    ensure!(why.contains("runs without the fault shim: is the binary linked statically?"), "{why}");
    Ok(())
}

/// Kills of the leader, of a majority and of all replicas, under Kubernetes and Quilt clients and running controllers.
#[tokio::test(flavor = "multi_thread")]
async fn kills() -> Result<()> {
    pass(&["calm", "kill-leader", "kill-majority", "kill-all", "kill-leader-quilt", "kill-leader-rollout"]).await
}

/// Power cuts, which lose what was not synced.
#[tokio::test(flavor = "multi_thread")]
async fn power_cuts() -> Result<()> {
    pass(&["power-cut-all", "power-cut-torn", "power-cut-leader", "power-cut-quilt"]).await
}

/// Paused processes and orderly restarts.
#[tokio::test(flavor = "multi_thread")]
async fn pauses_and_restarts() -> Result<()> {
    pass(&["pause-leader", "pause-majority", "pause-leader-rollout", "restart-rolling", "restart-all"]).await
}

/// Network partitions, in one direction or both.
#[tokio::test(flavor = "multi_thread")]
async fn cuts() -> Result<()> {
    pass(&["cut-leader", "cut-to-leader", "cut-from-leader", "cut-bridge", "cut-masks", "cut-leader-rollout"]).await
}

/// Bad links between replicas and to clients.
#[tokio::test(flavor = "multi_thread")]
async fn links() -> Result<()> {
    pass(&[
        "links-slow",
        "links-reset",
        "links-half-closed",
        "links-corrupt",
        "clients-reset",
        "clients-reset-quilt",
        "clients-stalled",
        "clients-corrupt",
    ])
    .await
}

/// Disks that fail, fill up or stall, and clocks that jump, drift or stop.
#[tokio::test(flavor = "multi_thread")]
async fn disks_and_clocks() -> Result<()> {
    pass(&[
        "sync-fails-on-leader",
        "sync-fails-on-follower",
        "disk-full",
        "disk-slow-leader",
        "disk-stalls-leader",
        "disk-sick-leader",
        "clock-jumps",
        "clock-drifts",
        "clock-frozen",
    ])
    .await
}

/// Corrupted files on one replica, on a majority and on all. They are repaired from intact copies, or by an operator
/// where there are none.
#[tokio::test(flavor = "multi_thread")]
async fn rot() -> Result<()> {
    pass(&["rot-in-state", "rot-in-log", "rot-in-logs", "rot-in-logs-of-two", "rot-in-states"]).await?;
    // With seed 1 no copy of the state is left intact, which makes the run void.
    pass_with(&["rot-everywhere"], 2).await
}

/// Membership changes, and a replica that is away for so long that it needs a snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn members() -> Result<()> {
    pass(&[
        "members-transfer",
        "members-replaced",
        "members-grow",
        "members-demoted",
        "members-abandoned",
        "absence",
        "backups",
    ])
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn pairs() -> Result<()> {
    pass(&["pause-and-kill", "cut-and-jump", "slow-and-power-cut", "rolling-under-loss"]).await
}
