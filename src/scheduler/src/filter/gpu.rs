//! Each device belongs to one Pod: the requested number, or the devices requested by id, must be free.

use quilt_values::well_known::GPU;

use super::Candidate;
use crate::node::Node;
use crate::pod::Pod;
use crate::snapshot::Ledger;

pub(super) fn refuse(candidate: &Candidate<'_>) -> Option<String> {
    let Candidate { pod, node, ledger, .. } = candidate;
    let requested = pod.gpus();
    if requested == 0 {
        return None;
    }
    if !pod.gpu_ids.is_empty() {
        let free = |id: &String| node.gpus.contains(id) && !ledger.gpus.contains_key(id);
        return (!pod.gpu_ids.iter().all(free)).then(|| "node(s) didn't have the requested GPUs free".to_owned());
    }
    let has = usize::try_from(node.has(GPU).unwrap_or_default()).unwrap_or_default();
    let used = ledger.gpus.len() + ledger.gpus_unnamed;
    (requested > has.saturating_sub(used)).then(|| format!("Insufficient {GPU}"))
}

/// The devices that a Pod gets on a node that passed: those it requests by id, or else the first free ones.
#[must_use]
pub fn assign(pod: &Pod, node: &Node, ledger: &Ledger) -> Vec<String> {
    if !pod.gpu_ids.is_empty() {
        return pod.gpu_ids.clone();
    }
    node.gpus.iter().filter(|id| !ledger.gpus.contains_key(*id)).take(pod.gpus()).cloned().collect()
}
