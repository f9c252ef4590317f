//! Required Pod anti-affinity, that of the Pod and that of the Pods which are there already.

use super::Candidate;

pub(super) fn refuse(candidate: &Candidate<'_>) -> Option<String> {
    let Candidate { node, others, .. } = candidate;
    if others.violate_its_anti_affinity(node) {
        return Some("node(s) didn't match pod anti-affinity rules".to_owned());
    }
    others.keep_it_away(node).then(|| "node(s) didn't satisfy existing pods anti-affinity rules".to_owned())
}
