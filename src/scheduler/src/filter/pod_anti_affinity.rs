//! The filter for required Pod anti-affinity. It checks both the terms of the new Pod and the terms of the Pods that
//! already run.

use super::Candidate;

pub(super) fn refuse(candidate: &Candidate<'_>) -> Option<String> {
    let Candidate { node, others, .. } = candidate;
    if others.violate_pod_anti_affinity(node) {
        return Some("node(s) didn't match pod anti-affinity rules".to_owned());
    }
    others.repel_pod(node).then(|| "node(s) didn't satisfy existing pods anti-affinity rules".to_owned())
}
