//! The filter for a Pod's `nodeSelector` and its required node affinity.

use super::Candidate;
use crate::node::Node;
use crate::pod::Pod;

pub(super) fn refuse(candidate: &Candidate<'_>) -> Option<String> {
    let is_permitted = permits(candidate.pod, candidate.node);
    (!is_permitted).then(|| "node(s) didn't match Pod's node affinity/selector".to_owned())
}

/// Whether a node matches the Pod's `nodeSelector` and one term of its required node affinity.
pub(crate) fn permits(pod: &Pod, node: &Node) -> bool {
    let terms = pod.node_terms.as_ref();
    pod.node_selector.iter().all(|(label, value)| node.labels.get(label) == Some(value))
        && terms.is_none_or(|terms| terms.iter().any(|term| term.holds(&node.name, &node.labels)))
}
