//! Disks that fail, fill up or are slow.

use std::fmt::{self, Display, Formatter};
use std::time::{Duration, Instant};

use anyhow::Result;
use quilt_test_support::Rng;

use super::obligation::Obligation;
use super::shim::{Tail, Word};
use super::{Proof, Target, cut};
use crate::cluster::Cluster;
use crate::oracle::Promise;
use crate::process::ProcessState;
use crate::starvation::{Canary, Withheld};

/// The longest time until a replica stops after a failed sync.
const STOPS: Duration = Duration::from_secs(10);

/// A replica under load syncs this often within that time.
const SYNCS: Duration = Duration::from_secs(5);

/// After this many false syncs of each replica, clients have the answers to writes that only the first ones covered.
const FALSE_SYNCS: u64 = 10;

/// Elections that a slow disk may cause.
const ELECTIONS: u64 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskFault {
    /// A random one of this many syncs fails. The replica must stop, and what it had not synced is lost.
    FailedSync(u64),
    /// This many bytes can still be written.
    Full(u64),
    /// Every sync takes this many milliseconds longer.
    SlowSync(u64),
    /// Every sync reports success without syncing. No store survives that and a power cut, so it tests the harness.
    LyingSync,
}

impl Display for DiskFault {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::FailedSync(_) => f.write_str("failed sync"),
            Self::Full(_) => f.write_str("full disk"),
            Self::SlowSync(ms) => write!(f, "syncs of {ms} ms"),
            Self::LyingSync => f.write_str("false syncs"),
        }
    }
}

#[derive(Debug)]
pub struct Disk {
    fault: DiskFault,
    pub(super) ids: Vec<u16>,
    before: Vec<Counts>,
    term: Option<u64>,
    since: Instant,
    canary: Canary,
    rng: Rng,
}

#[derive(Debug, Clone, Copy)]
struct Counts {
    delayed: u64,
    errors: u64,
    retried: u64,
    refused: u64,
    lies: u64,
}

fn counts(cluster: &Cluster, id: u16) -> Result<Counts> {
    let shim = cluster.shim(id)?;
    Ok(Counts {
        delayed: shim.get(Word::SyncsDelayed)?,
        errors: shim.get(Word::SyncErrors)?,
        retried: shim.get(Word::SyncsRetried)?,
        refused: shim.get(Word::WritesRefused)?,
        lies: shim.get(Word::SyncLies)?,
    })
}

