//! Required Pod affinity: the Pods that it names must run in the domains of the node. The first Pod of a group that
//! matches itself may go to any node that is in a domain.

use super::Candidate;

pub(super) fn refuse(candidate: &Candidate<'_>) -> Option<String> {
    let are_near = candidate.others.are_near(candidate.node);
    (!are_near).then(|| "node(s) didn't match pod affinity rules".to_owned())
}
