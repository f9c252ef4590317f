//! `GET /quilt/scheduling?namespace=N&pod=NAME`: asks the scheduler why each node does not take a pending Pod. The
//! Pod's condition `PodScheduled` only says how many nodes fail for each reason. This answer names the nodes, so the
//! caller needs the permissions to get the Pod and to list Nodes.

use axum::body::Body;
use http::{Response, StatusCode};
use quilt_proto::leader_service::{RejectionsReply, RejectionsRequest};
use quilt_raft::AskError;

use super::cluster_request::ClusterRequest;
use super::render::respond_value;
use crate::access::authz::{self, Attributes};
use crate::http::negotiate::Encoding;
use crate::http::problem::Problem;
use crate::http::query::ReadAt;
use crate::store::leader::{leader_failed, request_leader};
use crate::store::{PODS, parse};

pub(crate) async fn serve(request: &ClusterRequest) -> Result<Response<Body>, Problem> {
    respond_value(StatusCode::OK, Encoding::Json, &ask_scheduler(request).await?)
}

async fn ask_scheduler(request: &ClusterRequest) -> Result<RejectionsReply, Problem> {
    let (view, authorized) = request.authorized_view(ReadAt::Latest).await?;
    let kind = PODS.kind();
    let namespace = request.query.get("namespace").unwrap_or("default");
    let missing = || Problem::bad_request("query parameter pod is missing, expected the name of a Pod");
    let name = request.query.get("pod").ok_or_else(missing)?;

    let reading = Attributes::object("get", kind, namespace, name);
    authz::check(&request.api.writer.authorizer, &view, &authorized.cluster, &authorized.identity, &reading)
        .inspect_err(|_| request.credentials.audit_event().forbidden())?;

    let key = request.key_of(kind, namespace, name)?;
    let record = view.get(&key)?.ok_or_else(|| Problem::not_found(kind, name))?;
    let question = RejectionsRequest {
        cluster: request.cluster.id.as_str().to_owned(),
        pod: parse(&key, &record)?.uid().to_owned(),
        revision: record.mod_revision,
    };

    request_leader(&request.api.replica, &question, request.deadline).await.map_err(|error| match error {
        AskError::Unknown(_) => Problem::unavailable("the leader runs no scheduler, or one of an earlier release"),
        error => leader_failed(error),
    })
}
