//! The recovery after the faults of a chaos run: removes all faults, restarts stopped replicas, and checks that writes
//! succeed again and that all replicas reach the same state.

use std::time::{Duration, Instant};

use anyhow::Result;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde::Serialize;
use serde_json::json;

use super::run::Limits;
use crate::client::CONFIG_MAPS;
use crate::cluster::Cluster;
use crate::oracle::{Promise, Violation};
use crate::process::{Process, ProcessState};
use crate::starvation::{Canary, within};

/// The interval at which writes are sent until one is acknowledged. Earlier attempts keep running and still count.
const RESEND_INTERVAL: Duration = Duration::from_millis(250);
/// The pause after a refused write.
const REFUSAL_PAUSE: Duration = Duration::from_millis(10);

/// How long recovery took.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Settled {
    /// The time until a write was acknowledged.
    pub writes_ms: Option<u64>,
    /// The part of that time in which the replicas were only waiting for the CPU or the disk of an overloaded host.
    pub withheld_ms: u64,
    /// The time until every replica served.
    pub serving_ms: Option<u64>,
    /// The time until all replicas had the same state hash, after the load had ended.
    pub equal_ms: Option<u64>,
}

fn millis_since(since: Instant) -> u64 {
    in_millis(since.elapsed())
}

fn in_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Removes all faults, and waits until a write succeeds and every replica serves. Adds a violation to `found` for what
/// takes too long.
pub(super) async fn recover(cluster: &mut Cluster, limits: Limits, found: &mut Vec<Violation>) -> Result<Settled> {
    cluster.network().heal();
    for id in cluster.ids() {
        if let Ok(shim) = cluster.shim(id) {
            shim.heal()?;
        }
        match cluster.process(id)?.state() {
            ProcessState::Absent => cluster.restart(id)?,
            ProcessState::Paused => cluster.resume(id)?,
            ProcessState::Running => {}
        }
    }

    let canary = Canary::start(cluster.directory(), &cluster.pids())?;
    let begun = Instant::now();
    let mut settled = Settled::default();
    let written = wait_for_write(cluster, limits, &canary).await;
    let took = begun.elapsed();
    let withheld = canary.withheld(&cluster.pids());
    settled.withheld_ms = in_millis(took.saturating_sub(withheld.discount_short(took)));

    match written {
        Ok(()) => {
            settled.writes_ms = Some(in_millis(took));
            if withheld.discount_short(took) > limits.writes {
                let explanation = format!(
                    "the first write after the faults took {took:?}, not {:?}; the host withheld {withheld} of it",
                    limits.writes
                );
                add_violation(found, "writes flow again in time", explanation);
            }
        }
        Err(why) => add_violation(found, "writes flow again", format!("{why:#}")),
    }

    // Do not wait for a replica that has exited meanwhile. The caller checks the processes, and reports that exit.
    let serve = within(limits.equal, cluster, "every replica serves", || async {
        for id in cluster.ids().into_iter().filter(|id| cluster.process(*id).is_ok_and(Process::is_alive)) {
            cluster.check_ready(id).await?;
        }
        Ok(())
    });
    match serve.await {
        Ok(()) => settled.serving_ms = Some(millis_since(begun)),
        Err(why) => add_violation(found, "every replica serves again", format!("{why:#}")),
    }

    Ok(settled)
}

/// Waits until all replicas have the same state hash. Adds a violation to `found` if they do not get there.
pub(super) async fn equal(cluster: &Cluster, limits: Limits, settled: &mut Settled, found: &mut Vec<Violation>) {
    let begun = Instant::now();
    match within(limits.equal, cluster, "all replicas have one hash", || cluster.check_same_state()).await {
        Ok(()) => settled.equal_ms = Some(millis_since(begun)),
        Err(why) => add_violation(found, "all replicas become equal", format!("{why:#}")),
    }
}

/// Whether a replica with a damaged state asked all other replicas for a copy, and their states were damaged as well.
pub(super) fn no_copy_is_intact(cluster: &Cluster) -> bool {
    let cannot_send = |id: &u16| {
        cluster.log(*id).is_ok_and(|log| {
            let mut refusals =
                log.lines().filter(|line| line.contains("could not send this replica's state to a peer"));
            refusals.any(|line| line.contains("Corruption"))
        })
    };

    let ids = cluster.ids();
    ids.iter().filter(|id| cannot_send(id)).count() + 1 >= ids.len()
}

fn add_violation(found: &mut Vec<Violation>, check: &str, explanation: String) {
    found.push(Violation::new(Promise::G20, check, explanation));
}

/// Waits until any replica acknowledges a write.
async fn wait_for_write(cluster: &Cluster, limits: Limits, canary: &Canary) -> Result<()> {
    let begun = Instant::now();
    let mut under_way = FuturesUnordered::new();
    let mut refusal = None;
    let mut again = tokio::time::interval(RESEND_INTERVAL);

    loop {
        tokio::select! {
            Some(answer) = under_way.next() => match answer {
                Ok(()) => return Ok(()),
                Err(error) => refusal = Some(error),
            },
            _ = again.tick() => under_way.extend(cluster.running().into_iter().map(|id| write(cluster, id))),
        }

        let withheld = canary.withheld(&cluster.pids());
        if withheld.discount_long(begun.elapsed()) > limits.give_up {
            let why = refusal.unwrap_or_else(|| anyhow::anyhow!("no replica answers"));
            let took = begun.elapsed();
            return Err(
                why.context(format!("no write was acknowledged in {took:?}, of which the host withheld {withheld}"))
            );
        }
    }
}

/// Sends one write to one replica.
async fn write(cluster: &Cluster, id: u16) -> Result<()> {
    let body = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "generateName": "flows-" } });
    let answer = cluster.admin(id)?.post(CONFIG_MAPS, &body).await?.expect(201);
    if answer.is_err() {
        // The pause avoids a tight loop, since a refusal may come at once.
        tokio::time::sleep(REFUSAL_PAUSE).await;
    }
    answer.map(drop)
}
