//! Keeps a kubelet from changing or removing labels that others have set on its Node.
//!
//! An internal record beside the Node lists the labels that the kubelet has set itself. `managedFields` cannot be
//! trusted for this, because clients can write them.

use quilt_proto::{Key, Op};
use quilt_raft::View;
use quilt_values::field;
use serde_json::{Map, Value, json};

use super::{AllocationContext, Claims};
use crate::access::authn::token::internal;
use crate::access::authz::node::node_of;
use crate::http::problem::Problem;
use crate::store::{put_record, record};
use crate::write::ObjectWrite;
use crate::write::admission::node_restriction::is_kubelet_label;

/// Returns the key of the record that lists the labels which the Node's kubelet has set.
fn record_key(cluster: &str, node: &Value) -> Option<Key> {
    internal(cluster, "kubeletlabels", field::text_or_empty(node, &["metadata", "uid"]))
}

/// Returns the labels of a Node without the well-known ones of kubelets. Those are exempt, because a kubelet sets them
/// again whenever it starts, and does not register if that is refused.
fn custom_labels(node: &Value) -> Map<String, Value> {
    let labels = field::map(node, &["metadata", "labels"]).into_iter().flatten();
    labels.filter(|(name, _)| !is_kubelet_label(name)).map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Refuses a kubelet's change of a label that it has not set, and updates the record. The transaction needs no
/// precondition on the record, because the record only changes together with the Node.
pub(super) fn admit(write: &ObjectWrite<'_>, view: &View, old: Option<&Value>, new: &Value) -> Result<Claims, Problem> {
    let Some(node) = node_of(write.identity) else { return Ok(Claims::default()) };
    let before = old.map(custom_labels).unwrap_or_default();
    let after = custom_labels(new);

    if before == after {
        return Ok(Claims::default());
    }
    let Some(key) = record_key(&write.cluster.id, new) else { return Ok(Claims::default()) };

    let own = record(view, &key)?.map(|(own, _)| own).unwrap_or_default();
    let is_own = |name: &str| before.get(name).is_none_or(|value| own.get(name) == Some(value));
    if let Some(name) = before.keys().find(|name| before.get(*name) != after.get(*name) && !is_own(name)) {
        let why = format!("node {node:?} is not allowed to modify labels that it has not set: {name}");
        return Err(Problem::forbidden(write.kind, node, &why));
    }

    let own: Map<String, Value> = after.into_iter().filter(|(name, _)| is_own(name)).collect();
    Ok(Claims { compares: Vec::new(), ops: vec![put_record(&key, &json!(own))] })
}

/// Returns the operation that deletes the record of a removed Node, if it has one.
pub(super) fn release(context: &AllocationContext<'_>, node: &Value) -> Result<Option<Op>, Problem> {
    let Some(key) = record_key(&context.cluster.id, node) else { return Ok(None) };
    Ok(context.view.get(&key)?.map(|_| Op::delete(&key)))
}
