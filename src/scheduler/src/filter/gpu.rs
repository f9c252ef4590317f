//! The filter for GPUs. Each GPU belongs to one Pod, so the requested number of GPUs, or the GPUs requested by id, must
//! be free on the node.

use quilt_values::well_known::GPU;

use super::Candidate;
use crate::node::Node;
use crate::pod::Pod;
use crate::snapshot::NodeLedger;

pub(super) fn refuse(candidate: &Candidate<'_>) -> Option<String> {
    let Candidate { pod, node, ledger, .. } = candidate;
    let requested = pod.gpus();
    if requested == 0 {
        return None;
    }

    if !pod.gpu_ids.is_empty() {
        let is_free = |id: &String| node.gpus.contains(id) && !ledger.gpus.contains_key(id);
        return (!pod.gpu_ids.iter().all(is_free)).then(|| "node(s) didn't have the requested GPUs free".to_owned());
    }

    let has = usize::try_from(node.has(GPU).unwrap_or_default()).unwrap_or_default();
    let used = ledger.gpus.len() + ledger.gpus_unnamed;
    (requested > has.saturating_sub(used)).then(|| format!("Insufficient {GPU}"))
}

/// Returns the GPUs that a Pod gets on a node that has passed the filter: the ids that the Pod requests, or else the
/// first free ids.
#[must_use]
pub fn assign(pod: &Pod, node: &Node, ledger: &NodeLedger) -> Vec<String> {
    if !pod.gpu_ids.is_empty() {
        return pod.gpu_ids.clone();
    }
    node.gpus.iter().filter(|id| !ledger.gpus.contains_key(*id)).take(pod.gpus()).cloned().collect()
}
