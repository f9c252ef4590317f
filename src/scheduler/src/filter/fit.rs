//! The filter for resources: the node must have room for one more Pod, and enough free CPU, memory and other resources
//! for the Pod's requests.

use quilt_values::well_known::GPU;

use super::Candidate;
use crate::resources::PODS;

pub(super) fn refuse(candidate: &Candidate<'_>) -> Option<String> {
    let Candidate { pod, node, ledger, .. } = candidate;
    if node.has(PODS).is_some_and(|most| ledger.pods >= most) {
        return Some("Too many pods".to_owned());
    }

    let is_short = |resource: &str, requested: i64| {
        let used = ledger.requested.get(resource).unwrap_or_default();
        node.has(resource).is_some_and(|has| requested > has.saturating_sub(used).max(0))
    };
    // GPUs have their own filter, which knows their ids.
    let mut requests = pod.requests.iter().filter(|(resource, _)| *resource != GPU);
    requests
        .find(|(resource, requested)| is_short(resource, *requested))
        .map(|(resource, _)| format!("Insufficient {resource}"))
}
