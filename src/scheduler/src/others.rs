//! [`Others`]: what other objects mean for a decision: the required rules of the Pod about other Pods, and theirs about
//! it, with the numbers of Pods that these refer to; and where its volumes are.

use std::borrow::Cow;

use crate::node::Node;
use crate::peers::{Tally, ZONE};
use crate::pod::Pod;
use crate::rules::{PodTerm, Topology};
use crate::snapshot::Snapshot;
use crate::volumes::Usable;

#[derive(Debug, Default)]
pub struct Others<'a> {
    /// The required terms.
    affinity: Vec<Counted<'a>>,
    /// No Pod matches its affinity except itself, so it may go anywhere.
    is_first: bool,
    anti_affinity: Vec<Counted<'a>>,
    /// The Pods whose anti-affinity is about this one.
    keep_away: Vec<Counted<'a>>,
    spread: Vec<Skew<'a>>,
    /// The snapshot and the Pod, if anti-affinity may keep the Pod away from a nominated one.
    nominations: Option<(&'a Snapshot, &'a Pod)>,
    pub(crate) volumes: Usable<'a>,
}

/// Numbers of Pods by the value of a label of their node.
#[derive(Debug)]
pub(crate) struct Counted<'a> {
    key: &'a str,
    pods: Cow<'a, Tally>,
    /// The domains of Pods that do not count, once for each.
    without: Vec<&'a str>,
}

/// A constraint that must not be violated.
#[derive(Debug)]
struct Skew<'a> {
    pods: Counted<'a>,
    max: i64,
    /// Whether the Pod counts itself.
    itself: bool,
    /// The lowest number of Pods in a domain.
    least: u32,
}

impl<'a> Counted<'a> {
    /// The Pods that `term` is about, without some.
    pub(crate) fn new(snapshot: &'a Snapshot, term: &'a PodTerm, terminating: bool, without: &[&Pod]) -> Self {
        let pods = snapshot.peers().count(snapshot.nodes_by_name(), term, terminating);
        let counts = |pod: &&&Pod| (terminating || !pod.terminating) && snapshot.is_peer(pod, &term.peers);
        let without = domains(snapshot, &term.topology, without.iter().filter(counts));
        Self { key: &term.topology.key, pods, without }
    }

    pub(crate) fn known(key: &'a str, pods: Cow<'a, Tally>) -> Self {
        Self { key, pods, without: Vec::new() }
    }

    fn in_domain(&self, domain: &str) -> u32 {
        let without = self.without.iter().filter(|without| **without == domain).count();
        self.pods.at(domain).saturating_sub(u32::try_from(without).unwrap_or(u32::MAX))
    }

    /// The number of Pods in the domain of `node`, if it is in one.
    pub(crate) fn at(&self, node: &Node) -> Option<u32> {
        node.labels.get(self.key).map(|domain| self.in_domain(domain))
    }

    fn are_at(&self, node: &Node) -> bool {
        self.at(node).is_some_and(|pods| pods > 0)
    }

    fn are_none(&self) -> bool {
        self.pods.is_empty() || (!self.without.is_empty() && self.pods.total() == self.without.len())
    }
}

/// The domains in which these Pods are counted.
fn domains<'a, 'p>(
    snapshot: &'a Snapshot,
    topology: &Topology,
    pods: impl Iterator<Item = &'p &'p Pod>,
) -> Vec<&'a str> {
    let counted = pods.filter(|pod| !pod.ended);
    counted.filter_map(|pod| topology.domain(snapshot.node(&pod.node)?)).collect()
}

