//! The long measurements of the key-value store's benchmark.
//!
//! They are the memory after a million writes and after half as many more, unnecessary elections, the start of a server
//! with a gigabyte of data, idle watches, and idle servers.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::task::JoinSet;

use super::case::Case;
use super::client::{Changes, Client};
use super::load::{self, Spec, Work};
use super::run::Plan;
use super::servers::Servers;
use super::slices::{Load, Slices, slice, spec};
use super::usage;

/// The number of writes before the first measurement of memory.
const WRITES: u64 = 1_000_000;
/// The number of writes before the second measurement.
const MORE_WRITES: u64 = 1_500_000;
/// The number of keys. There are ten times as many writes as keys, so that most of them replace a value.
const KEYS: u64 = 100_000;
/// The number of keys for a gigabyte, in values of a kibibyte.
const COLD_KEYS: u64 = 1_000_000;
/// A long load is run in parts (slices) of this length.
const SLICE: Duration = Duration::from_secs(20);
/// The time limit for the start of a server.
const START_LIMIT: Duration = Duration::from_secs(120);
/// The time for which idle servers are measured.
const IDLE: Duration = Duration::from_secs(15);
/// A pause after a start or after opening watches.
const REST: Duration = Duration::from_secs(3);

/// Idle watches get only one connection where the same number of clients in other measurements would get this many.
const WATCHES_SHARE: usize = 10;

const KIB: f64 = 1_024.0;

/// The results of a long load.
#[derive(Clone, Copy, Debug)]
pub struct Soaked {
    /// The memory of the largest server after a million writes, in MiB.
    pub resident: f64,
    /// The memory of the largest server after half as many more writes, in MiB.
    pub resident_later: f64,
    /// The number of Raft terms that passed during the load.
    pub elections: f64,
}

fn resident_mib(servers: &Servers) -> Result<f64> {
    Ok(usage::rss_kib(&servers.pids())?.into_iter().max().unwrap_or(0) as f64 / KIB)
}

/// Writes one and a half million times, as fast as all clients can.
pub async fn soak(plan: &Plan, servers: &Servers, case: &Case) -> Result<Soaked> {
    let before = servers.term().await?;
    let mut done = 0;
    let mut resident = None;
    for number in 0.. {
        let long = Slices { length: SLICE, keys: KEYS, ..plan.slices.clone() };
        let result = slice(&spec(&long, &Load::keys(servers, Work::Put), case, number).await?).await?;
        ensure!(result.done > 0, "no write succeeded: {:?}", result.error);
        done += result.done;
        if done >= WRITES && resident.is_none() {
            resident = Some(resident_mib(servers)?);
        }
        if done >= MORE_WRITES {
            break;
        }
    }

    let elections = servers.term().await?.saturating_sub(before) as f64;
    Ok(Soaked {
        resident: resident.context("a million writes come before a million and a half")?,
        resident_later: resident_mib(servers)?,
        elections,
    })
}

/// Fills the servers with a gigabyte, kills a follower, and returns how long it takes until it serves again, in
/// milliseconds.
pub async fn cold_start(plan: &Plan, servers: &mut Servers, case: &Case) -> Result<f64> {
    let filling = Slices { keys: COLD_KEYS, ..plan.slices.clone() };
    let result = slice(&spec(&filling, &Load::keys(servers, Work::Fill), case, 0).await?).await?;
    ensure!(result.done == COLD_KEYS, "only {} of {COLD_KEYS} keys were written: {:?}", result.done, result.error);

    let leader = servers.settled().await?;
    let follower = (leader + 1) % servers.dial()?.servers.len();
    servers.process(follower)?.kill().await?;

    let began = Instant::now();
    servers.process(follower)?.start()?;
    tokio::time::timeout(START_LIMIT, servers.serving(follower)).await.context("it does not start")??;
    let took = began.elapsed();

    servers.settled().await?;
    Ok(took.as_secs_f64() * 1_000.0)
}

/// The resource usage of idle servers.
#[derive(Clone, Copy, Debug)]
pub struct Idle {
    /// The mean CPU usage of a server, in percent of one CPU.
    pub cpu: f64,
    /// The memory of the largest server, in MiB.
    pub resident: f64,
}

/// Measures servers before any load.
pub async fn idle(servers: &Servers) -> Result<Idle> {
    tokio::time::sleep(REST).await;
    let pids = servers.pids();
    let began = Instant::now();
    let before = usage::of(&servers.pids())?;
    tokio::time::sleep(IDLE).await;

    let used = Duration::from_micros((usage::of(&pids)? - before).cpu_us);
    let cpu = 100.0 * used.div_duration_f64(began.elapsed()) / pids.len() as f64;
    Ok(Idle { cpu, resident: resident_mib(servers)? })
}

/// Returns the memory of one idle watch over all servers, in KiB. Many watches share a connection, so that TLS costs
/// next to nothing. An equal number of watches is opened first, so that memory which is only needed once does not
/// count.
pub async fn idle_watch(plan: &Plan, servers: &Servers, case: &Case) -> Result<f64> {
    let spec: Spec = spec(&plan.slices, &Load::keys(servers, Work::Fanout), case, 0).await?;
    let connections = load::connections(&spec, case.clients / WATCHES_SHARE).await?;
    let before = open_watches(&connections, case).await?;

    let sum = || -> Result<u64> { Ok(usage::rss_kib(&spec.pids)?.into_iter().sum()) };
    let without = sum()?;
    let measured = open_watches(&connections, case).await?;
    let with = sum()?;

    drop((before, measured));
    Ok(with.saturating_sub(without) as f64 / case.clients as f64)
}

/// Opens as many watches as the case has clients, and waits until the servers are idle.
async fn open_watches(connections: &[Client], case: &Case) -> Result<Vec<Changes>> {
    let mut opening = JoinSet::new();
    for number in 0..case.clients {
        let mut client = connections[number % connections.len()].clone();
        let key = load::key(case.value_bytes, number as u64);
        opening.spawn(async move { client.watch(key).await });
    }

    let mut watches = Vec::with_capacity(case.clients);
    while let Some(watch) = opening.join_next().await {
        watches.push(watch??);
    }

    tokio::time::sleep(REST).await;
    Ok(watches)
}
