//! The score for a Pod's preferred node affinity: the sum of the weights of the terms that a node matches.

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

/// Returns the sum of the weights of the Pod's terms that hold for the node.
pub(crate) fn weight(pod: &Pod, node: &Node) -> i64 {
    let met = pod.rules.nodes.iter().filter(|(_, term)| term.holds(&node.name, &node.labels));
    met.map(|(weight, _)| *weight).fold(0, i64::saturating_add)
}

/// Returns the zones that a Pod prefers, provided that each of its terms matches some of the zones but not all.
pub(crate) fn preferred_zones<'z>(pod: &Pod, zones: impl Iterator<Item = &'z str>) -> Option<BTreeSet<&'z str>> {
    if pod.rules.nodes.is_empty() {
        return None;
    }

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
