//! The score for topology spread constraints with `ScheduleAnyway`. A Pod without a constraint is spread over nodes and
//! zones together with the other Pods of its `ReplicaSet`, `StatefulSet` or `ReplicationController`.

use crate::filter::Candidate;
use crate::soft_rules::SoftRules;

/// Returns how crowded the node's domains are, or -1 if the node lacks a topology label.
pub(super) fn value(candidate: &Candidate<'_>, soft_rules: &SoftRules<'_>) -> i64 {
    soft_rules.crowd(candidate.node, candidate.ledger).unwrap_or(-1)
}
