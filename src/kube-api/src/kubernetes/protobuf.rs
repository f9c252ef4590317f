//! Decides which requests are answered in protobuf, and transcodes their JSON responses.
//!
//! Lists and watches are rendered as protobuf item by item. Every other verb produces JSON, which is transcoded here.
//! JSON would be cheaper for a replica, which stores objects as JSON. But a client that prefers protobuf saves more
//! work in decoding than the replica spends on transcoding.

use axum::body::Body;
use http::header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE, UPGRADE};
use http::{HeaderValue, Request, Response};
use quilt_objects::codec::protobuf::encode;
use quilt_objects::kinds::registry::registry;

use crate::http::negotiate::{Encoding, Shape, Shapes, accept, accept_protobuf};
use crate::http::problem::Problem;
use crate::http::route::{self, Target};

/// The subresources whose answers come from a container or a node, and are passed on as they are.
const RELAYED: [&str; 5] = ["attach", "exec", "log", "portforward", "proxy"];

/// The largest JSON that is transcoded as a whole. Only lists of metrics can be larger.
const JSON_BYTES_MAX: usize = 64 << 20;

/// Marks a request that is answered in protobuf.
#[derive(Clone, Copy)]
pub(crate) struct Wanted;

/// Returns whether the request is answered in protobuf. If so, marks it with [`Wanted`], and rewrites its `Accept` to
/// ask for the same *shape* in JSON: whole objects, or only their metadata.
pub(crate) fn negotiate(request: &mut Request<Body>) -> bool {
    let Some(shape) = choose_shape(request) else { return false };
    let json = match shape {
        Shape::Metadata => "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1",
        Shape::Object | Shape::Table => "application/json",
    };

    request.headers_mut().insert(ACCEPT, HeaderValue::from_static(json));
    request.extensions_mut().insert(Wanted);
    true
}

fn choose_shape(request: &Request<Body>) -> Option<Shape> {
    let headers = request.headers();
    // Most requests do not mention protobuf, and are recognised without parsing anything.
    headers.get_all(ACCEPT).iter().find(|value| value.to_str().is_ok_and(|value| value.contains("protobuf")))?;

    let shape = accept_protobuf(headers)?;
    let Target::Resource(path) = route::parse(request.uri().path()).ok()?.target else { return None };
    let kind = registry().resource(&path.group, &path.version, &path.resource)?;
    if kind.group == "quilt.sh" || path.subresource.is_some_and(|name| RELAYED.contains(&name.as_str())) {
        return None;
    }

    // If the client accepts JSON too, prefer it in two cases: for metrics, which may come from an aggregated server
    // that negotiates the encoding itself, and on WebSockets, where earlier releases of quiltd send JSON.
    let prefers_json = kind.group == "metrics.k8s.io" || headers.contains_key(UPGRADE);
    (!prefers_json || accept(headers, Shapes::All).is_err()).then_some(shape)
}

/// Transcodes a JSON response to protobuf. Any other response is returned as it is.
pub(crate) async fn convert(response: Response<Body>) -> Response<Body> {
    let is_json =
        response.headers().get(CONTENT_TYPE).is_some_and(|media| media.as_bytes().starts_with(b"application/json"));
    if !is_json {
        return response;
    }

    let (mut parts, body) = response.into_parts();
    let Ok(json) = axum::body::to_bytes(body, JSON_BYTES_MAX).await else {
        return Problem::too_large("the answer as protobuf", JSON_BYTES_MAX).response();
    };
    let Some(encoded) = encode(&json) else { return Response::from_parts(parts, json.into()) };

    parts.headers.remove(CONTENT_LENGTH);
    parts.headers.insert(CONTENT_TYPE, HeaderValue::from_static(Encoding::Protobuf.media_type()));
    Response::from_parts(parts, encoded.into())
}
