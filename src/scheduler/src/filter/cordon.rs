//! Cordoned nodes take only Pods that tolerate `node.kubernetes.io/unschedulable`.

use quilt_values::well_known::TAINT_UNSCHEDULABLE;

use super::Candidate;

pub(super) fn refuse(candidate: &Candidate<'_>) -> Option<String> {
    let tolerated = || {
        let mut tolerations = candidate.pod.tolerations.iter();
        tolerations.any(|toleration| toleration.tolerates(TAINT_UNSCHEDULABLE, "", "NoSchedule"))
    };
    (candidate.node.cordoned && !tolerated()).then(|| "node(s) were unschedulable".to_owned())
}
