//! Renders Kubernetes Node objects as the nodes of the Quilt API.

use quilt_api_types::nodes::{Allocation, Node, NodeProblem, NodeState, Taint};
use quilt_kube_api::store::StoredObject;
use quilt_values::{condition, field, well_known};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::request::peering;

/// Derives the `state` of a node from its condition `Ready` and its taints.
pub(crate) fn state(node: &Value) -> NodeState {
    if is_draining(node) {
        return NodeState::Draining;
    }

    match condition::get(node, "Ready") {
        Some(ready) if ready["status"] == "True" => NodeState::Ready,
        Some(ready) if ready["status"] == "False" && ready["reason"] == "NodeRegistered" => NodeState::Registered,
        _ => NodeState::NotReady,
    }
}

/// Whether the node is being drained: it is cordoned, and has the taint for draining.
pub(crate) fn is_draining(node: &Value) -> bool {
    is_cordoned(node) && taints(node).any(|taint| taint["key"] == well_known::TAINT_DRAINING)
}

fn is_cordoned(node: &Value) -> bool {
    field::flag(node, &["spec", "unschedulable"])
}

fn taints(node: &Value) -> impl Iterator<Item = &Value> {
    field::items(node, &["spec", "taints"]).iter()
}

/// Returns the address of a type such as `InternalIP`.
pub(crate) fn address<'a>(node: &'a Value, kind: &str) -> Option<&'a str> {
    let addresses = field::items(node, &["status", "addresses"]);
    addresses.iter().find(|address| address["type"] == kind)?["address"].as_str()
}

/// Whether the node's agent terminates deleted Pods itself, and reports when they have ended.
pub(crate) fn is_pod_agent(node: &StoredObject) -> bool {
    node.annotation(well_known::POD_AGENT) == Some("true")
}

/// Returns the name with which the node has registered. The name of its object may differ, since it must be a valid
/// Kubernetes name.
pub(crate) fn exact_name(node: &StoredObject) -> &str {
    node.annotation(well_known::NAME).unwrap_or_else(|| node.name())
}

fn json_annotation<T: DeserializeOwned>(node: &StoredObject, name: &str) -> Option<T> {
    serde_json::from_str(node.annotation(name)?).ok()
}

/// Whether the control plane sets this taint. Such taints are not shown, because `state` has the same information.
fn is_own_taint(taint: &Value) -> bool {
    let key = field::text_or_empty(taint, &["key"]);
    key.starts_with(well_known::PREFIX) || key.starts_with("node.kubernetes.io/")
}

/// Renders a node, without the time of its last heartbeat.
pub(crate) fn render(cluster: &str, node: &StoredObject) -> Node {
    let state = state(&node.value);
    let labels = json_annotation(node, well_known::LABELS)
        .or_else(|| Deserialize::deserialize(&node.value["metadata"]["labels"]).ok());
    let taints = taints(&node.value).filter(|taint| !is_own_taint(taint));
    let unreachable = peering::read(&node.value).and_then(|stored| stored.reported.unreachable);

    Node {
        id: node.uid().to_owned(),
        cluster_id: cluster.to_owned(),
        name: exact_name(node).to_owned(),
        public_ip: address(&node.value, "ExternalIP").map(str::to_owned),
        private_ip: address(&node.value, "InternalIP").map(str::to_owned),
        agent_version: node.annotation(well_known::AGENT_VERSION).map(str::to_owned),
        state,
        schedulable: state == NodeState::Ready && !is_cordoned(&node.value),
        labels: labels.unwrap_or_default(),
        taints: taints.filter_map(|taint| Taint::deserialize(taint).ok()).collect(),
        gpu_inventory: json_annotation(node, well_known::GPU_INVENTORY).unwrap_or_default(),
        gpu_runtime: json_annotation(node, well_known::GPU_RUNTIME),
        vmm_runtime: json_annotation(node, well_known::VMM_RUNTIME),
        unreachable_peers: unreachable.filter(|peers| peers.count > 0),
        problems: NodeProblem::list(&node.value),
        last_heartbeat_at: None,
        created_at: node.created_at(),
    }
}

/// Returns the subnet and the network settings of a node; `None` if no agent has registered it.
pub(crate) fn allocation(cluster: &str, node: &StoredObject) -> Option<Allocation> {
    Some(Allocation {
        node_id: node.uid().to_owned(),
        cluster_id: cluster.to_owned(),
        pod_cidr: node.text(&["spec", "podCIDR"]).to_owned(),
        network: json_annotation(node, well_known::ALLOCATION)?,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The state depends on the condition `Ready`. A node is draining only if it has both the cordon and the taint.
    #[test]
    fn node_objects_have_a_state() {
        let node = |status: &str, reason: &str, cordoned: bool, taint: Option<&str>| {
            json!({"spec": {"unschedulable": cordoned, "taints": taint.map(|key| vec![json!({"key": key, "effect": "NoSchedule"})])},
                   "status": {"conditions": [{"type": "Ready", "status": status, "reason": reason}]}})
        };

        assert_eq!(state(&node("True", "", false, None)).name(), "ready");
        assert_eq!(state(&node("True", "", true, None)).name(), "ready");
        assert_eq!(state(&node("False", "NodeRegistered", false, None)).name(), "registered");
        assert_eq!(state(&node("False", "AgentNotReady", false, None)).name(), "not_ready");
        assert_eq!(state(&node("Unknown", "", false, None)).name(), "not_ready");
        assert_eq!(state(&node("True", "", true, Some(well_known::TAINT_DRAINING))).name(), "draining");
        assert_eq!(state(&node("True", "", false, Some(well_known::TAINT_DRAINING))).name(), "ready");
        assert_eq!(state(&json!({})).name(), "not_ready");
    }
}
