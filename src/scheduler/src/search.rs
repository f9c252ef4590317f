//! [`Search`]: looks at as few nodes as needed to find a good one for a Pod.

use std::borrow::Cow;
use std::cmp::Reverse;

use quilt_proto::Revision;

use crate::decide::{Refusal, Rejection, check};
use crate::filter::{Candidate, affinity};
use crate::node::{Node, Taint};
use crate::order::{Group, Turn};
use crate::others::Others;
use crate::pod::Pod;
use crate::score::{COSTS, PREFERENCES, soft_taints};
use crate::snapshot::{Ledger, Snapshot};
use crate::soft_rules::SoftRules;
use crate::spread;

/// So many nodes are compared that meet the preferences of the Pod equally well. The least used ones of each zone and size
/// come first.
const ENOUGH: usize = 12;

pub(crate) struct Search<'a> {
    snapshot: &'a Snapshot,
    pod: &'a Pod,
    /// The Pod that it replaces.
    replaced: Option<&'a Pod>,
    others: Others<'a>,
}

/// A node that takes the Pod.
struct Found<'a> {
    node: &'a Node,
    placements: u32,
    values: [i64; PREFERENCES.len()],
    points: i64,
}

impl<'a> Search<'a> {
    pub(crate) fn new(snapshot: &'a Snapshot, pod: &'a Pod) -> Self {
        let replaced = pod.replaces.as_deref().and_then(|uid| snapshot.pod_by_uid(uid));
        let others = Others::of(snapshot, pod, replaced.as_slice());
        Self { snapshot, pod, replaced, others }
    }

