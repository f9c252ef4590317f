//! Keeps a kubelet from changing or removing labels that others have set on its Node. A record beside the Node has the
//! labels that the kubelet has set itself; `managedFields` cannot tell, because clients write them.

use quilt_proto::{Key, Op};
use quilt_raft::{Feature, View};
use quilt_values::field;
use serde_json::{Map, Value, json};

use super::{AllocationContext, Claims};
use crate::access::authn::token::internal;
use crate::access::authz::node::node_of;
use crate::http::problem::Problem;
use crate::store::{put_record, record};
use crate::write::ObjectWrite;
use crate::write::admission::node_restriction::is_kubelet_label;

fn key(cluster: &str, node: &Value) -> Option<Key> {
    internal(cluster, "kubeletlabels", field::text_or_empty(node, &["metadata", "uid"]))
}

/// Kubelets set their well-known labels again whenever they start, and do not register if that is refused.
fn custom_labels(node: &Value) -> Map<String, Value> {
    let labels = field::map(node, &["metadata", "labels"]).into_iter().flatten();
    labels.filter(|(name, _)| !is_kubelet_label(name)).map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// The record needs no compare: it only changes together with the Node.
pub(super) fn admit(write: &ObjectWrite<'_>, view: &View, old: Option<&Value>, new: &Value) -> Result<Claims, Problem> {
    let Some(node) = node_of(write.identity) else { return Ok(Claims::default()) };
    let before = old.map(custom_labels).unwrap_or_default();
    let after = custom_labels(new);
    let is_checked = before != after && write.store().replica.is_active(Feature::NodeLabelRestriction);
    let Some(key) = key(&write.cluster.id, new).filter(|_| is_checked) else { return Ok(Claims::default()) };
    let own = record(view, &key)?.map(|(own, _)| own).unwrap_or_default();
    let is_own = |name: &str| before.get(name).is_none_or(|value| own.get(name) == Some(value));
    if let Some(name) = before.keys().find(|name| before.get(*name) != after.get(*name) && !is_own(name)) {
        let why = format!("node {node:?} is not allowed to modify labels that it has not set: {name}");
        return Err(Problem::forbidden(write.kind, node, &why));
    }
    let own: Map<String, Value> = after.into_iter().filter(|(name, _)| is_own(name)).collect();
    Ok(Claims { compares: Vec::new(), ops: vec![put_record(&key, &json!(own))] })
}

/// Deletes the record of a Node that is removed.
pub(super) fn release(context: &AllocationContext<'_>, node: &Value) -> Result<Option<Op>, Problem> {
    let Some(key) = key(&context.cluster.id, node) else { return Ok(None) };
    Ok(context.view.get(&key)?.map(|_| Op::delete(&key)))
}
