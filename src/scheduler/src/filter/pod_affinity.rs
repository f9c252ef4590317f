//! The filter for required Pod affinity: the Pods that each term selects must run in the node's topology domain, such
//! as its zone. If no Pod matches yet and the Pod matches its own terms, it may go to any node that has the topology
//! labels.

use super::Candidate;

pub(super) fn refuse(candidate: &Candidate<'_>) -> Option<String> {
    let is_satisfied = candidate.others.satisfy_affinity(candidate.node);
    (!is_satisfied).then(|| "node(s) didn't match pod affinity rules".to_owned())
}
