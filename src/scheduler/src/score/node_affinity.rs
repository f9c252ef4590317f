//! Preferred node affinity.

use crate::filter::Candidate;
use crate::node::Node;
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
