//! [`Search`] finds a good node for a Pod. It runs the filters and scores on the most promising nodes first, and stops
//! as early as it can.

use std::borrow::Cow;
use std::cmp::Reverse;

use quilt_proto::Revision;

use crate::decide::{Refusal, Rejection, check};
use crate::filter::{Candidate, affinity};
use crate::node::{Node, Taint};
use crate::order::{GroupVisit, NodeGroup};
use crate::others::OtherObjects;
use crate::pod::Pod;
use crate::score::{COSTS, PREFERENCES, soft_taints};
use crate::snapshot::{NodeLedger, Snapshot};
use crate::soft_rules::SoftRules;
use crate::spread;

/// The search ends when it has found this many nodes that meet the Pod's preferences equally well. Nodes are grouped by
/// zone, size, readiness and taints, and the least used nodes of each group are examined first.
const ENOUGH: usize = 12;

pub(crate) struct Search<'a> {
    snapshot: &'a Snapshot,
    pod: &'a Pod,
    /// The Pod that `pod` replaces.
    replaced: Option<&'a Pod>,
    others: OtherObjects<'a>,
}

/// A node that takes the Pod, with its raw value for each preference and its total points.
struct ScoredNode<'a> {
    node: &'a Node,
    placements: u32,
    values: [i64; PREFERENCES.len()],
    points: i64,
}

impl<'a> Search<'a> {
    pub(crate) fn new(snapshot: &'a Snapshot, pod: &'a Pod) -> Self {
        let replaced = pod.replaces.as_deref().and_then(|uid| snapshot.pod_by_uid(uid));
        let others = OtherObjects::for_pod(snapshot, pod, replaced.as_slice());
        Self { snapshot, pod, replaced, others }
    }

    /// Returns the node to which the Pod goes, or `None` if no node takes it.
    pub(crate) fn node(&self) -> Option<&'a Node> {
        // Try the nominated node first. Other Pods were evicted from it for this Pod, so the Pod goes nowhere else if
        // it fits there by now.
        let nominated = self.pod.nomination().and_then(|node| self.snapshot.node(node));
        if let Some(node) = nominated.filter(|node| self.refuse(node, &self.ledger(node)).is_none()) {
            return Some(node);
        }

