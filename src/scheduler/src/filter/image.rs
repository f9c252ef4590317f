//! The filter for Quilt Workloads without an image. Such a Workload runs a program directly on the host, and nodes
//! whose agents run containers do not allow that.

use super::Candidate;

pub(super) fn refuse(candidate: &Candidate<'_>) -> Option<String> {
    (candidate.pod.runs_on_host && candidate.node.needs_images)
        .then(|| "node(s) run only workloads with an image".to_owned())
}
