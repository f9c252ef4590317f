//! The filter for `spec.nodeName`: a Pod that names a node goes only to that node.

use super::Candidate;

pub(super) fn refuse(candidate: &Candidate<'_>) -> Option<String> {
    let wanted = &candidate.pod.node;
    let is_other_node = !wanted.is_empty() && *wanted != candidate.node.name;
    is_other_node.then(|| "node(s) didn't match the requested node name".to_owned())
}
