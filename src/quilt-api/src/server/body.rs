//! Receives the body of a request, and parses it as a JSON object.

use axum::body::Body;
use bytes::Bytes;
use quilt_api_types::service::ErrorDetails;
use quilt_kube_api::Api;
use quilt_kube_api::http::problem::{Code, Envelope, Problem};
use quilt_kube_api::http::request_body::BodyError;
use quilt_values::document;
use serde_json::{Map, Value};

use crate::request::fields::type_name;
use crate::response::refuse;

/// The maximum size of a request body.
const BODY_BYTES_MAX: usize = 4 << 20;

/// Reads the body as a JSON object. An empty body means `{}`.
pub(super) async fn read_object(api: &Api, body: Body) -> Result<Map<String, Value>, Problem> {
    let bytes = api.read_body(body, BODY_BYTES_MAX).await.map_err(|error| match error {
        BodyError::TooLarge { .. } => refuse::too_large("the body", "body", BODY_BYTES_MAX, Value::Null),
        other => {
            let problem = Problem::from(other);
            let envelope = Envelope { details: Some(ErrorDetails::new("body", &[])), ..problem.envelope() };
            problem.with_envelope(envelope)
        }
    })?;

    let parsed = api.store.parsers.place(None, bytes.len()).run(async move { parse_object(&bytes) });
    parsed.await.unwrap_or_else(|| Err(Problem::unavailable("this replica is stopping")))
}

/// Parses a JSON object. Errors name the line, the column and the cause. Of duplicate keys, the last one counts.
fn parse_object(bytes: &Bytes) -> Result<Map<String, Value>, Problem> {
    let invalid = |message: &str, received: &str| {
        let details = ErrorDetails::new("body", &["a JSON object"]).received(received);
        refuse::with(Code::BadRequest, message).details(details)
    };

    if bytes.iter().all(u8::is_ascii_whitespace) {
        return Ok(Map::new());
    }

    let text = document::utf8(bytes).map_err(|error| invalid(&error.to_string(), "another encoding"))?;
    match document::parse_long(&text).map(|parsed| parsed.value) {
        Ok(Value::Object(object)) => Ok(object),
        Ok(Value::Null) => Ok(Map::new()),
        Ok(other) => Err(invalid("the body must be a JSON object", type_name(&other))),
        Err(error) => Err(invalid(&error.to_string(), "invalid JSON")),
    }
}
