//! Replicas are upgraded one after the other from the previous build to the one under test, and downgraded. One client
//! writes all the time, and may repeat a failed request once.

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

/// The longest time until a replica of another build serves.
const SERVES: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Steps {
    Rolling,
    /// All, in turn. The leader is killed instead of stopped.
    Killed,
    /// All but one, in turn, and then back.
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
        let leads = if rng.percent(50) { 0 } else { order.len() };
        order.insert(leads, leader);
        let probe = Probe::start(cluster, &cluster.ids())?;
        let canary = Canary::start(cluster.directory(), &cluster.pids())?;
        let since = Instant::now();
        let changed = Vec::new();
        let proof = Proof::default();
        let mut upgrade = Self { steps, probe, changed, proof, since, canary };
        let count = order.len() - usize::from(steps == Steps::Rollback);
        for id in order.into_iter().take(count) {
            let killed = steps == Steps::Killed && id == leader;
            upgrade.change(cluster, id, Build::Current, killed).await?;
            upgrade.changed.push(id);
        }
        Ok(upgrade)
    }

    /// Restarts a replica with another build.
    async fn change(&mut self, cluster: &mut Cluster, id: u16, build: Build, killed: bool) -> Result<()> {
        if killed {
            super::kill(cluster, &[id]).await?;
        } else {
            super::stop(cluster, id).await?;
        }
        cluster.restart_as(id, build)?;
        let obligation = Obligation::of(cluster, SERVES, Promise::G10, "a replica of the other build serves")?;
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
                self.change(cluster, id, Build::Previous, false).await.context("the way back")?;
            }
        }
        let lasted = self.since.elapsed();
        let withheld = self.canary.withheld(&cluster.pids());
        let seen = self.probe.stop();
        let mut proof = self.proof;
        proof.took.push(format!("{} writes, of which {} were sent twice", seen.took.len(), seen.repeated));
        Ok(seen.judged(proof, Promise::G10, "no request fails that is sent once more", withheld, lasted))
    }
}
