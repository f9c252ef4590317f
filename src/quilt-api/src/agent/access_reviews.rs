//! `POST .../access-reviews`: an agent asks whether the cluster's RBAC lets one of its clients, such as Prometheus,
//! read the metrics of the node.

use quilt_kube_api::http::problem::Problem;
use serde_json::{Map, Value};

use crate::request::call::Call;
use crate::request::fields;
use crate::response::reply::Reply;

pub(crate) async fn review(
    call: &Call<'_>,
    cluster: &str,
    node: &str,
    body: &Map<String, Value>,
) -> Result<Reply, Problem> {
    let agent = call.read(|view| call.agent(view, cluster, node)).await?;
    let decision = call.api.review_node_access(&agent.entry.cluster, agent.node.name(), fields::read(body)?);
    Ok(Reply::ok(&Box::pin(decision).await?))
}
