//! Spread constraints with `ScheduleAnyway`. Pods without a constraint are spread over nodes and zones with those of the
//! same `ReplicaSet`, `StatefulSet` or `ReplicationController`.

use crate::filter::Candidate;
use crate::soft_rules::SoftRules;

pub(super) fn value(candidate: &Candidate<'_>, soft_rules: &SoftRules<'_>) -> i64 {
    soft_rules.crowd(candidate.node, candidate.ledger).unwrap_or(-1)
}
