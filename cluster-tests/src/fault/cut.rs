//! Network partitions between replicas, for each direction separately.

use std::fmt::{self, Display, Formatter};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use quilt_test_support::Rng;

use super::{Cause, Proof, Target};
use crate::cluster::Cluster;
use crate::oracle::Promise;
use crate::proxy::{Link, Passed, Place};
use crate::starvation::{Canary, Withheld};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Partition {
    /// These replicas are isolated.
    Around(Target),
    /// These replicas receive nothing.
    To(Target),
    /// These replicas can send nothing.
    From(Target),
    /// The leader and one follower cannot reach each other, and the others reach both.
    Bridge,
    /// Each direction is cut with a chance of one half.
    Mask,
}

impl Display for Partition {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Around(target) => write!(f, "isolation of {target}"),
            Self::To(target) => write!(f, "one-way cut to {target}"),
            Self::From(target) => write!(f, "one-way cut from {target}"),
            Self::Bridge => f.write_str("cut between the leader and one follower"),
            Self::Mask => f.write_str("random one-way cuts"),
        }
    }
}

#[derive(Debug)]
pub struct Cut {
    links: Vec<(u16, u16, Arc<Link>, Passed)>,
    term: Option<u64>,
    since: Instant,
    canary: Canary,
}

/// The terms that may pass in the shortest partition. Each second allows one more, which is far less than a livelock of
/// elections needs.
const TERMS: u64 = 4;

impl Cut {
    pub(super) async fn begin(cluster: &Cluster, rng: &mut Rng, way: Partition) -> Result<Self> {
        let ids = cluster.ids();
        let pairs: Vec<(u16, u16)> =
            ids.iter().flat_map(|a| ids.iter().filter(move |b| a != *b).map(move |b| (*a, *b))).collect();
        let chosen: Vec<(u16, u16)> = match way {
            Partition::Around(target) => {
                let inside = target.choose(cluster, rng).await?;
                pairs.into_iter().filter(|(a, b)| inside.contains(a) != inside.contains(b)).collect()
            }
            Partition::To(target) => {
                let to = target.choose(cluster, rng).await?;
                pairs.into_iter().filter(|(a, b)| to.contains(b) && !to.contains(a)).collect()
            }
            Partition::From(target) => {
                let from = target.choose(cluster, rng).await?;
                pairs.into_iter().filter(|(a, b)| from.contains(a) && !from.contains(b)).collect()
            }
            Partition::Bridge => {
                let leader = Target::Leader.one(cluster, rng).await?;
                let other = Target::Follower.one(cluster, rng).await?;
                vec![(leader, other), (other, leader)]
            }
            Partition::Mask => {
                let mut chosen: Vec<(u16, u16)> = pairs.iter().copied().filter(|_| rng.percent(50)).collect();
                if chosen.is_empty() {
                    chosen.push(*rng.one(&pairs));
                }
                chosen
            }
        };
        ensure!(!chosen.is_empty(), Cause::NoEffect.explain("there is no link to cut"));
        let term = term(cluster).await;
        let links: Vec<(u16, u16, Arc<Link>, Passed)> = chosen
            .into_iter()
            .map(|(a, b)| {
                let link = cluster.network().link(Place::Replica(a), Place::Replica(b));
                let passed = link.passed();
                (a, b, link, passed)
            })
            .collect();
        for (_, _, link, _) in &links {
            link.stall();
        }
        let canary = Canary::start(cluster.directory(), &cluster.pids())?;
        Ok(Self { links, term, since: Instant::now(), canary })
    }

    /// The single majority that is fully connected, if there is one.
    pub(super) fn unaffected(&self, cluster: &Cluster) -> Vec<u16> {
        whole(&cluster.ids(), &self.list_cuts())
    }

    pub(super) fn list_cuts(&self) -> Vec<(u16, u16)> {
        self.links.iter().map(|(from, to, ..)| (*from, *to)).collect()
    }

