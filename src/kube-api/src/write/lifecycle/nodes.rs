//! The lifecycle of Nodes.
//!
//! A node is run by either a Quilt *agent* or a kubelet. The node of an agent has three internal records beside its
//! Node object: for the agent's token, the node's name and its Pod subnet. Deleting the Node, through the Kubernetes
//! API or the Quilt API, deletes these records in the same transaction. Uncordoning a Node also removes the taint with
//! which the control plane drains it.

use quilt_proto::{Compare, Op};
use quilt_raft::View;
use quilt_values::field;
use quilt_values::well_known::{NAME, TAINT_DRAINING};
use serde_json::{Value, json};

use super::{AllocationContext, Claims, node_labels, pod_cidr};
use crate::access::authn::token::internal;
use crate::http::problem::Problem;
use crate::store::record;
use crate::write::ObjectWrite;
use crate::write::admission::Part;
pub use crate::write::admission::node_restriction::is_restricted_label;

/// Returns the internal record for a node's name. That record holds the names of the node's token record and subnet
/// record, so that those can be deleted with the Node.
pub fn name_record(token: &str, node: &str, node_id: &str, subnet: &str) -> Value {
    json!({"node": node, "node_id": node_id, "token": token, "subnet": subnet})
}

pub(super) fn admit(
    write: &ObjectWrite<'_>,
    view: &View,
    part: Part,
    old: Option<&Value>,
    new: &mut Value,
) -> Result<Claims, Problem> {
    pod_cidr::admit(write, view, part, old, new)?;
    node_labels::admit(write, view, old, new)
}

/// Allocates the subnet of a Node without an agent, and releases the records of a removed Node. An agent's Node gets
/// its records when the agent registers.
pub(super) fn allocate(
    context: &AllocationContext<'_>,
    old: Option<&Value>,
    new: Option<&mut Value>,
) -> Result<Claims, Problem> {
    match (old, new) {
        (Some(old), None) => {
            let mut claims =
                if pod_cidr::is_agent_node(old) { release(context, old) } else { pod_cidr::release(context, old) }?;
            if let Some(delete_labels) = node_labels::release(context, old)? {
                claims.ops.push(delete_labels);
            }
            Ok(claims)
        }
        (_, Some(_)) if context.writer.store.api_only.is_some() => Ok(Claims::default()),
        (_, Some(new)) => {
            end_draining(new);
            pod_cidr::allocate(context, old, new)
        }
        (None, None) => Ok(Claims::default()),
    }
}

/// Releases the token, name and subnet of an agent's node. This happens as soon as the Node is marked as deleted, even
/// if a finalizer keeps it for longer.
pub(super) fn release(context: &AllocationContext<'_>, node: &Value) -> Result<Claims, Problem> {
    let cluster = &context.cluster.id;
    let name = field::text_or_empty(node, &["metadata", "annotations", NAME]);
    if name.is_empty() {
        // No agent has registered this node.
        return Ok(Claims::default());
    }

    let Some(name_key) = internal(cluster, "nodenames", name) else { return Ok(Claims::default()) };
    let Some((held, revision)) = record(context.view, &name_key)? else { return Ok(Claims::default()) };
    if held["node_id"] != node["metadata"]["uid"] {
        return Ok(Claims::default());
    }

    let others = [("nodetokens", "token"), ("subnets", "subnet")].into_iter().filter_map(|(resource, field)| {
        let name = field::text(&held, &[field]).filter(|name| !name.is_empty())?;
        internal(cluster, resource, name)
    });
    let ops = std::iter::once(Op::delete(&name_key)).chain(others.map(|key| Op::delete(&key))).collect();
    Ok(Claims { compares: vec![Compare::at(&name_key, revision)], ops })
}

/// Removes the draining taint from a schedulable Node. Otherwise cordoning the Node later would drain it again.
fn end_draining(node: &mut Value) {
    if field::flag(node, &["spec", "unschedulable"]) {
        return;
    }

    let taints = field::items(node, &["spec", "taints"]);
    let kept: Vec<Value> = taints.iter().filter(|taint| taint["key"] != TAINT_DRAINING).cloned().collect();
    if kept.len() == taints.len() {
        return;
    }

    if kept.is_empty() {
        field::remove(node, &["spec", "taints"]);
    } else {
        field::set(node, &["spec", "taints"], kept);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Uncordoning removes the taint for draining and no other.
    #[test]
    fn uncordoning_ends_draining() {
        let taints =
            json!([{"key": "a", "effect": "NoSchedule"}, {"key": "quilt.sh/draining", "effect": "NoSchedule"}]);
        let mut node = json!({"spec": {"unschedulable": true, "taints": taints}});
        end_draining(&mut node);
        assert_eq!(node["spec"]["taints"], taints);

        node["spec"]["unschedulable"] = json!(false);
        end_draining(&mut node);
        assert_eq!(node["spec"]["taints"], json!([{"key": "a", "effect": "NoSchedule"}]));

        let mut only = json!({"spec": {"taints": [{"key": "quilt.sh/draining", "effect": "NoSchedule"}]}});
        end_draining(&mut only);
        assert_eq!(only, json!({"spec": {}}));
    }
}
