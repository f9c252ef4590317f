//! Synthesizes the Lease of an agent's node, which `kubectl describe node` reads.
//!
//! An *agent* is this project's alternative to the kubelet. Its heartbeats are not writes, so the Lease of its node is
//! not stored: a GET builds it from the last heartbeat that the leader has received.

use quilt_raft::View;
use quilt_values::timestamp::Timestamp;
use quilt_values::{field, well_known};
use serde_json::{Value, json};

use crate::access::authz::node::LEASES;
use crate::http::problem::Problem;
use crate::kubernetes::request::KubeRequest;
use crate::store::leader::{last_heartbeats, stored_heartbeat};
use crate::store::{NODES, directory};

/// Returns the Lease if the request asks for the Lease of a node that runs a Quilt agent. No Lease is synthesized for a
/// node that runs a kubelet, because the kubelet has to notice that its Lease is missing, and create it.
pub(crate) async fn build_agent_lease(request: &KubeRequest, view: &View) -> Result<Option<Value>, Problem> {
    let api = &request.api;
    let kind = &request.kind;
    let namespace = &request.namespace;
    let name = &request.name;
    if namespace != LEASES || kind.group != "coordination.k8s.io" || kind.kind != "Lease" {
        return Ok(None);
    }

    let cluster = request.cluster.id.as_str();
    let node = NODES.get(view, cluster, "", name)?;
    let entry = directory::find(view, cluster)?;
    let (Some(node), Some(entry)) = (node, entry) else { return Ok(None) };
    if field::text(&node.value, &["metadata", "labels", well_known::AGENT]) != Some("true") {
        return Ok(None);
    }

    let received = last_heartbeats(&api.replica, cluster, std::slice::from_ref(name), request.deadline).await;
    let renewed = stored_heartbeat(&node).max(received.unwrap_or_default().remove(name));
    let renewed = Timestamp(0).plus_secs(renewed.unwrap_or_else(|| node.created_at())).rfc3339();

    Ok(Some(json!({
        "apiVersion": kind.api_version(),
        "kind": "Lease",
        "metadata": {
            "name": name, "namespace": LEASES, "creationTimestamp": node.text(&["metadata", "creationTimestamp"]),
            "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": name, "uid": node.uid()}],
        },
        "spec": {
            "holderIdentity": name, "leaseDurationSeconds": entry.cluster.node_timeout_secs,
            // Clients accept only times with microseconds here.
            "renewTime": renewed.replace('Z', ".000000Z"),
        },
    })))
}
