//! The fault [`Disk`]: disks that fail, fill up or are slow. The shim, a library that is preloaded into each replica,
//! simulates this and counts the calls that it has affected.

use std::fmt::{self, Display, Formatter};
use std::time::{Duration, Instant};

use anyhow::Result;
use quilt_test_support::Rng;

use super::obligation::Obligation;
use super::shim::{Tail, Word};
use super::{Proof, Target, cut};
use crate::cluster::Cluster;
use crate::oracle::Promise;
use crate::process::{Process, ProcessState};
use crate::starvation::{Canary, Withheld};

/// The time within which a replica must stop after a failed sync.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest wait for the syncs that a fault needs. A replica under load syncs often enough within this time.
const SYNC_WAIT: Duration = Duration::from_secs(5);

/// For `LyingSync`, the number of skipped syncs to wait for on each replica. By then, the replica has acknowledged
/// writes that are not on its disk.
const FALSE_SYNCS: u64 = 10;

/// The number of elections that a slow disk may cause.
const ELECTIONS_ALLOWED: u64 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskFault {
    /// One sync fails, chosen at random among this many next syncs. The replica must stop, and what it had not synced
    /// is lost.
    FailedSync(u64),
    /// The disk is full after this many more bytes.
    Full(u64),
    /// The replica measures no free space, although its writes still succeed. It must step aside, and must not stop.
    NoReserve,
    /// Every sync takes this many milliseconds longer.
    SlowSync(u64),
    /// Every sync reports success without syncing. Any store then loses writes in a power cut, so this fault tests that
    /// the harness detects such a loss.
    LyingSync,
}

impl Display for DiskFault {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::FailedSync(_) => f.write_str("failed sync"),
            Self::Full(_) => f.write_str("full disk"),
            Self::NoReserve => f.write_str("no free space on the disk"),
            Self::SlowSync(ms) => write!(f, "syncs of {ms} ms"),
            Self::LyingSync => f.write_str("false syncs"),
        }
    }
}

#[derive(Debug)]
pub struct Disk {
    fault: DiskFault,
    pub(super) ids: Vec<u16>,
    /// The counters of each replica in `ids` before the fault.
    before: Vec<ShimCounts>,
    /// The highest Raft term before the fault.
    term: Option<u64>,
    since: Instant,
    canary: Canary,
    rng: Rng,
}

/// The shim's counters of affected calls.
#[derive(Debug, Clone, Copy)]
struct ShimCounts {
    delayed: u64,
    errors: u64,
    retried: u64,
    refused: u64,
    lies: u64,
}

