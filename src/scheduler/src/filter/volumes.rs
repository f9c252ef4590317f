//! The filter for volumes: the Pod's PersistentVolumeClaims must exist, and their volumes must be usable on the node.

use super::Candidate;

pub(super) fn refuse(candidate: &Candidate<'_>) -> Option<String> {
    candidate.others.volumes.refuse(candidate.node)
}
