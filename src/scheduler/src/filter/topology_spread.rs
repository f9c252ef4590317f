//! Spread constraints with `DoNotSchedule`: with the Pod, its domain may have only so many Pods more than the one with
//! the fewest.

use super::Candidate;

pub(super) fn refuse(candidate: &Candidate<'_>) -> Option<String> {
    let Candidate { node, others, .. } = candidate;
    if others.have_no_domain(node) {
        return Some("node(s) didn't match pod topology spread constraints (missing required label)".to_owned());
    }
    others.would_be_skewed(node).then(|| "node(s) didn't match pod topology spread constraints".to_owned())
}
