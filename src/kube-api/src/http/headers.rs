//! Headers that both APIs add to their responses.

use http::header::WARNING;
use http::{HeaderMap, HeaderName, HeaderValue, Response};

/// Longest request id that is accepted from a client.
const REQUEST_ID_BYTES_MAX: usize = 256;

pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// The id that the client has given its request, or a new one.
pub fn request_id(headers: &HeaderMap) -> String {
    let sent = headers.get(&REQUEST_ID).and_then(|value| value.to_str().ok()).map(str::trim);
    match sent {
        Some(id) if !id.is_empty() && id.len() <= REQUEST_ID_BYTES_MAX => id.to_owned(),
        _ => uuid::Uuid::new_v4().to_string(),
    }
}

/// Keeps a value that no other response has out of the connection's HPACK table, which remembers the latest values. With
/// thousands of connections, ids of old responses would take megabytes.
pub fn mark_unique(value: &mut HeaderValue) {
    value.set_sensitive(true);
}

/// Further warnings are dropped, so that the header stays small enough for clients.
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
