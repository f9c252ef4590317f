//! The fault [`Cut`]: a network partition between replicas. Each direction between two replicas is a link that can be
//! cut on its own.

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

/// Which links a partition cuts.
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
    /// Each link is cut with a chance of one half, and at least one is cut.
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

/// A partition that is in force.
#[derive(Debug)]
pub struct Cut {
    links: Vec<CutLink>,
    /// The highest Raft term before the partition.
    term: Option<u64>,
    since: Instant,
    canary: Canary,
}

/// A stalled link from one replica to another.
#[derive(Debug)]
struct CutLink {
    from: u16,
    to: u16,
    link: Arc<Link>,
    /// The link's counters before it was cut.
    before: Passed,
}

/// By how much the Raft term may rise during a partition of any length. Each second of the partition allows one more
/// term, which is far less than a livelock of elections would cause.
const TERMS_ALLOWED: u64 = 4;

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
        let mut links = Vec::new();
        for (from, to) in chosen {
            let link = cluster.network().link(Place::Replica(from), Place::Replica(to));
            links.push(CutLink { from, to, before: link.passed(), link });
        }
        for cut in &links {
            cut.link.stall();
        }

        let canary = Canary::start(cluster.directory(), &cluster.pids())?;
        Ok(Self { links, term, since: Instant::now(), canary })
    }

    /// Returns the largest fully connected majority, if there is exactly one.
    pub(super) fn unaffected(&self, cluster: &Cluster) -> Vec<u16> {
        find_only_majority(&cluster.ids(), &self.list_cuts())
    }

    pub(super) fn list_cuts(&self) -> Vec<(u16, u16)> {
        self.links.iter().map(|cut| (cut.from, cut.to)).collect()
    }

    pub(super) async fn end(self, cluster: &Cluster) -> Proof {
        let mut proof = Proof::default();
        let mut silent = Vec::new();
        for CutLink { from, to, link, before } in &self.links {
            let now = link.passed();
            let held = now.held - before.held;
            let dials = now.dials_held - before.dials_held;
            if held + dials > 0 {
                proof.took.push(format!("{held} bytes and {dials} dials from {from} to {to} held"));
            } else {
                silent.push(format!("{from} to {to}"));
            }
        }
        if proof.took.is_empty() {
            proof.missing.push(format!("nothing was sent over the links cut: {}", silent.join(", ")));
        }

        let after = term(cluster).await;
        let lasted = self.since.elapsed();
        let withheld = self.canary.withheld(&cluster.pids());
        proof = check_terms(proof, self.term, after, lasted, withheld);

        for cut in self.links {
            cut.link.heal();
        }
        proof
    }
}

/// Returns the largest fully connected majority, or no replicas if there are two of that size.
fn find_only_majority(ids: &[u16], cut: &[(u16, u16)]) -> Vec<u16> {
    match find_largest_majorities(ids, ids.len() / 2 + 1, cut).as_slice() {
        [only] => only.clone(),
        _ => Vec::new(),
    }
}

/// Returns the largest fully connected groups of these replicas, if they have at least `quorum` members.
pub(crate) fn find_largest_majorities(ids: &[u16], quorum: usize, cut: &[(u16, u16)]) -> Vec<Vec<u16>> {
    // Tries every subset of the replicas. The bits of `mask` say which are in it.
    let mut found = Vec::new();
    for mask in 0_u32..1 << ids.len() {
        let members = ids.iter().enumerate().filter(|(bit, _)| mask >> bit & 1 == 1);
        let group: Vec<u16> = members.map(|(_, id)| *id).collect();
        let is_connected = !cut.iter().any(|(from, to)| group.contains(from) && group.contains(to));
        if group.len() >= quorum && is_connected {
            found.push(group);
        }
    }

    let largest = found.iter().map(Vec::len).max();
    found.retain(|group| Some(group.len()) == largest);
    found
}

/// Adds a violation if the term rose too much from `before` to `after`. Elections that go on for the whole partition
/// are a livelock, unless the host starved the replicas of CPU or disk time.
fn check_terms(proof: Proof, before: Option<u64>, after: Option<u64>, lasted: Duration, withheld: Withheld) -> Proof {
    let allowed = TERMS_ALLOWED + lasted.as_secs() + withheld.elections(lasted);
    match (before, after) {
        (Some(before), Some(after)) if after > before + allowed => {
            let explanation =
                format!("term {before} became {after} in {lasted:?} of a cut; the host withheld {withheld}");
            proof.broken(Promise::G17, "terms do not inflate", explanation)
        }
        _ => proof,
    }
}

/// Returns the highest Raft term that any running replica knows.
pub(super) async fn term(cluster: &Cluster) -> Option<u64> {
    let ids = cluster.running();
    let asked = ids.iter().map(|id| async { cluster.status(*id).await.ok()?["term"].as_u64() });
    futures::future::join_all(asked).await.into_iter().flatten().max()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If one replica is cut off, the others are the unaffected majority. If only the link between two replicas is cut,
    /// there are two possible majorities, and neither is returned. A link counts as cut even if only one direction is.
    #[test]
    fn the_connected_majority_is_unaffected() {
        assert_eq!(find_only_majority(&[1, 2, 3], &[(1, 2), (2, 1), (3, 2)]), [1, 3]);
        assert_eq!(find_only_majority(&[1, 2, 3], &[(2, 1)]), Vec::<u16>::new());
        assert_eq!(find_only_majority(&[1, 2, 3], &[(2, 1), (1, 3)]), [2, 3]);
        assert_eq!(find_only_majority(&[1, 2, 3], &[(2, 1), (1, 3), (3, 2)]), Vec::<u16>::new());
        assert_eq!(find_only_majority(&[1, 2, 3, 4, 5], &[(1, 2), (1, 3), (1, 4), (1, 5)]), [2, 3, 4, 5]);
    }

    /// Terms that grow faster than a partition explains are reported, unless a starved host explains them.
    #[test]
    fn growing_terms_are_reported() {
        let seconds = Duration::from_secs;
        let count_violations =
            |after, withheld| check_terms(Proof::default(), Some(10), Some(after), seconds(4), withheld).broken.len();
        let busy = Withheld { ran: seconds(1), waited: seconds(3), disk: Duration::ZERO };

        assert_eq!(count_violations(18, Withheld::default()), 0);
        assert_eq!(count_violations(19, Withheld::default()), 1);
        assert_eq!(count_violations(19, busy), 0);
        assert_eq!(count_violations(20, busy), 1);
    }
}
