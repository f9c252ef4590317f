//! The cost that keeps a replacement Pod on the node of the Pod that it replaces.
//!
//! `home` is the name of that node.

use crate::filter::Candidate;

pub(super) fn cost(candidate: &Candidate<'_>, home: Option<&str>) -> u64 {
    u64::from(home.is_some_and(|home| home != candidate.node.name))
}
