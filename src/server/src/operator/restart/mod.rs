//! The operator routes for rolling restarts, and the middleware that asks a node's *agent* (`quiltd agent`, which takes
//! the place of a kubelet) to restart in the response to its heartbeat.
//!
//! Every replica keeps its own copy of the restart state: the current *roll* (rolling restart) and the *hold*. A hold
//! keeps the replicas from raising their *feature level*, that is, from writing data that the previous release cannot
//! read. Replicas merge each other's copies, outside the Raft log.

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

/// The greatest integer that every JSON parser represents exactly.
const ID_MAX: u64 = 1 << 53;

/// Merges the body into this replica's restart state, and returns the result. The other replicas copy the result from
/// the status reports that this replica sends them.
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

/// Reads the agents of all clusters from their Node objects.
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
            for agent in agents {
                agent.tenant.clone_from(&tenant);
            }
        }
        Ok(agents)
    });
    read.await.map_err(|error| ReadError::Storage(error.to_string()))?
}

/// Middleware around the Quilt API that adds the restart header to the response to a heartbeat, if that node's agent is
/// among those that the roll is restarting now.
pub(crate) async fn ask_agent(State(restarts): State<Arc<Restarts>>, request: Request, next: Next) -> Response {
    let node = request.uri().path().strip_suffix("/heartbeat").and_then(|path| path.rsplit('/').next());
    let asked = node.and_then(|node| HeaderValue::try_from(restarts.request_for(node)?).ok());

    let mut response = next.run(request).await;
    if response.status().is_success()
        && let Some(asked) = asked
    {
        response.headers_mut().insert(HEADER, asked);
    }
    response
}
