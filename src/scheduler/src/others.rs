//! [`OtherObjects`] gathers the requirements that other objects place on the node of one Pod.
//!
//! These are the Pod's required affinity, anti-affinity and spread constraints, the anti-affinity of other Pods against
//! the Pod, and the location of its volumes.
//!
//! A *domain* is the set of nodes with the same value of a topology label, such as a zone. A *nominee* is a pending Pod
//! for which other Pods were evicted from a node.

use std::borrow::Cow;

use crate::node::Node;
use crate::peers::{Tally, ZONE};
use crate::pod::Pod;
use crate::rules::{PodTerm, Topology};
use crate::snapshot::Snapshot;
use crate::volumes::VolumeDemands;

#[derive(Debug, Default)]
pub struct OtherObjects<'a> {
    /// For each term of the Pod's required affinity, the matching Pods.
    affinity: Vec<DomainCounts<'a>>,
    /// Whether no Pod matches the affinity except the Pod itself. The affinity then permits every node that has the
    /// topology labels.
    is_first: bool,
    /// For each term of the Pod's required anti-affinity, the matching Pods.
    anti_affinity: Vec<DomainCounts<'a>>,
    /// The Pods whose required anti-affinity matches this Pod.
    keep_away: Vec<DomainCounts<'a>>,
    spread: Vec<SpreadLimit<'a>>,
    /// The snapshot and the Pod, if anti-affinity may keep the Pod away from a nominee.
    nominations: Option<(&'a Snapshot, &'a Pod)>,
    pub(crate) volumes: VolumeDemands<'a>,
}

/// The number of Pods in each domain that count for one rule.
#[derive(Debug)]
pub(crate) struct DomainCounts<'a> {
    /// The topology label.
    key: &'a str,
    pods: Cow<'a, Tally>,
    /// The domains of Pods that must not be counted, with one element for each such Pod.
    without: Vec<&'a str>,
}

/// A topology spread constraint with `DoNotSchedule`.
#[derive(Debug)]
struct SpreadLimit<'a> {
    pods: DomainCounts<'a>,
    /// `maxSkew`.
    max: i64,
    /// Whether the Pod matches the constraint's selector, and so counts itself.
    itself: bool,
    /// The lowest number of Pods in a domain.
    least: u32,
}

impl<'a> DomainCounts<'a> {
    /// Counts the Pods that match `term`, except those in `without`. `terminating` says whether Pods that are being
    /// deleted count.
    pub(crate) fn new(snapshot: &'a Snapshot, term: &'a PodTerm, terminating: bool, without: &[&Pod]) -> Self {
        let pods = snapshot.peers().count(snapshot.nodes_by_name(), term, terminating);
        let counts = |pod: &&&Pod| (terminating || !pod.terminating) && snapshot.is_peer(pod, &term.peers);
        let without = domains(snapshot, &term.topology, without.iter().filter(counts));
        Self { key: &term.topology.key, pods, without }
    }

    /// Wraps Pods that have been counted already.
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

    fn has_pods_at(&self, node: &Node) -> bool {
        self.at(node).is_some_and(|pods| pods > 0)
    }