    /// The node to which the Pod goes.
    pub(crate) fn node(&self) -> Option<&'a Node> {
        // Others were evicted there for it, so it goes nowhere else if it fits by now.
        let nominated = self.pod.nomination().and_then(|node| self.snapshot.node(node));
        if let Some(node) = nominated.filter(|node| self.refuse(node, &self.ledger(node)).is_none()) {
            return Some(node);
        }
        let is_of_workload = self.pod.owner.as_ref().is_some_and(|owner| owner.kind == "Workload");
        if is_of_workload || self.pod.replaces.is_some() { self.cheapest() } else { self.most_preferred() }
    }

    /// What is in use on the node. On the same node a replacement may use what the replaced Pod releases.
    pub(crate) fn ledger(&self, node: &Node) -> Cow<'a, Ledger> {
        let mut ledger = self.snapshot.ledger_for(self.pod, &node.name);
        if let Some(replaced) = self.replaced.filter(|replaced| replaced.node == node.name) {
            ledger.to_mut().remove(replaced);
        }
        ledger
    }

    fn candidate<'c>(&'c self, node: &'c Node, ledger: &'c Ledger) -> Candidate<'c> {
        Candidate { pod: self.pod, node, ledger, others: &self.others }
    }

    fn refuse(&self, node: &Node, ledger: &Ledger) -> Option<(&'static str, String)> {
        let candidate = self.candidate(node, ledger);
        check(&candidate).or_else(|| {
            let home = self.snapshot.ledger(&self.replaced.filter(|_| self.pod.spreads)?.node);
            Some(("Spread", spread::refuse(&candidate, home)?))
        })
    }

    /// Why no node takes the Pod.
    pub(crate) fn refusal(&self) -> Refusal {
        let rejection = |node: &Node| {
            let (filter, reason) = self.refuse(node, &self.ledger(node))?;
            Some(Rejection { node: node.name.clone(), filter, reason })
        };
        Refusal { nodes: self.snapshot.nodes().filter_map(rejection).collect() }
    }

    /// The node with the lowest costs, and of equal ones the oldest.
    fn cheapest(&self) -> Option<&'a Node> {
        let home = self.replaced.filter(|_| !self.pod.spreads).map(|replaced| replaced.node.as_str());
        let home = home.filter(|home| !home.is_empty());
        let at_home = home.and_then(|home| self.snapshot.node(home));
        let others = self.snapshot.nodes_by_load().filter(|node| Some(node.name.as_str()) != home);
        let mut best: Option<(Rank<'a>, &'a Node)> = None;
        for node in at_home.into_iter().chain(others) {
            let ledger = self.ledger(node);
            if self.refuse(node, &ledger).is_some() {
                continue;
            }
            let costs = COSTS.map(|cost| (cost.of)(&self.candidate(node, &ledger), home));
            let rank = (costs, node.created, node.name.as_str());
            if best.as_ref().is_none_or(|(lowest, _)| rank < *lowest) {
                best = Some((rank, node));
            }
            // In a large cluster this is mostly the first node.
            if is_unbeatable(&costs, home, node) {
                break;
            }
        }
        best.map(|(_, node)| node)
    }

    /// When to look at the nodes of a group.
    fn turn(&self, group: &Group) -> Turn {
        let is_untolerated = |taint: &&Taint| !taint.is_tolerated(&self.pod.tolerations);
        if group.taints.iter().filter(is_untolerated).any(Taint::is_hard) || !self.others.permit_zone(&group.zone) {
            Turn::Never
        } else if group.closed || group.taints.iter().any(|taint| is_untolerated(&taint)) {
            Turn::Last
        } else {
            Turn::First
        }
    }

    /// The node with the most points of those that are compared, and of equal ones that with the fewest Pods.
    fn most_preferred(&self) -> Option<&'a Node> {
        let soft_rules = SoftRules::of(self.snapshot, self.pod, &self.others);
        let most = compared_by_kubernetes(self.snapshot.node_count());
        let named = self.pod.only_nodes();
        let anywhere = self
            .snapshot
            .nodes_in_turns(self.pod, |group| if named.is_none() { self.turn(group) } else { Turn::Never });
        let named = named.iter().flatten().filter_map(|name| self.snapshot.node(name));
        let mut found: Vec<Found<'a>> = Vec::with_capacity(ENOUGH);
        // How many nodes meet its preferences best, and how well.
        let mut good = 0;
        let mut best = i64::from(soft_rules.are_for_some_nodes());
        let mut worse = 0;
        let mut skipped = 0;
        for node in named.chain(anywhere).filter(|node| affinity::permits(self.pod, node)) {
            let met = soft_rules.met_by(self.pod, node);
            // While there are better ones, a few of the others are enough to compare them with.
            if good > 0 && met < best && worse >= ENOUGH / 2 && !soft_rules.are_far {
                skipped += 1;
                if found.len() + skipped >= most {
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
            found.push(Found { node, placements: ledger.placements, values, points: 0 });
            if soft_taints::cost(&candidate, None) == 0 {
                worse += usize::from(met < best);
                good = if met > best { 1 } else { good + usize::from(met == best) };
                best = best.max(met);
            }
            if found.len() >= most || (good >= ENOUGH && !soft_rules.are_far) {
                break;
            }
        }
        for (place, preference) in PREFERENCES.iter().enumerate() {
            let value = |found: &Found<'_>| found.values.get(place).copied().unwrap_or_default();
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

/// Costs of a node, its creation and its name. The lowest wins.
type Rank<'a> = ([u64; COSTS.len()], Revision, &'a str);

/// Whether no node that comes later can have lower costs than these. The node of the replaced Pod comes first. All others
/// are equal in the first cost, and come in the order of the last one and of their creation.
fn is_unbeatable(costs: &[u64; COSTS.len()], home: Option<&str>, node: &Node) -> bool {
    let [_staying, between @ .., _load] = costs;
    home == Some(node.name.as_str()) || between.iter().all(|cost| *cost == 0)
}

/// How many of the nodes that take a Pod Kubernetes' scheduler compares: all in a small cluster, a share of 5 to 50 % in a
/// large one.
fn compared_by_kubernetes(nodes: usize) -> usize {
    let percent = 50_usize.saturating_sub(nodes / 125).max(5);
    (nodes * percent / 100).max(100)
}