    pub(super) async fn end(self, cluster: &Cluster) -> Proof {
        let mut proof = Proof::default();
        let mut silent = Vec::new();
        for (a, b, link, before) in &self.links {
            let now = link.passed();
            let held = now.held - before.held;
            let dials = now.dials_held - before.dials_held;
            if held + dials > 0 {
                proof.took.push(format!("{held} bytes and {dials} dials from {a} to {b} held"));
            } else {
                silent.push(format!("{a} to {b}"));
            }
        }
        if proof.took.is_empty() {
            proof.missing.push(format!("nothing was sent over the links cut: {}", silent.join(", ")));
        }
        let after = term(cluster).await;
        let lasted = self.since.elapsed();
        let withheld = self.canary.withheld(&cluster.pids());
        proof = steady(proof, (self.term, after), lasted, withheld);
        for (_, _, link, _) in self.links {
            link.heal();
        }
        proof
    }
}

/// The largest fully connected majority. Empty if there are two of that size.
fn whole(ids: &[u16], cut: &[(u16, u16)]) -> Vec<u16> {
    match find_largest_majorities(ids, ids.len() / 2 + 1, cut).as_slice() {
        [only] => only.clone(),
        _ => Vec::new(),
    }
}

/// Returns the largest fully connected groups of these replicas, if they have at least `quorum` members.
pub(crate) fn find_largest_majorities(ids: &[u16], quorum: usize, cut: &[(u16, u16)]) -> Vec<Vec<u16>> {
    let majorities = (0_u32..1 << ids.len()).map(|chosen| -> Vec<u16> {
        ids.iter().enumerate().filter(|(place, _)| chosen >> place & 1 == 1).map(|(_, id)| *id).collect()
    });
    let majorities = majorities.filter(|some| some.len() >= quorum);
    let mut found: Vec<Vec<u16>> =
        majorities.filter(|some| !cut.iter().any(|(a, b)| some.contains(a) && some.contains(b))).collect();

    let largest = found.iter().map(Vec::len).max();
    found.retain(|some| Some(some.len()) == largest);
    found
}

/// Elections that go on as long as the partition are a livelock, unless a starved host explains them.
fn steady(proof: Proof, (before, after): (Option<u64>, Option<u64>), lasted: Duration, withheld: Withheld) -> Proof {
    let allowed = TERMS + lasted.as_secs() + withheld.elections(lasted);
    match (before, after) {
        (Some(before), Some(after)) if after > before + allowed => {
            let explanation =
                format!("term {before} became {after} in {lasted:?} of a cut; the host withheld {withheld}");
            proof.broken(Promise::G17, "terms do not inflate", explanation)
        }
        _ => proof,
    }
}

/// The highest term that any replica knows.
pub(super) async fn term(cluster: &Cluster) -> Option<u64> {
    let ids = cluster.running();
    let asked = ids.iter().map(|id| async { cluster.status(*id).await.ok()?["term"].as_u64() });
    futures::future::join_all(asked).await.into_iter().flatten().max()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A partition around one replica leaves the others unaffected. One between two replicas leaves no certain
    /// majority. One-way partitions count as well.
    #[test]
    fn the_connected_majority_is_unaffected() {
        assert_eq!(whole(&[1, 2, 3], &[(1, 2), (2, 1), (3, 2)]), [1, 3]);
        assert_eq!(whole(&[1, 2, 3], &[(2, 1)]), Vec::<u16>::new());
        assert_eq!(whole(&[1, 2, 3], &[(2, 1), (1, 3)]), [2, 3]);
        assert_eq!(whole(&[1, 2, 3], &[(2, 1), (1, 3), (3, 2)]), Vec::<u16>::new());
        assert_eq!(whole(&[1, 2, 3, 4, 5], &[(1, 2), (1, 3), (1, 4), (1, 5)]), [2, 3, 4, 5]);
    }

    /// Terms that grow faster than a partition explains are reported, unless a starved host explains them.
    #[test]
    fn growing_terms_are_reported() {
        let seconds = Duration::from_secs;
        let judged =
            |after, withheld| steady(Proof::default(), (Some(10), Some(after)), seconds(4), withheld).broken.len();
        let busy = Withheld { ran: seconds(1), waited: seconds(3), disk: Duration::ZERO };
        assert_eq!(judged(18, Withheld::default()), 0);
        assert_eq!(judged(19, Withheld::default()), 1);
        assert_eq!(judged(19, busy), 0);
        assert_eq!(judged(20, busy), 1);
    }
}
