//! Checks a history of requests and answers against the API's consistency guarantees. The history is read from a file,
//! or recorded from a new cluster under load whose leader is killed every few seconds.
//!
//! `oracle FILE` or `oracle --mix full --rate 100 --seconds 20 --kill 6 --seed 7 --keep FILE`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Parser;
use cluster_tests::cluster::{Cluster, Shape};
use cluster_tests::workload::{self, Mix, Targets};
use cluster_tests::{history, oracle};

#[derive(Debug, Parser)]
struct Arguments {
    /// The history to check. Without it one is recorded.
    file: Option<PathBuf>,
    /// The kind of load: kubernetes, quilt, rollout or full.
    #[arg(long, default_value = "kubernetes")]
    mix: String,
    /// Client actions per second. One action is, for example, a read followed by an update.
    #[arg(long, default_value_t = 60.0)]
    rate: f64,
    /// How long the load runs.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Seconds between two kills of the leader; 0 = never.
    #[arg(long, default_value_t = 0)]
    kill: u64,
    /// Kill all replicas instead of the leader.
    #[arg(long)]
    all: bool,
    /// Pause the leader for three seconds (SIGSTOP) instead of killing it.
    #[arg(long)]
    pause: bool,
    /// Split the history into parts of this many seconds, and check each part when it ends; 0 = a single part.
    #[arg(long, default_value_t = 0)]
    part: u64,
    /// The number of agents.
    #[arg(long, default_value_t = 0)]
    agents: u16,
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Where to save the history.
    #[arg(long)]
    keep: Option<PathBuf>,
}

#[tokio::main]
#[expect(clippy::print_stdout, reason = "it is a command")]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let verdict = match &arguments.file {
        Some(file) => {
            let history = history::load(file)?;
            let started = Instant::now();
            let verdict = oracle::check(&history);
            println!("checked in {:?}", started.elapsed());
            verdict
        }
        None => record(&arguments).await?,
    };

    println!("{verdict}{:#?}", verdict.counts);
    ensure!(verdict.passed(), "promises were broken");
    Ok(())
}

/// Runs a cluster under load and faults, and returns the verdict on its history.
#[expect(clippy::print_stdout, reason = "it is a command")]
async fn record(arguments: &Arguments) -> Result<oracle::Verdict> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: arguments.agents }).await?;
    let mix = Mix::named(&arguments.mix, arguments.rate)?;
    let load = workload::start(Targets::direct(&cluster), mix, arguments.seed).await?;

    let started = Instant::now();
    let mut last_fault = Instant::now();
    let mut last_part = Instant::now();
    let mut verdict = oracle::Verdict::default();
    while started.elapsed() < Duration::from_secs(arguments.seconds) {
        tokio::time::sleep(Duration::from_secs(1)).await;
        println!("{:?} {:.0}/s {:?}", started.elapsed(), load.rate(), load.latency());

        if arguments.kill > 0 && last_fault.elapsed() > Duration::from_secs(arguments.kill) {
            inject_fault(&mut cluster, arguments).await?;
            last_fault = Instant::now();
        }

        if arguments.part > 0 && last_part.elapsed() > Duration::from_secs(arguments.part) {
            judge(&load.cut().await?, arguments, &mut verdict)?;
            last_part = Instant::now();
        }
    }

    println!("{:?}", load.ended());
    judge(&load.stop().await, arguments, &mut verdict)?;

    if verdict.passed() {
        cluster.passed();
    }
    Ok(verdict)
}

/// Pauses or kills the leader, or kills all replicas, and lets them continue or restart.
async fn inject_fault(cluster: &mut Cluster, arguments: &Arguments) -> Result<()> {
    let leader = cluster.leader().await?;
    if arguments.pause {
        cluster.pause(leader)?;
        tokio::time::sleep(Duration::from_secs(3)).await;
        return cluster.resume(leader);
    }

    let killed = if arguments.all { cluster.ids() } else { vec![leader] };
    cluster.kill_all(&killed).await?;
    tokio::time::sleep(Duration::from_secs(1)).await;

    for id in &killed {
        cluster.restart(*id)?;
    }
    for id in &killed {
        cluster.wait_ready(*id).await?;
    }
    Ok(())
}

/// Checks one part of the history, and merges the result into `verdict`.
#[expect(clippy::print_stdout, reason = "it is a command")]
fn judge(history: &history::History, arguments: &Arguments, verdict: &mut oracle::Verdict) -> Result<()> {
    let started = Instant::now();
    let found = oracle::check(history);
    println!("checked in {:?}: {} violations {:?}", started.elapsed(), found.violations.len(), history.notes);

    // Stop overwriting the file once an earlier part has had a violation, so that the file keeps the first such part.
    if let Some(keep) = &arguments.keep
        && verdict.passed()
    {
        history::save(history, keep)?;
    }

    verdict.merge(found);
    Ok(())
}
