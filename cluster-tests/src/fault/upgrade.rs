//! The fault [`Upgrade`]: a rolling upgrade from the previous build to the build under test, and perhaps back. One
//! client writes all the time, and may repeat a failed request once.

use std::fmt::{self, Display, Formatter};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use quilt_test_support::Rng;

use super::obligation::Obligation;
use super::probe::Probe;
use super::{Cause, Proof, Target};
use crate::cluster::{Build, Cluster};
use crate::oracle::Promise;
use crate::starvation::Canary;

/// The time within which a replica must serve after its restart with another build.
const SERVE_TIMEOUT: Duration = Duration::from_secs(30);

/// How the upgrade proceeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Steps {
    /// All replicas are upgraded in turn.
    Rolling,
    /// All replicas are upgraded in turn, and the leader is killed instead of stopped.
    Killed,
    /// All replicas but one are upgraded in turn, and then downgraded again.
    Rollback,
}

impl Display for Steps {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Rolling => "rolling upgrade",
            Self::Killed => "rolling upgrade in which the leader is killed",
            Self::Rollback => "half an upgrade, taken back",
        })
    }
}

#[derive(Debug)]
pub struct Upgrade {
    steps: Steps,
    probe: Probe,
    /// The upgraded replicas, in order.
    changed: Vec<u16>,
    proof: Proof,
    since: Instant,
    canary: Canary,
}

impl Upgrade {
    pub(super) async fn begin(cluster: &mut Cluster, rng: &mut Rng, steps: Steps) -> Result<Self> {
        ensure!(cluster.has_previous(), Cause::MissingTool.explain("there is no previous build"));

        let leader = Target::Leader.one(cluster, rng).await?;
        let mut order: Vec<u16> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
        if rng.percent(50) {
            order.reverse();
        }

        // The leader is upgraded first or last, so that the old or the new build leads meanwhile.
        let leader_position = if rng.percent(50) { 0 } else { order.len() };
        order.insert(leader_position, leader);

        let probe = Probe::start(cluster, &cluster.ids())?;
        let canary = Canary::start(cluster.directory(), &cluster.pids())?;
        let mut upgrade =
            Self { steps, probe, changed: Vec::new(), proof: Proof::default(), since: Instant::now(), canary };

        let count = order.len() - usize::from(steps == Steps::Rollback);
        for id in order.into_iter().take(count) {
            let killed = steps == Steps::Killed && id == leader;
            upgrade.restart_with_build(cluster, id, Build::Current, killed).await?;
            upgrade.changed.push(id);
        }

        Ok(upgrade)
    }

    /// Restarts a replica with another build, and waits until it serves. It is `killed`, or else stopped gracefully.
    async fn restart_with_build(&mut self, cluster: &mut Cluster, id: u16, build: Build, killed: bool) -> Result<()> {
        if killed {
            super::kill(cluster, &[id]).await?;
        } else {
            super::stop(cluster, id).await?;
        }
        cluster.restart_as(id, build)?;

        let obligation =
            Obligation::start(cluster, SERVE_TIMEOUT, Promise::G10, "a replica of the other build serves")?;
        let serves = obligation.until(|| cluster.check_ready(id)).await;
        if let Err(why) = serves {
            let words = cluster.process_mut(id)?.ended()?.map(|ended| ended.last_words).unwrap_or_default();
            return Err(why.context(format!("replica {id} does not serve as {build}: {words}")));
        }

        self.proof.took.push(format!("replica {id} serves as {build}"));
        Ok(())
    }

    pub(super) async fn end(mut self, cluster: &mut Cluster) -> Result<Proof> {
        if self.steps == Steps::Rollback {
            for id in std::mem::take(&mut self.changed) {
                self.restart_with_build(cluster, id, Build::Previous, false).await.context("the way back")?;
            }
        }

        let lasted = self.since.elapsed();
        let withheld = self.canary.withheld(&cluster.pids());
        let seen = self.probe.stop();

        let mut proof = self.proof;
        proof.took.push(format!("{} writes, of which {} were sent twice", seen.took.len(), seen.repeated));
        Ok(seen.add_failures(proof, Promise::G10, "no request fails that is sent once more", withheld, lasted))
    }
}
