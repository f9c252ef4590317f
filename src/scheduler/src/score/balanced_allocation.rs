//! The score that prefers nodes where the used shares of CPU and memory are similar. It is 0 for Pods that request
//! neither.

use crate::filter::Candidate;
use crate::node::Node;
use crate::resources::Resources;
use crate::snapshot::NodeLedger;
use crate::soft_rules::SoftRules;

pub(super) fn value(candidate: &Candidate<'_>, _soft_rules: &SoftRules<'_>) -> i64 {
    let Candidate { pod, node, ledger, .. } = candidate;
    let requests = |resource: &str| pod.requests.get(resource).unwrap_or(0) > 0;
    if requests("cpu") || requests("memory") { balance(node, ledger, &pod.requests) } else { 0 }
}

/// Returns the balance of a node with `requests` added: from 50, if one resource is full and the other unused, to 100.
pub(crate) fn balance(node: &Node, ledger: &NodeLedger, requests: &Resources) -> i64 {
    // The used share of a resource, in thousandths.
    let used = |resource: &str| {
        let amount = |resources: &Resources| resources.get(resource).unwrap_or(0);
        let used = amount(&ledger.requested).saturating_add(amount(requests));
        let share = used.saturating_mul(1_000).checked_div(node.has(resource)?)?;
        Some(share.min(1_000))
    };

    let difference = used("cpu").zip(used("memory")).map_or(0, |(cpu, memory)| (cpu - memory).abs());
    (2_000 - difference) / 20
}
