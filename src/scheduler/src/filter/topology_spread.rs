//! The filter for topology spread constraints with `DoNotSchedule`. With the new Pod, the node's domain (such as its
//! zone) may have at most `maxSkew` more matching Pods than the domain with the fewest.

use super::Candidate;

pub(super) fn refuse(candidate: &Candidate<'_>) -> Option<String> {
    let Candidate { node, others, .. } = candidate;
    if others.lack_topology_label(node) {
        return Some("node(s) didn't match pod topology spread constraints (missing required label)".to_owned());
    }
    others.would_be_skewed(node).then(|| "node(s) didn't match pod topology spread constraints".to_owned())
}
