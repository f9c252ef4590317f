//! Headers that both the Kubernetes API and the Quilt API, quiltd's own REST API, read or add to their responses.

use http::header::{FORWARDED, VIA, WARNING};
use http::{HeaderMap, HeaderName, HeaderValue, Response, Version};
use quilt_raft::TraceId;

pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
pub const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// Whether a request may have come through a reverse proxy. Any client can make this true, so it must grant nothing.
///
/// By default nginx adds no header, but it always sends HTTP/1. Agents send HTTP/2 if they reach a replica directly.
#[must_use]
pub fn is_proxied(version: Version, headers: &HeaderMap) -> bool {
    version < Version::HTTP_2 || [FORWARDED_FOR, FORWARDED, VIA].iter().any(|name| headers.contains_key(name))
}

/// Returns the id that the client has given its request, or else the id that the server has assigned.
pub fn request_id(headers: &HeaderMap) -> String {
    headers.get(&REQUEST_ID).and_then(parse_id).map_or_else(current_request_id, str::to_owned)
}

/// Returns the id under which the request of the current task is logged. Outside of a request, returns a new id.
#[must_use]
pub fn current_request_id() -> String {
    TraceId::current().map_or_else(|| uuid::Uuid::new_v4().to_string(), String::from)
}

/// Returns the text of a header if it can be the id of a request.
pub(crate) fn parse_id(value: &HeaderValue) -> Option<&str> {
    let id = value.to_str().ok()?.trim();
    (1..=TraceId::BYTES_MAX).contains(&id.len()).then_some(id)
}

/// Keeps a header value that is unique to one response out of the connection's HPACK table, which remembers the latest
/// values. With thousands of connections, the ids of old responses would take megabytes there.
pub fn mark_unique(value: &mut HeaderValue) {
    value.set_sensitive(true);
}

/// The most warnings in one response. Further warnings are dropped, so that the header stays small enough for clients.
const WARNINGS_MAX: usize = 50;
const WARNING_CHARS_MAX: usize = 4_096;

/// Adds a `Warning` header for each warning.
pub(crate) fn warn<B>(response: &mut Response<B>, warnings: &[String]) {
    for warning in warnings.iter().take(WARNINGS_MAX) {
        let text: String = warning.chars().filter(|c| !c.is_control()).take(WARNING_CHARS_MAX).collect();
        let quoted = text.replace('\\', "\\\\").replace('"', "\\\"");
        if let Ok(value) = HeaderValue::from_bytes(format!("299 - \"{quoted}\"").as_bytes()) {
            response.headers_mut().append(WARNING, value);
        }
    }
}
