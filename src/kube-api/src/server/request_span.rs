//! Chooses the id of a request and creates its tracing span. Every line that is logged while the request is served has
//! the span's fields.

use http::{HeaderMap, HeaderValue, Request};
use quilt_raft::TraceId;
use tracing::Span;

use crate::access::audit::hide_credential;
use crate::http::headers::{REQUEST_ID, parse_id};
use crate::http::request_metrics::clip;

/// Chooses the id: the client's `X-Request-Id`, or else the audit id, which every response has.
pub(super) fn choose_id(headers: &HeaderMap, audit_id: Option<&HeaderValue>) -> TraceId {
    match [headers.get(REQUEST_ID), audit_id].into_iter().flatten().find_map(parse_id) {
        Some(id) => TraceId::new(hide_credential(id)),
        None => TraceId::new(&uuid::Uuid::new_v4().to_string()),
    }
}

/// Creates the span, with the request's path, which names the object. The query is left out, because it may have the
/// arguments of a command that `exec` runs in a container.
pub(super) fn create_span<B>(id: &TraceId, request: &Request<B>) -> Span {
    let path = hide_credential(clip(request.uri().path()));
    let method = clip(request.method().as_str());
    // The span has the level `error`. At a lower level, its fields would be missing from the log lines of a replica
    // that logs only errors.
    tracing::error_span!("request", id = id.as_str(), method, path, cluster = find_cluster(path))
}

/// Adds the cluster to the span of a request whose path names none.
pub(super) fn record_cluster(cluster: &str) {
    Span::current().record("cluster", clip(cluster));
}

fn find_cluster(path: &str) -> Option<&str> {
    const PREFIXES: [&str; 3] = ["/clusters/", "/api/clusters/", "/api/agent/clusters/"];
    PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix))?.split('/').next()
}
