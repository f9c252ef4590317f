//! [`SoftRules`]: what a Pod prefers, and what other Pods prefer for it, with the numbers of Pods that this refers to.

use std::borrow::Cow;

use quilt_values::well_known::HOSTNAME;

use crate::node::Node;
use crate::others::{Counted, Others};
use crate::peers::{Tally, ZONE};
use crate::pod::Pod;
use crate::score::node_affinity;
use crate::snapshot::{Ledger, Snapshot};

#[derive(Debug, Default)]
pub struct SoftRules<'a> {
    /// Pods that attract it, or that it or they prefer to avoid, which have a negative weight.
    peers: Vec<(i64, Counted<'a>)>,
    spread: Vec<Evenness<'a>>,
    /// For a Pod without a constraint of its own.
    spread_by_default: Option<ByDefault<'a>>,
    /// Whether it prefers some nodes, not only others less.
    for_some_nodes: bool,
    /// It is to be spread over domains that are neither nodes nor zones, and may be anywhere.
    pub(crate) are_far: bool,
}

/// A constraint that may be violated.
#[derive(Debug)]
struct Evenness<'a> {
    pods: Counted<'a>,
    growth: Growth,
}

/// How much one more Pod in a domain counts: more if there are more domains.
#[derive(Clone, Copy, Debug)]
struct Growth {
    each: f64,
    /// Makes small differences less important.
    base: f64,
}

#[derive(Debug)]
struct ByDefault<'a> {
    owner: &'a str,
    zones: Option<&'a Tally>,
    by_node: Growth,
    by_zone: Growth,
}

impl Growth {
    fn new(domains: usize, max_skew: i64) -> Self {
        Self { each: (domains as f64 + 2.0).ln(), base: (max_skew - 1) as f64 }
    }

    fn of(self, pods: u32) -> f64 {
        f64::from(pods) * self.each + self.base
    }
}

impl<'a> SoftRules<'a> {
    #[must_use]
    pub fn of(snapshot: &'a Snapshot, pod: &'a Pod, others: &Others<'_>) -> Self {
        let rules = &pod.rules;
        let preferred = rules.preferred.iter().map(|(weight, term)| (*weight, Counted::new(snapshot, term, true, &[])));
        let concerning = snapshot.peers().concerning(pod).filter_map(|(_, holders)| {
            Some((holders.weight?, Counted::known(&holders.topology.key, Cow::Borrowed(&holders.pods))))
        });
        let peers: Vec<(i64, Counted<'a>)> = preferred.chain(concerning).collect();
        // A search for preferred nodes would be in vain if required rules keep the Pod out of all their zones.
        let zones = node_affinity::preferred_zones(pod, snapshot.zones());
        let is_in_vain = zones.is_some_and(|zones| !zones.into_iter().any(|zone| others.permit_zone(zone)));
        let for_some_nodes = (!rules.nodes.is_empty() && !is_in_vain) || peers.iter().any(|(weight, _)| *weight > 1);
        let mut are_far = false;
        let mut spread = Vec::new();
        for constraint in rules.spread.iter().filter(|constraint| !constraint.required) {
            let topology = &constraint.on.topology;
            are_far |= topology.key != ZONE && topology.key != HOSTNAME;
            let domains = snapshot.peers().domains(snapshot.nodes_by_name(), topology);
            let pods = Counted::new(snapshot, &constraint.on, false, &[]);
            spread.push(Evenness { pods, growth: Growth::new(domains, constraint.max_skew) });
        }
        let owner = pod.spread_owner().filter(|_| rules.spread.is_empty());
        let spread_by_default = owner.map(|owner| ByDefault {
            owner,
            zones: snapshot.peers().zones_of(owner),
            by_node: Growth::new(snapshot.node_count(), 3),
            by_zone: Growth::new(snapshot.zones().len(), 5),
        });
        Self { peers, spread, spread_by_default, for_some_nodes, are_far }
    }

    pub(crate) const fn are_for_some_nodes(&self) -> bool {
        self.for_some_nodes
    }

    /// How well a node meets what it prefers about labels and Pods. More is better.
    pub(crate) fn met_by(&self, pod: &Pod, node: &Node) -> i64 {
        node_affinity::weight(pod, node).saturating_add(self.attraction(node))
    }

    /// How much the Pods in the domains of a node attract it.
    pub(crate) fn attraction(&self, node: &Node) -> i64 {
        let attraction = |(weight, pods): &(i64, Counted<'_>)| weight.saturating_mul(pods.at(node).unwrap_or(0).into());
        self.peers.iter().map(attraction).fold(0, i64::saturating_add)
    }

    /// How many Pods there are in the domains of a node, by the constraints; `None` if it is in none.
    pub(crate) fn crowd(&self, node: &Node, ledger: &Ledger) -> Option<i64> {
        let mut crowd = 0.0;
        for Evenness { pods, growth } in &self.spread {
            crowd += growth.of(pods.at(node)?);
        }
        if let Some(ByDefault { owner, zones, by_node, by_zone }) = &self.spread_by_default {
            crowd += by_node.of(ledger.held(owner));
            if let Some(zone) = node.labels.get(ZONE) {
                crowd += by_zone.of(zones.map_or(0, |zones| zones.at(zone)));
            }
        }
        Some(crowd.round() as i64)
    }
}
