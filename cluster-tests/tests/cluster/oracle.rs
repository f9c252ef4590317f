//! Tests a real cluster with the *oracle*, which checks a recorded history of requests against the API's consistency
//! promises. Clients of all kinds use three replicas while the leader is killed. The checked items are counted, since a
//! verdict over an empty history would prove nothing.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Shape};
use cluster_tests::oracle::Counts;
use cluster_tests::wait::until;
use cluster_tests::workload::{Kind, Load, Mix, Targets};
use cluster_tests::{history, oracle, workload};

/// The shortest time for which clients work before the leader is killed, and after it.
const HALF: Duration = Duration::from_secs(5);
/// The fewest requests that must be acknowledged before the leader is killed, and after its restart.
const ACKNOWLEDGED_MIN: u64 = 50;

/// Waits until [`ACKNOWLEDGED_MIN`] more requests than `before` are acknowledged.
async fn wait_for_requests(load: &Load, before: u64) -> Result<()> {
    until("requests are acknowledged", || async {
        let ended = load.ended();
        ensure!(ended.acknowledged >= before + ACKNOWLEDGED_MIN, "{ended:?}, {:?}", load.latency());
        Ok(())
    })
    .await
}

/// Fails unless the oracle has checked enough of everything.
fn ensure_enough(counts: &Counts) -> Result<()> {
    for (what, seen, least) in [
        ("requests", counts.operations, 250),
        ("writes", counts.writes, 80),
        ("latest reads", counts.reads, 60),
        ("lists", counts.lists, 20),
        ("events", counts.events, 800),
        ("bookmarks", counts.bookmarks, 5),
        ("connections of watches", counts.connections, 25),
        ("changes", counts.changes, 80),
        ("registrations", counts.joins, 3),
        ("revisions with invariants", counts.invariants, 10),
    ] {
        ensure!(seen >= least, "only {seen} {what} were checked, not {least}: {counts:#?}");
    }

    Ok(())
}

/// Kubernetes and Quilt clients work until there is enough to check, and the leader is killed in the middle and
/// restarted. No promise is broken. The history gives the same verdict when it is read back from its file.
#[tokio::test(flavor = "multi_thread")]
async fn promises_are_kept_through_a_leader_kill() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let mix = Mix { parts: vec![(Kind::Kubernetes, 40.0), (Kind::Quilt, 8.0)], ..Mix::kubernetes(0.0) };
    let load = workload::start(Targets::direct(&cluster), mix, 20).await?;
    tokio::time::sleep(HALF).await;
    wait_for_requests(&load, 0).await.context("before the fault")?;

    let leader = cluster.leader().await?;
    let killed_at = Instant::now();
    cluster.kill(leader).await?;
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.recover(&[leader]).await?;

    wait_for_requests(&load, load.ended().acknowledged).await.context("after the fault")?;
    tokio::time::sleep(HALF.saturating_sub(killed_at.elapsed())).await;
    until("there is enough to check", || async { ensure_enough(&oracle::check(&load.snapshot()).counts) }).await?;

    let ended = load.ended();
    let history = load.stop().await;
    let verdict = oracle::check(&history);
    println!("{ended:?}\n{verdict}{:#?}", verdict.counts);

    let file = cluster.directory().join("history.jsonl");
    history::save(&history, &file)?;
    ensure!(verdict.passed(), "promises were broken; the history is {}\n{verdict}", file.display());
    ensure!(oracle::check(&history::load(&file)?) == verdict, "the loaded history gives another verdict");

    ensure!(ended.shed == 0, "steps were left out: {ended:?}");
    ensure_enough(&verdict.counts)?;

    cluster.passed();
    Ok(())
}