        let is_of_workload = self.pod.owner.as_ref().is_some_and(|owner| owner.kind == "Workload");
        if is_of_workload || self.pod.replaces.is_some() { self.cheapest() } else { self.most_preferred() }
    }

    /// Returns what is in use on the node. A replacement may use what the replaced Pod releases on the same node.
    pub(crate) fn ledger(&self, node: &Node) -> Cow<'a, NodeLedger> {
        let mut ledger = self.snapshot.ledger_for(self.pod, &node.name);
        if let Some(replaced) = self.replaced.filter(|replaced| replaced.node == node.name) {
            ledger.to_mut().remove(replaced);
        }
        ledger
    }

    fn candidate<'c>(&'c self, node: &'c Node, ledger: &'c NodeLedger) -> Candidate<'c> {
        Candidate { pod: self.pod, node, ledger, others: &self.others }
    }

    /// Returns the name of the first filter that refuses the node, and its reason.
    fn refuse(&self, node: &Node, ledger: &NodeLedger) -> Option<(&'static str, String)> {
        let candidate = self.candidate(node, ledger);
        if let Some(refusal) = check(&candidate) {
            return Some(refusal);
        }

        // A Pod that is moved to spread its owner's Pods needs a node that improves the spread.
        if !self.pod.spreads {
            return None;
        }
        let home = self.snapshot.ledger(&self.replaced?.node);
        Some(("Spread", spread::refuse(&candidate, home)?))
    }

    /// Why no node takes the Pod.
    pub(crate) fn refusal(&self) -> Refusal {
        let rejection = |node: &Node| {
            let (filter, reason) = self.refuse(node, &self.ledger(node))?;
            Some(Rejection { node: node.name.clone(), filter, reason })
        };
        Refusal {
            nodes: self.snapshot.nodes().filter_map(rejection).collect(),
            claim_problem: self.others.volumes.claim_problem().map(str::to_owned),
        }
    }

    /// Returns the node with the lowest costs, and among equal nodes the oldest.
    fn cheapest(&self) -> Option<&'a Node> {
        let home = if self.pod.spreads { None } else { self.replaced.map(|replaced| replaced.node.as_str()) };
        let home = home.filter(|home| !home.is_empty());
        let at_home = home.and_then(|home| self.snapshot.node(home));
        let others = self.snapshot.nodes_by_load().filter(|node| Some(node.name.as_str()) != home);
        let mut best: Option<(Rank<'a>, &'a Node)> = None;

        for node in at_home.into_iter().chain(others) {
            let ledger = self.ledger(node);
            if self.refuse(node, &ledger).is_some() {
                continue;
            }

            let costs = COSTS.map(|cost| (cost.compute)(&self.candidate(node, &ledger), home));
            let rank = (costs, node.created, node.name.as_str());
            if best.as_ref().is_none_or(|(lowest, _)| rank < *lowest) {
                best = Some((rank, node));
            }
            // Stop at a node that no later node can beat. In a large cluster that is mostly the first node.
            if is_unbeatable(&costs, home, node) {
                break;
            }
        }
        best.map(|(_, node)| node)
    }

    /// Decides when the search examines a group of nodes, which share their zone, readiness and taints.
    fn turn(&self, group: &NodeGroup) -> GroupVisit {
        let is_untolerated = |taint: &&Taint| !taint.is_tolerated(&self.pod.tolerations);
        if group.taints.iter().filter(is_untolerated).any(Taint::is_hard) || !self.others.permit_zone(&group.zone) {
            GroupVisit::Never
        } else if group.closed || group.taints.iter().any(|taint| is_untolerated(&taint)) {
            GroupVisit::Last
        } else {
            GroupVisit::First
        }
    }

    /// Returns the node with the most points among those that are compared, and among equal nodes the one with the
    /// fewest Pods.
    fn most_preferred(&self) -> Option<&'a Node> {
        let soft_rules = SoftRules::for_pod(self.snapshot, self.pod, &self.others);
        let compared_max = compared_by_kubernetes(self.snapshot.node_count());
        let named = self.pod.only_nodes();
        let anywhere = self
            .snapshot
            .nodes_in_turns(self.pod, |group| if named.is_none() { self.turn(group) } else { GroupVisit::Never });
        let named = named.iter().flatten().filter_map(|name| self.snapshot.node(name));

        let mut found: Vec<ScoredNode<'a>> = Vec::with_capacity(ENOUGH);
        // `best` is the best match of the Pod's preferences so far. `good` counts the nodes that reach it, and `worse`
        // the nodes that do not.
        let mut good = 0;
        let mut best = i64::from(soft_rules.are_for_some_nodes());
        let mut worse = 0;
        let mut skipped = 0;
        for node in named.chain(anywhere).filter(|node| affinity::permits(self.pod, node)) {
            let met = soft_rules.met_by(self.pod, node);
            // Skip a node that meets the preferences worse than the best so far, once a few such nodes have been scored
            // for comparison.
            if good > 0 && met < best && worse >= ENOUGH / 2 && !soft_rules.needs_full_search {
                skipped += 1;
                if found.len() + skipped >= compared_max {
                    break;
                }
                continue;
            }

            let ledger = self.ledger(node);
            if self.refuse(node, &ledger).is_some() {
                continue;
            }

            let candidate = self.candidate(node, &ledger);
            let values = PREFERENCES.map(|preference| (preference.value)(&candidate, &soft_rules));
            found.push(ScoredNode { node, placements: ledger.placements, values, points: 0 });
            if soft_taints::cost(&candidate, None) == 0 {
                worse += usize::from(met < best);
                good = if met > best { 1 } else { good + usize::from(met == best) };
                best = best.max(met);
            }
            if found.len() >= compared_max || (good >= ENOUGH && !soft_rules.needs_full_search) {
                break;
            }
        }

        for (place, preference) in PREFERENCES.iter().enumerate() {
            let value = |found: &ScoredNode<'_>| found.values.get(place).copied().unwrap_or_default();
            let (lowest, highest) = preference.scale.range(found.iter().map(value));
            for one in &mut found {
                one.points += preference.weight * preference.scale.points(value(one), lowest, highest);
            }
        }

        let best = found.into_iter().min_by_key(|one| {
            let node = one.node;
            (Reverse(one.points), one.placements, node.created, node.name.as_str())
        });
        best.map(|found| found.node)
    }
}

/// The costs of a node, the revision at which it was created, and its name. The lowest rank wins.
type Rank<'a> = ([u64; COSTS.len()], Revision, &'a str);

/// Whether no node that is examined later can have lower costs than these. The node of the replaced Pod (`home`) is
/// examined first, and wins the most important cost, `Staying`. All other nodes are equal in that cost, and are
/// examined in the order of the last cost, `Load`, and then of their creation. So the first node whose other costs are
/// all 0 is the best.
fn is_unbeatable(costs: &[u64; COSTS.len()], home: Option<&str>, node: &Node) -> bool {
    let [_staying, between @ .., _load] = costs;
    home == Some(node.name.as_str()) || between.iter().all(|cost| *cost == 0)
}

/// How many of the nodes that take a Pod Kubernetes' scheduler compares: all in a small cluster, a share of 5 to 50 %
/// in a large one.
fn compared_by_kubernetes(nodes: usize) -> usize {
    let percent = 50_usize.saturating_sub(nodes / 125).max(5);
    (nodes * percent / 100).max(100)
}
