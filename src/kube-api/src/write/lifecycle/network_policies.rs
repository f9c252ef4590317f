//! Tells the author of a NetworkPolicy about nodes that do not enforce it.

use quilt_objects::admission::warning::Topic;
use quilt_raft::View;
use serde_json::Value;

use super::Claims;
use crate::http::problem::Problem;
use crate::store::agent_networks;
use crate::write::ObjectWrite;
use crate::write::admission::Part;

/// See [`super::Lifecycle::admit`].
pub(super) fn admit(
    write: &ObjectWrite<'_>,
    view: &View,
    _part: Part,
    _old: Option<&Value>,
    _new: &mut Value,
) -> Result<Claims, Problem> {
    match agent_networks::count(write.store(), view, &write.cluster.id)? {
        (0, _) => write.attempts.warn(
            Topic::NoEffect,
            "NetworkPolicy has no effect here yet: it needs agents with --runtime cri, or a network plugin of kubelets"
                .to_owned(),
        ),
        (_, 0) => {}
        (_, others) => write.attempts.warn(
            Topic::NoEffect,
            format!("NetworkPolicy has no effect on {others} node(s) whose agents run without --runtime cri"),
        ),
    }
    Ok(Claims::default())
}
