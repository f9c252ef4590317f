//! Preferred node affinity.

use std::collections::BTreeSet;

use quilt_values::labels::Labels;

use crate::filter::Candidate;
use crate::node::Node;
use crate::peers::ZONE;
use crate::pod::Pod;
use crate::soft_rules::SoftRules;

pub(super) fn value(candidate: &Candidate<'_>, _soft_rules: &SoftRules<'_>) -> i64 {
    weight(candidate.pod, candidate.node)
}

/// The weights of the terms that hold for the node.
pub(crate) fn weight(pod: &Pod, node: &Node) -> i64 {
    let met = pod.rules.nodes.iter().filter(|(_, term)| term.holds(&node.name, &node.labels));
    met.map(|(weight, _)| *weight).fold(0, i64::saturating_add)
}

/// The zones that a Pod prefers, if each of its terms prefers some of these zones to the others.
pub(crate) fn preferred_zones<'z>(pod: &Pod, zones: impl Iterator<Item = &'z str>) -> Option<BTreeSet<&'z str>> {
    pod.rules.nodes.first()?;
    let zones: Vec<_> = zones.map(|zone| (zone, Labels::from_iter([(ZONE.to_owned(), zone.to_owned())]))).collect();
    let mut preferred = BTreeSet::new();
    for (_, term) in &pod.rules.nodes {
        let own: Vec<_> = zones.iter().filter(|(_, labels)| term.holds("", labels)).map(|(zone, _)| *zone).collect();
        if !(1..zones.len()).contains(&own.len()) {
            return None;
        }
        preferred.extend(own);
    }
    Some(preferred)
}