fn read_counts(cluster: &Cluster, id: u16) -> Result<ShimCounts> {
    let shim = cluster.shim(id)?;
    Ok(ShimCounts {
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
            before.push(read_counts(cluster, *id)?);
            match fault {
                DiskFault::FailedSync(most) => shim.fail_sync(rng.within(1..most + 1))?,
                DiskFault::Full(bytes) => shim.leave_space(bytes)?,
                DiskFault::NoReserve => shim.use_up_reserve()?,
                DiskFault::SlowSync(ms) => shim.slow_syncs(Duration::from_millis(ms))?,
                DiskFault::LyingSync => shim.fake_syncs()?,
            }
        }

        if fault == DiskFault::LyingSync {
            let begun = Instant::now();
            for (id, before) in ids.iter().zip(&before) {
                while read_counts(cluster, *id)?.lies < before.lies + FALSE_SYNCS && begun.elapsed() < SYNC_WAIT {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
        }

        let since = Instant::now();
        let canary = Canary::start(cluster.directory(), &cluster.pids())?;
        Ok(Self { fault, ids, before, term, since, canary, rng: Rng::new(rng.draw()) })
    }

    pub(super) fn may_end(&self, id: u16) -> bool {
        // A replica that cannot write its log must stop.
        matches!(self.fault, DiskFault::FailedSync(_) | DiskFault::Full(_)) && self.ids.contains(&id)
    }

    /// Returns the replicas that may exit after the fault. On a busy host, a replica may notice a refused write only
    /// once the fault has ended.
    pub(super) fn may_still_end(&self) -> Vec<u16> {
        if matches!(self.fault, DiskFault::Full(_)) { self.ids.clone() } else { Vec::new() }
    }

    pub(super) async fn end(mut self, cluster: &mut Cluster) -> Result<Proof> {
        let mut proof = Proof::default();
        let ids = std::mem::take(&mut self.ids);
        for (id, before) in ids.into_iter().zip(std::mem::take(&mut self.before)) {
            let now = read_counts(cluster, id)?;
            let part = match self.fault {
                DiskFault::FailedSync(_) => self.end_failed_sync(cluster, id, before).await?,
                DiskFault::LyingSync => Proof::counted(now.lies - before.lies, "false syncs"),
                DiskFault::Full(_) => Proof::counted(now.refused - before.refused, "writes refused"),
                DiskFault::NoReserve => check_aside(cluster, id).await?,
                DiskFault::SlowSync(_) => {
                    let proof = Proof::counted(now.delayed - before.delayed, "syncs delayed");
                    let term = cut::term(cluster).await;
                    let withheld = self.canary.withheld(&cluster.pids());
                    check_terms(proof, self.fault, self.term, term, self.since.elapsed(), withheld)
                }
            };

            cluster.shim(id)?.heal()?;
            self.wait_until_stopped_or_healthy(cluster, id).await;
            let has_ended = cluster.process_mut(id)?.ended()?.is_some();
            if has_ended || cluster.process(id)?.state() == ProcessState::Absent {
                cluster.restart(id)?;
            }

            proof.took.extend(part.took);
            proof.missing.extend(part.missing);
            proof.broken.extend(part.broken);
        }

        Ok(proof)
    }

    /// Waits until a replica whose disk was full has stopped or is healthy again. Returns at once after other faults.
    async fn wait_until_stopped_or_healthy(&self, cluster: &mut Cluster, id: u16) {
        if !matches!(self.fault, DiskFault::Full(_)) {
            return;
        }

        let begun = Instant::now();
        while begun.elapsed() < STOP_TIMEOUT {
            let runs = cluster.process(id).is_ok_and(|process| process.is_alive());
            let is_healthy = runs && cluster.status(id).await.is_ok_and(|status| status["error"].is_null());
            if !runs || is_healthy {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Checks that a replica exits after its failed sync, without repeating the sync. Then simulates a power cut, since
    /// a real disk would have lost the data of that sync.
    async fn end_failed_sync(&mut self, cluster: &mut Cluster, id: u16, before: ShimCounts) -> Result<Proof> {
        let begun = Instant::now();
        while read_counts(cluster, id)?.errors == before.errors && begun.elapsed() < SYNC_WAIT {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        if read_counts(cluster, id)?.errors == before.errors {
            return Ok(Proof::missing(format!("replica {id} did not sync")));
        }

        let mut proof = Proof::took(format!("a sync of replica {id} failed"));
        let obligation = Obligation::start(cluster, STOP_TIMEOUT, Promise::G3, "a failed sync stops the replica")?;
        while !cluster.process_mut(id).is_ok_and(has_exited) {
            if let Some(error) = obligation.overdue_error(&format!("replica {id} continues after a failed sync")) {
                cluster.kill(id).await?;
                return Err(error);
            }
            tokio::time::sleep(Duration::from_millis(25)).await;
        }

        let retried = read_counts(cluster, id)?.retried - before.retried;
        if retried > 0 {
            let explanation = format!("replica {id} synced {retried} times more after a sync that failed");
            proof = proof.broken(Promise::G3, "a failed sync is not repeated", explanation);
        }

        cluster.shim(id)?.power_cut(Tail::Dropped, &mut self.rng)?;
        Ok(proof)
    }
}

/// Checks that a replica without free space has stepped aside, and has not stored what the others have committed.
async fn check_aside(cluster: &Cluster, id: u16) -> Result<Proof> {
    let own = cluster.status(id).await?;
    let leader = cluster.status(super::leader(cluster).await?).await?;
    let committed = leader["committed_index"].as_u64().unwrap_or(0);
    let missed = committed.saturating_sub(own["last_log_index"].as_u64().unwrap_or(0));

    let proof = Proof::counted(missed, &format!("entries committed without replica {id}"));
    if own["contact"] == "aside" {
        return Ok(proof);
    }
    let explanation = format!("the contact of replica {id} is {}", own["contact"]);
    Ok(proof.broken(Promise::G14, "a replica with a full disk steps aside", explanation))
}

/// Whether a process has exited. Reaps it if so.
fn has_exited(process: &mut Process) -> bool {
    matches!(process.ended(), Ok(Some(_))) || process.state() == ProcessState::Absent
}

/// Adds a violation to `proof` if the Raft term rose too much from `before` to `after`.
///
/// A slow disk may cause `ELECTIONS_ALLOWED` elections. The number is limited because each election affects all
/// clients. Further elections are excused if the host starved the replicas of CPU or disk time, which `withheld`
/// measures.
fn check_terms(
    proof: Proof,
    fault: DiskFault,
    before: Option<u64>,
    after: Option<u64>,
    lasted: Duration,
    withheld: Withheld,
) -> Proof {
    let owed = withheld.elections(lasted);
    match (before, after) {
        (Some(before), Some(after)) if after > before + ELECTIONS_ALLOWED + owed => {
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
        let count_violations = |after, withheld| {
            let fault = DiskFault::SlowSync(2_000);
            check_terms(Proof::default(), fault, Some(184), Some(after), seconds(8), withheld).broken.len()
        };
        let busy = Withheld { ran: seconds(2), waited: seconds(6), disk: Duration::ZERO };

        assert_eq!(count_violations(186, Withheld::default()), 0);
        assert_eq!(count_violations(187, Withheld::default()), 1);
        assert_eq!(count_violations(187, busy), 0);
        assert_eq!(count_violations(190, busy), 1, "what the host withheld explains three, and no more");
    }
}
