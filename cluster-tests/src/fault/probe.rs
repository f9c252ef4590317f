//! [`Probe`]: a client that writes all the time during a fault, and repeats a failed request once through another
//! replica. A write that fails both times counts as an outage.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tokio::task::JoinHandle;

use super::{Cause, Obligation, Proof, TIMEOUT};
use crate::client::{CONFIG_MAPS, Client};
use crate::cluster::Cluster;
use crate::oracle::Promise;
use crate::starvation::Withheld;

/// The label of the probe's objects.
const LABEL: &str = "probe";
/// The pause between two writes.
const PAUSE: Duration = Duration::from_millis(50);
/// The time limit of a write. It is long, since a replica holds a write while a leader is elected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);

/// A write that fails within this time counts against quiltd even if the host was overloaded.
const PROMPT_ERROR_TIME: Duration = Duration::from_secs(5);

/// The results of a probe's writes.
#[derive(Debug, Clone, Default)]
pub(super) struct Seen {
    /// When each acknowledged write began, and how long it took.
    pub(super) took: Vec<(Instant, Duration)>,
    /// Writes that failed twice: how long that took, and the errors.
    pub(super) failed: Vec<(Duration, String)>,
    /// The number of writes that were repeated.
    pub(super) repeated: u64,
}

impl Seen {
    /// Returns the p99 latency of the writes that began at or after `since`.
    pub(super) fn p99_since(&self, since: Instant) -> Option<Duration> {
        let mut took: Vec<Duration> =
            self.took.iter().filter(|(began, _)| *began >= since).map(|(_, took)| *took).collect();
        took.sort_unstable();
        took.get(took.len() * 99 / 100).copied()
    }

    /// Adds the writes that failed twice to the fault's report, `proof`. They break the guarantee `promise`, unless
    /// they waited for long because the host starved the replicas of CPU or disk time. The run is then void: it proves
    /// nothing.
    pub(super) fn add_failures(
        &self,
        mut proof: Proof,
        promise: Promise,
        check: &str,
        withheld: Withheld,
        lasted: Duration,
    ) -> Proof {
        let excused = |took: Duration| withheld.starved(lasted) && took > PROMPT_ERROR_TIME;
        let (late, broken): (Vec<_>, Vec<_>) = self.failed.iter().partition(|(took, _)| excused(*took));

        if let Some((took, first)) = late.first() {
            let count = late.len();
            proof.void.push(Cause::BusyHost.explain(format!(
                "{count} writes failed twice on a host that withheld {withheld}, the first after {took:?}: {first}"
            )));
        }

        match broken.first() {
            Some((took, first)) => {
                let count = broken.len();
                let explanation = format!(
                    "{count} writes failed twice, the first after {took:?}: {first}; the host withheld {withheld}"
                );
                proof.broken(promise, check, explanation)
            }
            None => proof,
        }
    }
}

#[derive(Debug)]
pub(super) struct Probe {
    seen: Arc<Mutex<Seen>>,
    task: JoinHandle<()>,
}

impl Probe {
    /// Starts to write through these replicas, round robin.
    pub(super) fn start(cluster: &Cluster, ids: &[u16]) -> Result<Self> {
        let clients = ids.iter().map(|id| cluster.admin(*id)).collect::<Result<Vec<Client>>>()?;
        ensure!(clients.len() > 1, "a client that may try again needs two replicas");

        let seen: Arc<Mutex<Seen>> = Arc::default();
        let shared = Arc::clone(&seen);
        let task = tokio::spawn(async move {
            for turn in 0..=usize::MAX {
                let began = Instant::now();
                let first = write(&clients[turn % clients.len()]).await;
                let again = match &first {
                    Ok(()) => None,
                    Err(_) => Some(write(&clients[(turn + 1) % clients.len()]).await),
                };
                record_write(&shared, began, first, again);
                tokio::time::sleep(PAUSE).await;
            }
        });
        Ok(Self { seen, task })
    }

    pub(super) fn stop(self) -> Seen {
        self.task.abort();
        self.seen.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

fn record_write(seen: &Mutex<Seen>, began: Instant, first: Result<()>, again: Option<Result<()>>) {
    let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
    seen.repeated += u64::from(again.is_some());
    match (first, again) {
        (Err(first), Some(Err(second))) => {
            seen.failed.push((began.elapsed(), format!("{first:#}, and then {second:#}")));
        }
        _acknowledged => seen.took.push((began, began.elapsed())),
    }
}

async fn write(client: &Client) -> Result<()> {
    let metadata = json!({ "generateName": "probe-", "labels": { LABEL: "" } });
    let body = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata });
    tokio::time::timeout(WRITE_TIMEOUT, client.post(CONFIG_MAPS, &body))
        .await
        .context("no answer")??
        .expect(201)
        .map(drop)
}

/// Deletes the probe's objects, which would pile up in a long run with thousands of faults.
pub(super) async fn clear(cluster: &Cluster, ids: &[u16]) -> Result<()> {
    let all = format!("{CONFIG_MAPS}?labelSelector={LABEL}");
    let client = cluster.admin(*ids.first().context("a replica")?)?;

    let obligation = Obligation::start(cluster, TIMEOUT, Promise::G20, "a majority serves under the fault")?;
    obligation.finish(async { client.delete(&all).await?.expect(200).map(drop) }).await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A write that fails twice breaks the promise. One that waited for long does so only if the host was not starved.
    #[test]
    fn a_starved_host_excuses_what_took_long() {
        let seconds = Duration::from_secs;
        let failed = |took| Seen { failed: vec![(seconds(took), "503".into())], ..Seen::default() };
        let busy = Withheld { ran: seconds(1), waited: seconds(9), disk: Duration::ZERO };
        let judged =
            |seen: &Seen, withheld| seen.add_failures(Proof::default(), Promise::G16, "x", withheld, seconds(60));

        assert_eq!(judged(&failed(20), Withheld::default()).broken.len(), 1);
        assert_eq!(judged(&failed(1), busy).broken.len(), 1);

        let late = judged(&failed(20), busy);
        assert_eq!(late.broken.len(), 0);
        assert_eq!(late.void.len(), 1);

        assert!(judged(&Seen::default(), busy).void.is_empty());
    }
}
