//! [`Reach`]: which replicas can open connections to each other.
//!
//! Raft needs only the connections that the leader opens, but a follower serves its clients over connections that the
//! follower opens itself. So a replica behind a firewall or with a new address can be elected and stay leader while its
//! followers serve nothing.
//!
//! A replica *reaches* a voter if each can open a connection to the other. [`crate::election::choice`] prefers a
//! leader that reaches more voters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::alias::StoredMembershipOf;
use parking_lot::Mutex;

use crate::base::types::{Metrics, TypeConfig};
use crate::transport::Peers;

/// A link counts as broken after this many rounds of pings in a row in which it could not be opened. The link to a peer
/// that has just started is opened in less time.
const ROUNDS_BROKEN: u32 = 4;

/// What one replica knows about the connections between all members.
pub(crate) struct Reach {
    id: u64,
    membership: Arc<StoredMembershipOf<TypeConfig>>,
    /// The pairs of members of which the first cannot open a connection to the second.
    undialable: BTreeSet<(u64, u64)>,
    /// This replica, and the peers that have recently answered a ping.
    reporting: BTreeSet<u64>,
    /// This replica, and the peers that it has a connection with.
    running: BTreeSet<u64>,
}

impl Reach {
    pub(crate) fn new(metrics: &Metrics, peers: &Peers) -> Self {
        let id = metrics.id;
        let membership = Arc::clone(&metrics.membership_config);
        let mut undialable: BTreeSet<_> = peers.undialable().into_iter().map(|to| (id, to)).collect();
        let mut reporting = BTreeSet::from([id]);
        let mut running = BTreeSet::from([id]);

        for (peer, _) in membership.nodes() {
            if peers.is_running(*peer) {
                running.insert(*peer);
            }

            let Some(report) = peers.fresh_report(*peer) else { continue };
            reporting.insert(*peer);
            undialable.extend(report.undialable.iter().map(|to| (*peer, *to)));
        }

        Self { id, membership, undialable, reporting, running }
    }

    fn is_linked(&self, peer: u64) -> bool {
        !self.undialable.contains(&(self.id, peer)) && !self.undialable.contains(&(peer, self.id))
    }

    /// The number of voters for which `counts` holds; 0 if they are no majority. During a membership change (joint
    /// consensus) each configuration needs its own majority.
    fn count_majority(&self, counts: impl Fn(&u64) -> bool) -> u32 {
        let is_majority =
            |voters: &BTreeSet<u64>| voters.iter().filter(|voter| counts(voter)).count() > voters.len() / 2;
        let count = self.membership.voter_ids().map(|voter| u32::from(counts(&voter))).sum();
        if self.membership.get_joint_config().iter().all(is_majority) { count } else { 0 }
    }

    /// The number of voters that this replica is known to dial and be dialled by, itself included; 0 if they are no
    /// majority, and `None` while that depends on voters that have not reported.
    pub(crate) fn linked_voters(&self) -> Option<u32> {
        let known = self.count_majority(|voter| self.reporting.contains(voter) && self.is_linked(*voter));
        (known > 0 || self.linked_voters_max() == 0).then_some(known)
    }

    /// The number of voters to which no link is known to be broken, this replica included; 0 if they are no majority.
    pub(crate) fn linked_voters_max(&self) -> u32 {
        self.count_majority(|voter| self.is_linked(*voter))
    }

    /// The pairs of running members of which the first cannot dial the second.
    pub(crate) fn broken_links(&self) -> impl Iterator<Item = (u64, u64)> {
        self.undialable.iter().copied().filter(|(from, to)| self.running.contains(from) && self.running.contains(to))
    }

    /// Returns the alarm about a broken link, with advice on how to repair it.
    pub(crate) fn describe(&self, from: u64, to: u64) -> String {
        let address = self.membership.get_node(&to).map_or("its address", |node| &node.addr);
        format!(
            "replica {from} cannot connect to replica {to} at {address}, although both run: let that port through the \
             firewall; if the host no longer has that address, give it back, or run quiltd operator raft remove {to} \
             and let the replica join again with an empty directory"
        )
    }
}

/// The links that stay broken, each with the number of rounds of pings for which it has been broken, and its
/// description.
#[derive(Default)]
pub(crate) struct BrokenLinks(Mutex<BTreeMap<(u64, u64), (u32, String)>>);

impl BrokenLinks {
    pub(crate) fn record_round(&self, reach: &Reach) {
        let mut known = self.0.lock();

        let mut broken = BTreeMap::new();
        for (from, to) in reach.broken_links() {
            let (rounds, alarm) = known.get(&(from, to)).cloned().unwrap_or_else(|| (0, reach.describe(from, to)));
            if rounds + 1 == ROUNDS_BROKEN {
                tracing::warn!("{alarm}");
            }
            broken.insert((from, to), (ROUNDS_BROKEN.min(rounds + 1), alarm));
        }

        *known = broken;
    }

    pub(crate) fn alarms(&self) -> Vec<String> {
        let known = self.0.lock();
        known.values().filter(|(rounds, _)| *rounds == ROUNDS_BROKEN).map(|(_, alarm)| alarm.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use openraft::{Membership, StoredMembership};

    use super::*;
    use crate::base::types::Node;

    /// The view of replica 1 of three, which has answers to its pings from both other replicas.
    fn reach(undialable: &[(u64, u64)]) -> Reach {
        let all = BTreeSet::from([1, 2, 3]);
        let nodes: BTreeMap<_, _> = all.iter().map(|id| (*id, Node::new(format!("10.0.0.{id}:7443")))).collect();
        let membership = Membership::new(vec![all.clone()], nodes).expect("every voter is a node");
        Reach {
            id: 1,
            membership: Arc::new(StoredMembership::new(None, membership)),
            undialable: undialable.iter().copied().collect(),
            reporting: all.clone(),
            running: all,
        }
    }

    #[test]
    fn a_link_counts_only_if_it_works_in_both_directions() {
        assert_eq!(reach(&[]).linked_voters(), Some(3));
        assert_eq!(reach(&[(2, 3)]).linked_voters(), Some(3));
        assert_eq!(reach(&[(2, 1)]).linked_voters(), Some(2));
        assert_eq!(reach(&[(2, 1), (3, 1)]).linked_voters(), Some(0));
        assert_eq!(reach(&[(1, 2), (3, 1)]).linked_voters(), Some(0));
    }

    #[test]
    fn a_silent_voter_neither_makes_a_majority_nor_breaks_it() {
        let mut reach = reach(&[(2, 1)]);
        reach.reporting.remove(&3);

        assert_eq!(reach.linked_voters(), None);
        assert_eq!(reach.linked_voters_max(), 2);
    }

    #[test]
    fn only_a_lasting_failure_between_running_replicas_is_an_alarm() {
        let links = BrokenLinks::default();
        let mut reach = reach(&[(2, 1), (1, 3)]);
        reach.running.remove(&3);

        let mut rounds = (0..=ROUNDS_BROKEN).map(|_| {
            links.record_round(&reach);
            links.alarms()
        });
        assert_eq!(rounds.position(|alarms| !alarms.is_empty()), Some(3));
        let alarms = rounds.next().expect("one more round");
        assert!(
            matches!(&alarms[..], [it] if it.starts_with("replica 2 cannot connect to replica 1 at 10.0.0.1:7443"))
        );
    }
}
