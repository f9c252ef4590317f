//! The filter for readiness. A node that runs quiltd's agent and is not ready counts as tainted even before it has the
//! taint. For nodes of kubelets only the taints count, as in Kubernetes.

use quilt_values::summary::Ready;
use quilt_values::well_known::{AGENT, TAINT_NOT_READY, TAINT_UNREACHABLE};

use super::Candidate;

pub(super) fn refuse(candidate: &Candidate<'_>) -> Option<String> {
    let Candidate { pod, node, .. } = candidate;
    if node.ready || !node.labels.contains_key(AGENT) {
        return None;
    }

    let taint = if node.summary.ready == Ready::Unknown { TAINT_UNREACHABLE } else { TAINT_NOT_READY };
    let is_tolerated = pod.tolerations.iter().any(|toleration| toleration.tolerates(taint, "", "NoSchedule"));
    (!is_tolerated).then(|| "node(s) were not ready".to_owned())
}
