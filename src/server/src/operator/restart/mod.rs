//! `/api/admin/restart`, and the requests to agents in the answers to their heartbeats.

mod stored;
mod worker;

use std::sync::Arc;

use axum::Json;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue};
use axum::middleware::Next;
use axum::response::Response;
use quilt_api_types::restart::{ANNOTATION, Agent, AgentList, HEADER, RestartState};
use quilt_kube_api::control_plane::Roster;
use quilt_kube_api::store::directory;
use quilt_raft::{ReadError, View};
use quilt_values::{condition, field, well_known};
use serde_json::Value;

use super::Operator;
use super::body::AdminBody;
use super::refusal::Refusal;
pub(crate) use worker::Restarts;

/// The greatest integer that every reader of JSON keeps exactly.
const ID_MAX: u64 = 1 << 53;

/// Merges the body into this replica's copy, and answers with the result. The others take it from there.
pub(super) async fn submit(
    State(operator): State<Operator>,
    AdminBody(state): AdminBody<RestartState>,
) -> Result<Json<RestartState>, Refusal> {
    if state.hold.id >= ID_MAX || state.roll.as_ref().is_some_and(|roll| roll.id >= ID_MAX) {
        return Err(Refusal::invalid("id must be below 2^53", "use cluster_time_ms of the status"));
    }
    let merged = operator.workers.restarts.merge_state(&state).await;
    merged.map(Json).map_err(|error| Refusal::unavailable(&format!("{error:#}")))
}

pub(super) async fn list_agents(
    State(operator): State<Operator>,
    headers: HeaderMap,
) -> Result<Json<AgentList>, Refusal> {
    let view = operator.admin(&headers).await?;
    Ok(Json(AgentList { agents: read_agents(view).await? }))
}

/// The agents of all clusters.
async fn read_agents(view: View) -> Result<Vec<Agent>, ReadError> {
    let read = tokio::task::spawn_blocking(move || {
        let mut agents = Vec::new();
        Roster::visit_nodes(&view, |cluster, node: Value| {
            if field::text(&node, &["metadata", "labels", well_known::AGENT]) == Some("true") {
                agents.push(Agent {
                    id: field::text_or_empty(&node, &["metadata", "uid"]).to_owned(),
                    tenant: String::new(),
                    cluster: cluster.to_owned(),
                    name: field::text_or_empty(&node, &["metadata", "name"]).to_owned(),
                    is_ready: condition::get(&node, "Ready").is_some_and(|ready| ready["status"] == "True"),
                    report: field::text(&node, &["metadata", "annotations", ANNOTATION]).map(str::to_owned),
                });
            }
        })?;
        for agents in agents.chunk_by_mut(|one, other| one.cluster == other.cluster) {
            let tenant =
                directory::find(&view, &agents[0].cluster)?.map(|entry| entry.cluster.tenant_id).unwrap_or_default();
            agents.iter_mut().for_each(|agent| agent.tenant.clone_from(&tenant));
        }
        Ok(agents)
    });
    read.await.map_err(|error| ReadError::Storage(error.to_string()))?
}

/// A layer around the Quilt API.
pub(crate) async fn ask_agent(State(restarts): State<Arc<Restarts>>, request: Request, next: Next) -> Response {
    let node = request.uri().path().strip_suffix("/heartbeat").and_then(|path| path.rsplit('/').next());
    let asked = node.and_then(|node| HeaderValue::try_from(restarts.request_for(node)?).ok());
    let mut response = next.run(request).await;
    if let Some(asked) = asked.filter(|_| response.status().is_success()) {
        response.headers_mut().insert(HEADER, asked);
    }
    response
}
