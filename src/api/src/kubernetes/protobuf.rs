//! Answers in protobuf, for clients that accept nothing else. Objects are stored as JSON, which is the cheapest answer, so
//! this converts the JSON that a verb has made.

use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use http::header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderValue, Request, Response};
use quilt_objects::protobuf::{encode, encode_event};
use quilt_objects::registry::registry;
use quilt_objects::status::{Reason, Status};

use crate::http::negotiate::{Shapes, accept};
use crate::http::problem::Problem;
use crate::http::query::Query;
use crate::http::route::{self, Target};

const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";

/// The largest JSON that is converted. It takes several times as much memory meanwhile.
const JSON_BYTES_MAX: usize = 8 << 20;

#[derive(Clone, Copy)]
pub(super) enum Conversion {
    Object,
    Events,
}

/// If the request needs a conversion, makes it ask for JSON.
pub(super) fn negotiate(request: &mut Request<Body>) -> Option<Conversion> {
    let accepted = request.headers().get(ACCEPT)?.to_str().ok()?;
    let is_wanted = accepted.split(',').any(|entry| entry.trim().trim_end_matches(";stream=watch") == MEDIA_TYPE);
    if !is_wanted || accept(request.headers(), Shapes::All).is_ok() {
        return None;
    }
    let Target::Resource(path) = route::parse(request.uri().path()).ok()?.target else { return None };
    registry().resource(&path.group, &path.version, &path.resource).filter(|kind| kind.group != "quilt.sh")?;
    let is_watch = path.watch || Query::parse(request.uri().query()).ok()?.flag("watch").ok()?;
    request.headers_mut().insert(ACCEPT, HeaderValue::from_static("application/json"));
    Some(if is_watch { Conversion::Events } else { Conversion::Object })
}

pub(super) async fn convert(response: Response<Body>, conversion: Conversion) -> Response<Body> {
    if !response.headers().get(CONTENT_TYPE).is_some_and(|media| media.as_bytes().starts_with(b"application/json")) {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    parts.headers.remove(CONTENT_LENGTH);
    let (media_type, body) = if matches!(conversion, Conversion::Events) && parts.status.is_success() {
        ("application/vnd.kubernetes.protobuf;stream=watch", convert_events(body))
    } else {
        let Ok(json) = axum::body::to_bytes(body, JSON_BYTES_MAX).await else {
            let why =
                format!("answers in protobuf have at most {} MiB: set a limit, or accept JSON", JSON_BYTES_MAX >> 20);
            return Problem::from(Status::new(Reason::NotAcceptable, why)).response();
        };
        let encoded = serde_json::from_slice(&json).ok().and_then(|object| encode(&object));
        encoded.map_or_else(|| ("application/json", json.into()), |encoded| (MEDIA_TYPE, encoded.into()))
    };
    parts.headers.insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    Response::from_parts(parts, body)
}

/// Each event is a line.
fn convert_events(body: Body) -> Body {
    let mut pending = Vec::new();
    Body::from_stream(body.into_data_stream().map(move |chunk| {
        pending.extend_from_slice(&chunk?);
        let complete = pending.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        let lines: Vec<u8> = pending.drain(..complete).collect();
        let events = serde_json::Deserializer::from_slice(&lines).into_iter().map(|event| encode_event(&event.ok()?));
        let frames =
            events.collect::<Option<Vec<_>>>().ok_or_else(|| axum::Error::new("an event has no protobuf form"))?;
        Ok::<_, axum::Error>(Bytes::from(frames.concat()))
    }))
}
