//! The score for preferred Pod affinity and anti-affinity. It counts both the terms of the new Pod and the terms of the
//! Pods that already run.

use crate::filter::Candidate;
use crate::soft_rules::SoftRules;

pub(super) fn value(candidate: &Candidate<'_>, soft_rules: &SoftRules<'_>) -> i64 {
    soft_rules.attraction(candidate.node)
}
