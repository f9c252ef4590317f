//! The filter for taints: nodes with taints of effect `NoSchedule` or `NoExecute` take only Pods that tolerate them.

use super::Candidate;

pub(super) fn refuse(candidate: &Candidate<'_>) -> Option<String> {
    let untolerated = candidate.node.untolerated_taint(&candidate.pod.tolerations)?;
    let value = untolerated.value.as_deref().unwrap_or_default();
    Some(format!("node(s) had untolerated taint {{{}: {value}}}", untolerated.key))
}