impl<'a> Others<'a> {
    /// What the other Pods, without some, mean for `pod`.
    #[must_use]
    pub fn of(snapshot: &'a Snapshot, pod: &'a Pod, without: &[&Pod]) -> Self {
        let rules = &pod.rules;
        let count = |term: &'a PodTerm| Counted::new(snapshot, term, true, without);
        let affinity: Vec<Counted<'a>> = rules.affinity.iter().map(count).collect();
        let matches_itself = || rules.affinity.iter().all(|term| snapshot.is_peer(pod, &term.peers));
        let keep_away = snapshot.peers().concerning(pod).filter(|(_, holders)| holders.weight.is_none());
        let keep_away = keep_away.map(|(peers, holders)| {
            let holds = |other: &&&Pod| {
                let mut held = other.rules.anti_affinity.iter();
                held.any(|term| term.peers == *peers && term.topology == holders.topology)
            };
            Counted {
                key: &holders.topology.key,
                pods: Cow::Borrowed(&holders.pods),
                without: domains(snapshot, &holders.topology, without.iter().filter(holds)),
            }
        });
        let skews = rules.spread.iter().filter(|constraint| constraint.required).map(|constraint| {
            let pods = Counted::new(snapshot, &constraint.on, false, without);
            let domains = snapshot.peers().domains(snapshot.nodes_by_name(), &constraint.on.topology);
            let least = if domains < constraint.min_domains { 0 } else { pods.pods.least(domains) };
            let least = pods.without.iter().map(|domain| pods.in_domain(domain)).fold(least, u32::min);
            Skew { pods, max: constraint.max_skew, itself: snapshot.is_peer(pod, &constraint.on.peers), least }
        });
        Self {
            is_first: !affinity.is_empty() && affinity.iter().all(Counted::are_none) && matches_itself(),
            affinity,
            anti_affinity: rules.anti_affinity.iter().map(count).collect(),
            keep_away: keep_away.collect(),
            spread: skews.collect(),
            nominations: snapshot.may_clash_with_nominees(pod).then_some((snapshot, pod)),
            volumes: snapshot.volumes().usable(pod, without),
        }
    }

    /// Whether they make no difference, except by what Pods use on a node.
    #[must_use]
    pub const fn make_no_difference(&self) -> bool {
        self.affinity.is_empty()
            && self.anti_affinity.is_empty()
            && self.keep_away.is_empty()
            && self.spread.is_empty()
            && self.nominations.is_none()
            && self.volumes.are_everywhere()
    }

    /// Whether the Pods that its affinity requires are in all domains of the node.
    pub(crate) fn are_near(&self, node: &Node) -> bool {
        self.affinity.iter().all(|term| term.at(node).is_some_and(|pods| pods > 0 || self.is_first))
    }

    pub(crate) fn violate_its_anti_affinity(&self, node: &Node) -> bool {
        self.anti_affinity.iter().any(|term| term.are_at(node))
            || self.clash_with_nominee(node, |pod, nominee| [pod, nominee])
    }

    pub(crate) fn keep_it_away(&self, node: &Node) -> bool {
        self.keep_away.iter().any(|holders| holders.are_at(node))
            || self.clash_with_nominee(node, |pod, nominee| [nominee, pod])
    }

    /// Whether anti-affinity keeps the Pod apart from one that will go to the node, and is at least as important. `order`
    /// puts first the one whose terms count.
    fn clash_with_nominee(&self, node: &Node, order: impl Fn(&'a Pod, &'a Pod) -> [&'a Pod; 2]) -> bool {
        let Some((snapshot, pod)) = self.nominations else { return false };
        let nominees = snapshot.nominated_on(&node.name);

        nominees.filter(|nominee| nominee.uid != pod.uid && nominee.priority >= pod.priority).any(|nominee| {
            let [holder, other] = order(pod, nominee);
            let mut terms = holder.rules.anti_affinity.iter();
            terms.any(|term| term.topology.domain(node).is_some() && snapshot.is_peer(other, &term.peers))
        })
    }

    /// Whether a spread constraint has no domain for the node.
    pub(crate) fn have_no_domain(&self, node: &Node) -> bool {
        self.spread.iter().any(|skew| !node.labels.contains_key(skew.pods.key))
    }

    pub(crate) fn would_be_skewed(&self, node: &Node) -> bool {
        self.spread.iter().any(|skew| node.labels.get(skew.pods.key).is_some_and(|domain| skew.is_violated_in(domain)))
    }

    /// Whether a node in this zone can take the Pod, as far as it depends on the zone.
    pub(crate) fn permit_zone(&self, zone: &str) -> bool {
        let by_zone = |counted: &&Counted<'_>| counted.key == ZONE;
        let is_skewed = |skew: &Skew<'_>| skew.pods.key == ZONE && skew.is_violated_in(zone);
        !self.spread.iter().any(is_skewed)
            && self.affinity.iter().filter(by_zone).all(|term| self.is_first || term.in_domain(zone) > 0)
            && self.anti_affinity.iter().chain(&self.keep_away).filter(by_zone).all(|term| term.in_domain(zone) == 0)
    }
}

impl Skew<'_> {
    fn is_violated_in(&self, domain: &str) -> bool {
        let after = i64::from(self.pods.in_domain(domain)) + i64::from(self.itself);
        after - i64::from(self.least) > self.max
    }
}
