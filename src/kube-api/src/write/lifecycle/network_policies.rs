//! Warns the author of a NetworkPolicy about nodes that do not enforce it. A node is run by either a Quilt *agent* or a
//! kubelet, and only the agents are checked.

use quilt_objects::admission::warning::Topic;
use quilt_raft::View;
use serde_json::Value;

use super::Claims;
use crate::http::problem::Problem;
use crate::store::agent_networks;
use crate::write::ObjectWrite;
use crate::write::admission::Part;

/// Adds a warning if no agent, or not every agent, runs the Pod network that enforces policies. Refuses nothing.
pub(super) fn admit(
    write: &ObjectWrite<'_>,
    view: &View,
    _part: Part,
    _old: Option<&Value>,
    _new: &mut Value,
) -> Result<Claims, Problem> {
    let (enforcing, others) = agent_networks::count(write.store(), view, &write.cluster.id)?;
    if enforcing == 0 {
        write.attempts.warn(
            Topic::NoEffect,
            "NetworkPolicy has no effect here yet: it needs agents with --runtime cri, or a network plugin of kubelets"
                .to_owned(),
        );
    } else if others > 0 {
        write.attempts.warn(
            Topic::NoEffect,
            format!("NetworkPolicy has no effect on {others} node(s) whose agents run without --runtime cri"),
        );
    }

    Ok(Claims::default())
}
