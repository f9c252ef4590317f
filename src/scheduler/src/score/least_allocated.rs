//! The score that prefers nodes with more free CPU and memory.

use crate::filter::Candidate;
use crate::node::Node;
use crate::resources::Footprint;
use crate::soft_rules::SoftRules;

pub(super) fn value(candidate: &Candidate<'_>, _soft_rules: &SoftRules<'_>) -> i64 {
    free_percent(candidate.node, candidate.ledger.footprint.plus(candidate.pod.footprint))
}

/// Returns the mean of the free percentages of CPU and memory on a node whose Pods use the amounts in `footprint`.
pub(crate) fn free_percent(node: &Node, footprint: Footprint) -> i64 {
    let free = |resource: &str, used: i64| match node.has(resource) {
        None => Some(100),
        Some(has) => has.saturating_sub(used).max(0).saturating_mul(100).checked_div(has),
    };

    match (free("cpu", footprint.cpu), free("memory", footprint.memory)) {
        (Some(cpu), Some(memory)) => i64::midpoint(cpu, memory),
        (one, other) => one.or(other).unwrap_or(0),
    }
}
