//! API aggregation: passes the requests for the group and version of an APIService on to the server that it names.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http::header::LOCATION;
use http::{Method, Response, StatusCode, Uri};
use quilt_values::field;
use serde_json::Value;

use crate::access::identity::Identity;
use crate::http::problem::Problem;
use crate::http::route::Target;
use crate::kubernetes::cluster_request::ClusterRequest;
use crate::kubernetes::context::Api;
use crate::kubernetes::forward::{self, answer_of, rest_of};
use crate::outbound::aggregation::{ApiService, is_open};
use crate::outbound::unreachable;

/// How long a metrics adapter may take to answer an autoscaler.
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the APIService of a group and version, from this replica's own state.
pub(crate) fn find(request: &ClusterRequest, group: &str, version: &str) -> Option<ApiService> {
    if !is_open(group, version) {
        return None;
    }

    // An error is ignored, so that a client who may not see the cluster gets the same refusal as for any other path.
    ApiService::find(&request.api.replica.own_view(), request.cluster.id.as_str(), group, version).ok()?
}

/// Passes a request for objects on to the server of `service`.
pub(crate) async fn serve(
    request: ClusterRequest,
    service: &ApiService,
    method: &Method,
    uri: &Uri,
    body: Body,
) -> Result<Response<Body>, Problem> {
    let target = format!("{}{}", service.path(), rest_of(&request, uri, 3));

    // Refuse the segments `.` and `..`. The APIService's server would resolve them to another path than the one that
    // was authorized.
    let is_dots = |segment: &str| matches!(&*segment.to_ascii_lowercase().replace("%2e", "."), "." | "..");
    if uri.path().split('/').any(is_dots) {
        return request.refuse(Problem::bad_request("the path may not have the segments '.' and '..'")).await;
    }

    pass_on(request, service, method, &target, body, None).await
}

/// Serves the discovery or the OpenAPI document of an APIService. Returns `None` if `target` is neither.
pub(crate) async fn document(request: &ClusterRequest, target: &Target) -> Result<Option<Response<Body>>, Problem> {
    let (group, version) = match target {
        Target::Resources { group, version } => (group.as_str(), version.as_str()),
        Target::OpenApiDocument(name) => match name.strip_prefix("apis/").and_then(|rest| rest.split_once('/')) {
            Some(named) => named,
            None => return Ok(None),
        },
        _ => return Ok(None),
    };

    if !is_open(group, version) {
        return Ok(None);
    }

    let view = request.newest_view().await?;
    let Some(service) = ApiService::find(&view, request.cluster.id.as_str(), group, version)? else {
        return Ok(None);
    };

    let (path, identity) = match target {
        Target::Resources { .. } => (service.path(), None),
        _ if service.discovery(&view)?["hash"].is_null() => return Ok(None),
        // As in upstream, the schemas are the same for every client that may read them here. So they are requested in
        // the name of the control plane, not of the client.
        _ => (format!("/openapi/v3{}", service.path()), Some(Identity::control_plane())),
    };
    drop(view);

    pass_on(request.clone(), &service, &Method::GET, &path, Body::empty(), identity.as_ref()).await.map(Some)
}

/// Sends the request to the server in the name of `identity`, or else in the name of its client.
async fn pass_on(
    request: ClusterRequest,
    service: &ApiService,
    method: &Method,
    target: &str,
    body: Body,
    identity: Option<&Identity>,
) -> Result<Response<Body>, Problem> {
    let answer = |mut forward: forward::Forward| async move {
        // The APIService is looked up again, because this replica may have caught up with the leader during the
        // authorization.
        let current = find(&forward.request, &service.extension.group, &service.extension.version);
        let current = current.filter(ApiService::is_available);
        let current = current.ok_or_else(|| unreachable("service unavailable".into()))?;

        let outgoing = forward.outgoing(target)?;
        let identity = identity.unwrap_or(&forward.authorized.identity);
        let answer = answer_of(current.send(&forward.request.api.writer.outbound, identity, outgoing)).await?;

        // Do not pass a redirect on, because the client would follow it and send its credentials to the new location.
        if answer.status().is_redirection() && answer.headers().contains_key(LOCATION) {
            let text = "the backend attempted to redirect this request, which is not permitted";
            return Ok(quilt_streams::refusal(StatusCode::BAD_GATEWAY, text).map(Body::new));
        }
        forward.respond(answer)
    };
    forward::serve(request, method, body, answer).await
}

impl Api {
    /// Reads `path` below the preferred version of the aggregated metrics API `group`, for a HorizontalPodAutoscaler of
    /// `cluster`.
    ///
    /// # Errors
    /// The message for the conditions of the autoscaler.
    pub async fn read_metrics(self: Arc<Self>, cluster: String, group: &str, path: String) -> Result<Value, String> {
        let mut found = Vec::new();
        for version in ["v1beta2", "v1beta1"] {
            let service = ApiService::find(&self.replica.own_view(), &cluster, group, version);
            if let Some(service) = service.map_err(|error| error.to_string())? {
                found.push(service);
            }
        }

        let kind = group.split('.').next().unwrap_or_default();
        let service = match found.iter().position(ApiService::is_available) {
            Some(at) => found.swap_remove(at),
            None if found.is_empty() => return Err(format!("no {kind} metrics API ({group}) registered")),
            None => return Err("the server is currently unable to handle the request".to_owned()),
        };

        let path = format!("{}{path}", service.path());
        let answer = tokio::time::timeout(METRICS_TIMEOUT, Box::pin(service.get(&self.writer.outbound, &path))).await;
        let (status, body) = answer.map_err(|_| "context deadline exceeded")??;
        if status.is_success() {
            return Ok(body);
        }

        match field::text(&body, &["message"]) {
            Some(message) => Err(message.chars().take(1 << 10).collect()),
            None => Err(format!("the server responded with the status code {}", status.as_u16())),
        }
    }
}
