//! Preferred Pod affinity and anti-affinity, that of the Pod and that of the Pods which are there already.

use crate::filter::Candidate;
use crate::soft_rules::SoftRules;

pub(super) fn value(candidate: &Candidate<'_>, soft_rules: &SoftRules<'_>) -> i64 {
    soft_rules.attraction(candidate.node)
}
