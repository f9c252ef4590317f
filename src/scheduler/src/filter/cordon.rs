//! The filter for cordoned nodes, which take only Pods that tolerate `node.kubernetes.io/unschedulable`.

use quilt_values::well_known::TAINT_UNSCHEDULABLE;

use super::Candidate;

pub(super) fn refuse(candidate: &Candidate<'_>) -> Option<String> {
    if !candidate.node.cordoned {
        return None;
    }

    let mut tolerations = candidate.pod.tolerations.iter();
    let is_tolerated = tolerations.any(|toleration| toleration.tolerates(TAINT_UNSCHEDULABLE, "", "NoSchedule"));
    (!is_tolerated).then(|| "node(s) were unschedulable".to_owned())
}
