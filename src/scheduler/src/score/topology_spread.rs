//! The score for topology spread constraints with `ScheduleAnyway`. A Pod without a constraint is spread over nodes and
//! zones together with the other Pods of its `ReplicaSet`, `StatefulSet` or `ReplicationController`.

use crate::filter::Candidate;
use crate::soft_rules::SoftRules;

/// Returns the weighted number of matching Pods in the node's topology domains, such as its zone, or -1 if the node
/// lacks the topology label of a constraint.
pub(super) fn value(candidate: &Candidate<'_>, soft_rules: &SoftRules<'_>) -> i64 {
    soft_rules.crowd(candidate.node, candidate.ledger).unwrap_or(-1)
}
