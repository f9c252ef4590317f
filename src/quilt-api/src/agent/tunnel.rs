//! `GET .../tunnel`: turns the connection into the node's *tunnel*, through which all replicas reach the node. Also
//! stores in the Node what its heartbeats say about that tunnel.

use axum::body::Body;
use http::Response;
use http::request::Parts;
use quilt_api_types::tunnel::{ANNOTATION, CONDITION, TunnelReport};
use quilt_kube_api::access::authn::token::{self, NODE_TOKEN_HEADER};
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::outbound::TunnelOwner;
use quilt_values::{condition, field};
use serde_json::{Value, json};

use crate::request::call::Call;
use crate::response::refuse;

pub(crate) async fn open(call: &Call<'_>, cluster: &str, node: &str, parts: &Parts) -> Result<Response<Body>, Problem> {
    let agent = call.check(|view| call.agent(view, cluster, node)).await?;
    let token = token::presented(call.headers, NODE_TOKEN_HEADER).ok_or_else(refuse::unauthorized)?;

    let owner = TunnelOwner { cluster: cluster.into(), name: agent.node.name().into(), uid: node.into(), token };
    call.api.accept_tunnel(owner, parts)
}

/// Marks a Node whose agent opens a tunnel.
pub(super) fn apply_annotation(report: Option<&TunnelReport>, node: &mut Value) {
    field::set_or_remove(node, &["metadata", "annotations", ANNOTATION], report.map(|_| "true".into()));
}

/// Gives a Node its condition for as long as the agent cannot open its tunnel.
pub(super) fn apply_condition(report: Option<&TunnelReport>, node: &mut Value, now: &str) {
    let problem = report.and_then(|report| report.problem.as_deref());
    let known = condition::get(node, CONDITION).map(|known| field::text_or_empty(known, &["message"]));
    if known == problem {
        return;
    }

    let Some(problem) = problem else {
        condition::remove(node, CONDITION);
        return;
    };
    let new = json!({"type": CONDITION, "status": "True", "reason": "TunnelFailed", "message": problem,
        "lastHeartbeatTime": now, "lastTransitionTime": now});
    condition::set(node, new);
}
