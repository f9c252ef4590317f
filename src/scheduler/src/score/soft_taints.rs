//! The cost and the score that avoid nodes with taints of effect `PreferNoSchedule`: the number of such taints that the
//! Pod does not tolerate.

use crate::filter::Candidate;
use crate::soft_rules::SoftRules;

pub(crate) fn cost(candidate: &Candidate<'_>, _home: Option<&str>) -> u64 {
    let Candidate { pod, node, .. } = candidate;
    let soft = node.taints.iter().filter(|taint| taint.effect == "PreferNoSchedule");
    soft.filter(|taint| !taint.is_tolerated(&pod.tolerations)).count() as u64
}

pub(super) fn value(candidate: &Candidate<'_>, _soft_rules: &SoftRules<'_>) -> i64 {
    i64::try_from(cost(candidate, None)).unwrap_or(i64::MAX)
}