impl Disk {
    pub(super) async fn begin(cluster: &Cluster, rng: &mut Rng, target: Target, fault: DiskFault) -> Result<Self> {
        let ids = target.choose(cluster, rng).await?;
        let mut before = Vec::new();
        let term = cut::term(cluster).await;
        for id in &ids {
            let shim = cluster.loaded_shim(*id)?;
            before.push(counts(cluster, *id)?);
            match fault {
                DiskFault::FailedSync(most) => shim.fail_sync(rng.within(1..most + 1))?,
                DiskFault::Full(bytes) => shim.leave_space(bytes)?,
                DiskFault::SlowSync(ms) => shim.slow_syncs(Duration::from_millis(ms))?,
                DiskFault::LyingSync => shim.fake_syncs()?,
            }
        }
        if fault == DiskFault::LyingSync {
            let begun = Instant::now();
            for (id, before) in ids.iter().zip(&before) {
                while counts(cluster, *id)?.lies < before.lies + FALSE_SYNCS && begun.elapsed() < SYNCS {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
        }
        let since = Instant::now();
        let canary = Canary::start(cluster.directory(), &cluster.pids())?;
        Ok(Self { fault, ids, before, term, since, canary, rng: Rng::new(rng.draw()) })
    }

    pub(super) fn may_end(&self, id: u16) -> bool {
        // Without its log a replica must stop.
        !matches!(self.fault, DiskFault::SlowSync(_) | DiskFault::LyingSync) && self.ids.contains(&id)
    }

    /// A replica may notice a refused write later, on a busy host.
    pub(super) fn may_still_end(&self) -> Vec<u16> {
        if matches!(self.fault, DiskFault::Full(_)) { self.ids.clone() } else { Vec::new() }
    }

    pub(super) async fn end(mut self, cluster: &mut Cluster) -> Result<Proof> {
        let mut proof = Proof::default();
        let ids = std::mem::take(&mut self.ids);
        for (id, before) in ids.into_iter().zip(std::mem::take(&mut self.before)) {
            let now = counts(cluster, id)?;
            let part = match self.fault {
                DiskFault::FailedSync(_) => self.failed_sync(cluster, id, before).await?,
                DiskFault::LyingSync => Proof::counted(now.lies - before.lies, "false syncs"),
                DiskFault::Full(_) => Proof::counted(now.refused - before.refused, "writes refused"),
                DiskFault::SlowSync(_) => {
                    let proof = Proof::counted(now.delayed - before.delayed, "syncs delayed");
                    let term = cut::term(cluster).await;
                    let withheld = self.canary.withheld(&cluster.pids());
                    steady(proof, self.fault, (self.term, term), self.since.elapsed(), withheld)
                }
            };
            cluster.shim(id)?.heal()?;
            self.decided(cluster, id).await;
            if cluster.process_mut(id)?.ended()?.is_some() || cluster.process(id)?.state() == ProcessState::Absent {
                cluster.restart(id)?;
            }
            proof.took.extend(part.took);
            proof.missing.extend(part.missing);
            proof.broken.extend(part.broken);
        }
        Ok(proof)
    }

    /// Waits until a replica that could not write has stopped or is healthy.
    async fn decided(&self, cluster: &mut Cluster, id: u16) {
        let begun = Instant::now();
        while matches!(self.fault, DiskFault::Full(_)) && begun.elapsed() < STOPS {
            let runs = cluster.process(id).is_ok_and(|process| process.is_alive());
            let well = runs && cluster.status(id).await.is_ok_and(|status| status["error"].is_null());
            if !runs || well {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// The process must end by itself. Then the power is cut, since the data of the failed sync would be lost on a real
    /// disk.
    async fn failed_sync(&mut self, cluster: &mut Cluster, id: u16, before: Counts) -> Result<Proof> {
        let begun = Instant::now();
        while counts(cluster, id)?.errors == before.errors && begun.elapsed() < SYNCS {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        if counts(cluster, id)?.errors == before.errors {
            return Ok(Proof::missing(format!("replica {id} did not sync")));
        }
        let mut proof = Proof::took(format!("a sync of replica {id} failed"));
        let obligation = Obligation::of(cluster, STOPS, Promise::G3, "a failed sync stops the replica")?;
        while !cluster
            .process_mut(id)
            .is_ok_and(|process| matches!(process.ended(), Ok(Some(_))) || process.state() == ProcessState::Absent)
        {
            if let Some(error) = obligation.over(&format!("replica {id} continues after a failed sync")) {
                cluster.kill(id).await?;
                return Err(error);
            }
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
        let retried = counts(cluster, id)?.retried - before.retried;
        if retried > 0 {
            let explanation = format!("replica {id} synced {retried} times more after a sync that failed");
            proof = proof.broken(Promise::G3, "a failed sync is not repeated", explanation);
        }
        cluster.shim(id)?.power_cut(Tail::Dropped, &mut self.rng)?;
        Ok(proof)
    }
}

/// A slow disk may cost the leader its leadership once. Repeated elections would affect everyone, unless a starved host
/// explains them.
fn steady(
    proof: Proof,
    fault: DiskFault,
    (before, after): (Option<u64>, Option<u64>),
    lasted: Duration,
    withheld: Withheld,
) -> Proof {
    let owed = withheld.elections(lasted);
    match (before, after) {
        (Some(before), Some(after)) if after > before + ELECTIONS + owed => {
            let explanation = format!(
                "term {before} became {after} in {lasted:?} under {fault}; the host withheld {withheld}, which explains {owed} elections"
            );
            proof.broken(Promise::G16, "a slow disk does not make elections follow each other", explanation)
        }
        _ => proof,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A third election under a slow disk is reported, unless the host starved the replicas.
    #[test]
    fn repeated_elections_are_reported() {
        let seconds = Duration::from_secs;
        let judged = |after, withheld| {
            let terms = (Some(184), Some(after));
            steady(Proof::default(), DiskFault::SlowSync(2_000), terms, seconds(8), withheld).broken.len()
        };
        let busy = Withheld { ran: seconds(2), waited: seconds(6), disk: Duration::ZERO };
        assert_eq!(judged(186, Withheld::default()), 0);
        assert_eq!(judged(187, Withheld::default()), 1);
        assert_eq!(judged(187, busy), 0);
        assert_eq!(judged(190, busy), 1, "what the host withheld explains three, and no more");
    }
}
