//! The cost that prefers nodes with fewer Pods. Pods that are being deleted do not count.

use crate::filter::Candidate;

pub(super) fn cost(candidate: &Candidate<'_>, _home: Option<&str>) -> u64 {
    u64::from(candidate.ledger.placements)
}
