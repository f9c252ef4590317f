//! The fault [`Sick`]: the leader's disk is slow, but does not fail. The leader must hand over leadership once, and
//! clients of the other replicas must notice nothing.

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

/// The time within which another replica must lead.
const HANDOVER_LIMIT: Duration = Duration::from_secs(10);
/// The longest wait for the handover, even on an overloaded host.
const HANDOVER_WAIT_MAX: Duration = Duration::from_secs(60);
/// The number of elections that are allowed in each started minute of the fault. The same limit applies to handovers
/// because of a slow disk.
const ELECTIONS_PER_MINUTE: u64 = 1;
/// What a leader logs when it hands over because of its disk.
const HANDS_OVER: &str = "the disk is slow: handing leadership over";
/// The limit on the p99 latency of writes through healthy replicas after the handover.
const P99_MAX: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct Sick {
    pub(super) id: u16,
    /// The delay of each sync, in milliseconds.
    ms: u64,
    since: Instant,
    /// The highest Raft term before the fault.
    term: Option<u64>,
    /// The number of syncs that the shim (the library that injects disk faults) had delayed before the fault.
    delayed_before: u64,
    /// The number of handovers because of a slow disk that were logged before the fault.
    handovers_before: usize,
    canary: Canary,
    probe: Probe,
    /// The task that waits for the handover. It returns the time of the handover and the id of the new leader.
    handover: JoinHandle<(Instant, u64)>,
}

impl Sick {
    pub(super) async fn begin(cluster: &Cluster, rng: &mut Rng, ms: u64) -> Result<Self> {
        let id = Target::Leader.one(cluster, rng).await?;
        let shim = cluster.loaded_shim(id)?;

        let term = cut::term(cluster).await;
        let delayed_before = shim.get(Word::SyncsDelayed)?;

        let healthy: Vec<u16> = cluster.running().into_iter().filter(|other| *other != id).collect();
        let probe = Probe::start(cluster, &healthy)?;
        let clients = healthy.iter().map(|id| cluster.admin(*id)).collect::<Result<Vec<Client>>>()?;
        let handovers_before = count_handovers(cluster)?;
        let canary = Canary::start(cluster.directory(), &cluster.pids())?;

        shim.slow_syncs(Duration::from_millis(ms))?;
        let since = Instant::now();
        let handover = tokio::spawn(wait_for_new_leader(clients, id));
        Ok(Self { id, ms, since, term, delayed_before, handovers_before, canary, probe, handover })
    }

    pub(super) async fn end(self, cluster: &Cluster) -> Result<Proof> {
        let Self { id, ms, since, term, delayed_before, handovers_before, canary, probe, handover } = self;

        // The leader needs several seconds to notice that its disk is slow, and this function may be called sooner. So
        // keep the disk slow until another replica leads, or until `HANDOVER_WAIT_MAX` after the fault began.
        let handover = tokio::time::timeout(HANDOVER_WAIT_MAX.saturating_sub(since.elapsed()), handover).await;
        let lasted = since.elapsed();
        let after = cut::term(cluster).await;
        let withheld = canary.withheld(&cluster.pids());
        let seen = probe.stop();

        let mut proof = Proof::counted(cluster.shim(id)?.get(Word::SyncsDelayed)? - delayed_before, "syncs delayed");
        cluster.shim(id)?.heal()?;
        proof.took.push(format!("in {lasted:?} the host withheld {withheld}"));

        let Ok(Ok((handover, to))) = handover else {
            let explanation = format!("replica {id} leads after {lasted:?} of syncs of {ms} ms");
            return Ok(proof.broken(Promise::G16, "a leader with a sick disk hands over", explanation));
        };

        let took = handover - since;
        proof.took.push(format!("replica {to} leads in place of {id} after {took:?}"));
        if withheld.discount_part(took, lasted) > HANDOVER_LIMIT {
            let explanation =
                format!("replica {id} led for {took:?} with syncs of {ms} ms; the host withheld {withheld}");
            proof = proof.broken(Promise::G16, "a leader with a sick disk hands over in time", explanation);
        }

        let elections = ELECTIONS_PER_MINUTE * (1 + lasted.as_secs() / 60);
        let handovers = count_handovers(cluster)? - handovers_before;
        proof.took.push(format!("leadership was given away {handovers} times for a slow disk"));
        if u64::try_from(handovers)? > elections {
            let explanation = format!("leadership was given away {handovers} times in {lasted:?} of syncs of {ms} ms");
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

        proof = seen.add_failures(proof, Promise::G16, "healthy replicas take writes", withheld, lasted);
        match seen.p99_since(handover) {
            Some(p99) if withheld.discount_part(p99, lasted) > P99_MAX => {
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

/// Returns how often leaders have logged that they hand over because of their disk.
fn count_handovers(cluster: &Cluster) -> Result<usize> {
    let mut count = 0;
    for id in cluster.ids() {
        count += cluster.log(id)?.lines().filter(|line| line.contains(HANDS_OVER)).count();
    }
    Ok(count)
}

/// Waits until one of these replicas reports another leader than `sick`. Returns the time and the new leader's id.
async fn wait_for_new_leader(clients: Vec<Client>, sick: u16) -> (Instant, u64) {
    loop {
        for client in &clients {
            let asked = tokio::time::timeout(POLL_INTERVAL * 5, client.get("/api/admin/status")).await;
            if let Ok(Ok(reply)) = asked
                && let Ok(status) = reply.expect(200)
                && let Some(leader) = status["leader"].as_u64()
                && leader != u64::from(sick)
            {
                return (Instant::now(), leader);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
