//! The leader's disk is slow, but does not fail. It must hand over leadership once, and clients of the others must
//! notice nothing.

use std::time::{Duration, Instant};

use anyhow::Result;
use quilt_test_support::Rng;
use tokio::task::JoinHandle;

use super::probe::Probe;
use super::shim::Word;
use super::{Proof, Target, cut};
use crate::client::Client;
use crate::cluster::Cluster;
use crate::oracle::Promise;
use crate::starvation::Canary;

/// The longest time until another replica leads.
const MOVES: Duration = Duration::from_secs(10);
/// The longest wait for that, even on a starved host.
const MOVES_MAX: Duration = Duration::from_secs(60);
/// Elections in the first minute, and in each further one.
const ELECTIONS: u64 = 1;
/// What a leader logs when it hands over because of its disk.
const HANDS_OVER: &str = "the disk is slow: handing leadership over";
/// The p99 latency of writes through healthy replicas after the handover.
const P99: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct Sick {
    pub(super) id: u16,
    ms: u64,
    since: Instant,
    term: Option<u64>,
    delayed: u64,
    /// Such handovers before the fault.
    handed: usize,
    canary: Canary,
    probe: Probe,
    moved: JoinHandle<(Instant, u64)>,
}

impl Sick {
    pub(super) async fn begin(cluster: &Cluster, rng: &mut Rng, ms: u64) -> Result<Self> {
        let id = Target::Leader.one(cluster, rng).await?;
        let shim = cluster.loaded_shim(id)?;
        let term = cut::term(cluster).await;
        let delayed = shim.get(Word::SyncsDelayed)?;
        let healthy: Vec<u16> = cluster.running().into_iter().filter(|other| *other != id).collect();
        let probe = Probe::start(cluster, &healthy)?;
        let clients = healthy.iter().map(|id| cluster.admin(*id)).collect::<Result<Vec<Client>>>()?;
        let handed = handed_over(cluster)?;
        let canary = Canary::start(cluster.directory(), &cluster.pids())?;
        shim.slow_syncs(Duration::from_millis(ms))?;
        let since = Instant::now();
        let moved = tokio::spawn(moved(clients, id));
        Ok(Self { id, ms, since, term, delayed, handed, canary, probe, moved })
    }

    pub(super) async fn end(self, cluster: &Cluster) -> Result<Proof> {
        let Self { id, ms, since, term, delayed, handed, canary, probe, moved } = self;
        // It may still hand over in time.
        let moved = tokio::time::timeout(MOVES_MAX.saturating_sub(since.elapsed()), moved).await;
        let lasted = since.elapsed();
        let after = cut::term(cluster).await;
        let withheld = canary.withheld(&cluster.pids());
        let seen = probe.stop();
        let mut proof = Proof::counted(cluster.shim(id)?.get(Word::SyncsDelayed)? - delayed, "syncs delayed");
        cluster.shim(id)?.heal()?;
        proof.took.push(format!("in {lasted:?} the host withheld {withheld}"));
        let Ok(Ok((moved, to))) = moved else {
            let explanation = format!("replica {id} leads after {lasted:?} of syncs of {ms} ms");
            return Ok(proof.broken(Promise::G16, "a leader with a sick disk hands over", explanation));
        };
        let took = moved - since;
        proof.took.push(format!("replica {to} leads in place of {id} after {took:?}"));
        if withheld.share(took, lasted) > MOVES {
            let explanation =
                format!("replica {id} led for {took:?} with syncs of {ms} ms; the host withheld {withheld}");
            proof = proof.broken(Promise::G16, "a leader with a sick disk hands over in time", explanation);
        }
        let elections = ELECTIONS * (1 + lasted.as_secs() / 60);
        let given = handed_over(cluster)? - handed;
        proof.took.push(format!("leadership was given away {given} times for a slow disk"));
        if u64::try_from(given)? > elections {
            let explanation = format!("leadership was given away {given} times in {lasted:?} of syncs of {ms} ms");
            proof = proof.broken(Promise::G16, "one handover a minute", explanation);
        }
        let owed = withheld.elections(lasted);
        if let (Some(before), Some(after)) = (term, after)
            && after > before + elections + owed
        {
            let explanation =
                format!("term {before} became {after} in {lasted:?} of syncs of {ms} ms; the host withheld {withheld}");
            proof = proof.broken(Promise::G16, "one election a minute", explanation);
        }
        proof = seen.judged(proof, Promise::G16, "healthy replicas take writes", withheld, lasted);
        match seen.p99_since(moved) {
            Some(p99) if withheld.share(p99, lasted) > P99 => {
                let explanation = format!(
                    "p99 of writes through healthy replicas is {p99:?} after the handover; the host withheld {withheld}"
                );
                proof = proof.broken(Promise::G16, "writes through healthy replicas are quick", explanation);
            }
            Some(p99) => proof.took.push(format!("p99 of writes through healthy replicas {p99:?}")),
            None => proof.missing.push("no write was made after the handover".into()),
        }
        Ok(proof)
    }
}

/// How often leaders have logged that they hand over because of their disk.
fn handed_over(cluster: &Cluster) -> Result<usize> {
    let mut count = 0;
    for id in cluster.ids() {
        count += cluster.log(id)?.lines().filter(|line| line.contains(HANDS_OVER)).count();
    }
    Ok(count)
}

/// Waits until one of these replicas reports another leader than `sick`.
async fn moved(clients: Vec<Client>, sick: u16) -> (Instant, u64) {
    loop {
        for client in &clients {
            let asked = tokio::time::timeout(POLL_INTERVAL * 5, client.get("/api/admin/status")).await;
            let output = asked.ok().and_then(Result::ok).and_then(|answer| answer.expect(200).ok());
            if let Some(leader) =
                output.and_then(|status| status["leader"].as_u64()).filter(|id| *id != u64::from(sick))
            {
                return (Instant::now(), leader);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
