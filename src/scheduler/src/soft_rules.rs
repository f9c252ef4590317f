//! [`SoftRules`] gathers the preferences that affect the score of one Pod: its preferred affinity, the preferred
//! affinity of other Pods towards it, and its spread constraints with `ScheduleAnyway`, each with the counts of Pods
//! that it needs.
//!
//! A *domain* is the set of nodes with the same value of a topology label, such as a zone.

use std::borrow::Cow;

use quilt_values::well_known::HOSTNAME;

use crate::node::Node;
use crate::others::{DomainCounts, OtherObjects};
use crate::peers::{Tally, ZONE};
use crate::pod::Pod;
use crate::score::node_affinity;
use crate::snapshot::{NodeLedger, Snapshot};

#[derive(Debug, Default)]
pub struct SoftRules<'a> {
    /// For each affinity term, its weight and the number of Pods in each domain that attract this Pod. A negative
    /// weight means that this Pod prefers to avoid those Pods, or that they prefer to avoid it.
    peers: Vec<(i64, DomainCounts<'a>)>,
    spread: Vec<SoftSpread<'a>>,
    /// The default spread, for a Pod without a constraint of its own.
    spread_by_default: Option<DefaultSpread<'a>>,
    /// Whether the Pod is attracted to some nodes, rather than only avoiding some.
    for_some_nodes: bool,
    /// Whether the Pod is to be spread over domains that are neither nodes nor zones. The best node may then be the
    /// last one examined, so the search for a node must not stop after a few good ones.
    pub(crate) needs_full_search: bool,
}

/// A topology spread constraint with `ScheduleAnyway`.
#[derive(Debug)]
struct SoftSpread<'a> {
    pods: DomainCounts<'a>,
    growth: CrowdWeight,
}

/// The weight of the Pods in a domain, as a linear function of their number.
#[derive(Clone, Copy, Debug)]
struct CrowdWeight {
    /// The weight of one Pod, which is larger if there are more domains.
    each: f64,
    /// A constant from `maxSkew`, which makes small differences less important.
    base: f64,
}

/// The spread of an owner's Pods over nodes and zones that applies without a constraint.
#[derive(Debug)]
struct DefaultSpread<'a> {
    owner: &'a str,
    zones: Option<&'a Tally>,
    by_node: CrowdWeight,
    by_zone: CrowdWeight,
}

impl CrowdWeight {
    fn new(domains: usize, max_skew: i64) -> Self {
        Self { each: (domains as f64 + 2.0).ln(), base: (max_skew - 1) as f64 }
    }

    fn weigh(self, pods: u32) -> f64 {
        f64::from(pods) * self.each + self.base
    }
}

impl<'a> SoftRules<'a> {
    #[must_use]
    pub fn for_pod(snapshot: &'a Snapshot, pod: &'a Pod, others: &OtherObjects<'_>) -> Self {
        let rules = &pod.rules;
        let preferred =
            rules.preferred.iter().map(|(weight, term)| (*weight, DomainCounts::new(snapshot, term, true, &[])));
        let concerning = snapshot.peers().concerning(pod).filter_map(|(_, holders)| {
            Some((holders.weight?, DomainCounts::known(&holders.topology.key, Cow::Borrowed(&holders.pods))))
        });
        let peers: Vec<(i64, DomainCounts<'a>)> = preferred.chain(concerning).collect();

        // Do not search for the nodes that the Pod prefers if its required rules keep it out of all their zones.
        let zones = node_affinity::preferred_zones(pod, snapshot.zones());
        let is_in_vain = zones.is_some_and(|zones| !zones.into_iter().any(|zone| others.permit_zone(zone)));
        let for_some_nodes = (!rules.nodes.is_empty() && !is_in_vain) || peers.iter().any(|(weight, _)| *weight > 1);

        let mut needs_full_search = false;
        let mut spread = Vec::new();
        for constraint in rules.spread.iter().filter(|constraint| !constraint.required) {
            let topology = &constraint.on.topology;
            needs_full_search |= topology.key != ZONE && topology.key != HOSTNAME;
            let domains = snapshot.peers().domains(snapshot.nodes_by_name(), topology);
            let pods = DomainCounts::new(snapshot, &constraint.on, false, &[]);
            spread.push(SoftSpread { pods, growth: CrowdWeight::new(domains, constraint.max_skew) });
        }

        let owner = if rules.spread.is_empty() { pod.spread_owner() } else { None };
        let spread_by_default = owner.map(|owner| DefaultSpread {
            owner,
            zones: snapshot.peers().zones_of(owner),
            by_node: CrowdWeight::new(snapshot.node_count(), 3),
            by_zone: CrowdWeight::new(snapshot.zones().len(), 5),
        });

        Self { peers, spread, spread_by_default, for_some_nodes, needs_full_search }
    }

    pub(crate) const fn are_for_some_nodes(&self) -> bool {
        self.for_some_nodes
    }

    /// How well a node meets the Pod's preferred node affinity and Pod affinity. More is better.
    pub(crate) fn met_by(&self, pod: &Pod, node: &Node) -> i64 {
        node_affinity::weight(pod, node).saturating_add(self.attraction(node))
    }

    /// How much the Pods in the domains of a node attract this Pod.
    pub(crate) fn attraction(&self, node: &Node) -> i64 {
        let attraction =
            |(weight, pods): &(i64, DomainCounts<'_>)| weight.saturating_mul(pods.at(node).unwrap_or(0).into());
        self.peers.iter().map(attraction).fold(0, i64::saturating_add)
    }

    /// The weighted number of matching Pods in the domains of a node, over all spread constraints. `None` if the node
    /// lacks the topology label of a constraint.
    pub(crate) fn crowd(&self, node: &Node, ledger: &NodeLedger) -> Option<i64> {
        let mut crowd = 0.0;
        for SoftSpread { pods, growth } in &self.spread {
            crowd += growth.weigh(pods.at(node)?);
        }
        if let Some(DefaultSpread { owner, zones, by_node, by_zone }) = &self.spread_by_default {
            crowd += by_node.weigh(ledger.held(owner));
            if let Some(zone) = node.labels.get(ZONE) {
                crowd += by_zone.weigh(zones.map_or(0, |zones| zones.at(zone)));
            }
        }
        Some(crowd.round() as i64)
    }
}
