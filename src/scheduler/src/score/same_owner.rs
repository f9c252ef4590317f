//! The cost that spreads the Pods of one owner over the nodes: the number of the owner's Pods on a node.

use crate::filter::Candidate;

pub(super) fn cost(candidate: &Candidate<'_>, _home: Option<&str>) -> u64 {
    candidate.pod.owner.as_ref().map_or(0, |owner| u64::from(candidate.ledger.held(&owner.uid)))
}