    fn has_no_pods(&self) -> bool {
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

impl<'a> OtherObjects<'a> {
    /// Gathers the requirements for `pod`, as if the Pods in `without` were gone.
    #[must_use]
    pub fn for_pod(snapshot: &'a Snapshot, pod: &'a Pod, without: &[&Pod]) -> Self {
        let rules = &pod.rules;
        let count = |term: &'a PodTerm| DomainCounts::new(snapshot, term, true, without);
        let affinity: Vec<DomainCounts<'a>> = rules.affinity.iter().map(count).collect();
        let matches_itself = || rules.affinity.iter().all(|term| snapshot.is_peer(pod, &term.peers));

        let keep_away = snapshot.peers().concerning(pod).filter(|(_, holders)| holders.weight.is_none());
        let keep_away = keep_away.map(|(peers, holders)| {
            let holds = |other: &&&Pod| {
                let mut held = other.rules.anti_affinity.iter();
                held.any(|term| term.peers == *peers && term.topology == holders.topology)
            };
            DomainCounts {
                key: &holders.topology.key,
                pods: Cow::Borrowed(&holders.pods),
                without: domains(snapshot, &holders.topology, without.iter().filter(holds)),
            }
        });

        let skews = rules.spread.iter().filter(|constraint| constraint.required).map(|constraint| {
            let pods = DomainCounts::new(snapshot, &constraint.on, false, without);
            let domains = snapshot.peers().domains(snapshot.nodes_by_name(), &constraint.on.topology);
            let least = if domains < constraint.min_domains { 0 } else { pods.pods.least(domains) };
            let least = pods.without.iter().map(|domain| pods.in_domain(domain)).fold(least, u32::min);
            SpreadLimit { pods, max: constraint.max_skew, itself: snapshot.is_peer(pod, &constraint.on.peers), least }
        });

        Self {
            is_first: !affinity.is_empty() && affinity.iter().all(DomainCounts::has_no_pods) && matches_itself(),
            affinity,
            anti_affinity: rules.anti_affinity.iter().map(count).collect(),
            keep_away: keep_away.collect(),
            spread: skews.collect(),
            nominations: snapshot.may_clash_with_nominees(pod).then_some((snapshot, pod)),
            volumes: snapshot.volumes().usable(pod, without),
        }
    }

    /// Whether there are no requirements, so that other Pods matter only through the resources they use on a node.
    #[must_use]
    pub const fn make_no_difference(&self) -> bool {
        self.affinity.is_empty()
            && self.anti_affinity.is_empty()
            && self.keep_away.is_empty()
            && self.spread.is_empty()
            && self.nominations.is_none()
            && self.volumes.are_everywhere()
    }

    /// Whether, for each term of the Pod's required affinity, a matching Pod runs in the node's domain.
    pub(crate) fn satisfy_affinity(&self, node: &Node) -> bool {
        self.affinity.iter().all(|term| term.at(node).is_some_and(|pods| pods > 0 || self.is_first))
    }

    /// Whether a Pod that this Pod's anti-affinity matches runs in the node's domain, or is nominated for the node.
    pub(crate) fn violate_pod_anti_affinity(&self, node: &Node) -> bool {
        self.anti_affinity.iter().any(|term| term.has_pods_at(node))
            || self.clash_with_nominee(node, |pod, nominee| [pod, nominee])
    }

    /// Whether a Pod whose anti-affinity matches this Pod runs in the node's domain, or is nominated for the node.
    pub(crate) fn repel_pod(&self, node: &Node) -> bool {
        self.keep_away.iter().any(|holders| holders.has_pods_at(node))
            || self.clash_with_nominee(node, |pod, nominee| [nominee, pod])
    }

    /// Whether anti-affinity keeps the Pod apart from a nominee of the node that has at least the same priority.
    /// `order` gets the Pod and the nominee, and returns first the one whose terms are checked.
    fn clash_with_nominee(&self, node: &Node, order: impl Fn(&'a Pod, &'a Pod) -> [&'a Pod; 2]) -> bool {
        let Some((snapshot, pod)) = self.nominations else { return false };
        let nominees = snapshot.nominated_on(&node.name);

        nominees.filter(|nominee| nominee.uid != pod.uid && nominee.priority >= pod.priority).any(|nominee| {
            let [holder, other] = order(pod, nominee);
            let mut terms = holder.rules.anti_affinity.iter();
            terms.any(|term| term.topology.domain(node).is_some() && snapshot.is_peer(other, &term.peers))
        })
    }

    /// Whether the node lacks the topology label of one of the spread constraints.
    pub(crate) fn lack_topology_label(&self, node: &Node) -> bool {
        self.spread.iter().any(|skew| !node.labels.contains_key(skew.pods.key))
    }

    /// Whether the Pod would violate a spread constraint on the node.
    pub(crate) fn would_be_skewed(&self, node: &Node) -> bool {
        self.spread.iter().any(|skew| node.labels.get(skew.pods.key).is_some_and(|domain| skew.is_violated_in(domain)))
    }

    /// Whether a node in this zone can take the Pod, as far as it depends on the zone.
    pub(crate) fn permit_zone(&self, zone: &str) -> bool {
        let by_zone = |counted: &&DomainCounts<'_>| counted.key == ZONE;
        let is_skewed = |skew: &SpreadLimit<'_>| skew.pods.key == ZONE && skew.is_violated_in(zone);
        !self.spread.iter().any(is_skewed)
            && self.affinity.iter().filter(by_zone).all(|term| self.is_first || term.in_domain(zone) > 0)
            && self.anti_affinity.iter().chain(&self.keep_away).filter(by_zone).all(|term| term.in_domain(zone) == 0)
    }
}

impl SpreadLimit<'_> {
    fn is_violated_in(&self, domain: &str) -> bool {
        let after = i64::from(self.pods.in_domain(domain)) + i64::from(self.itself);
        after - i64::from(self.least) > self.max
    }
}
