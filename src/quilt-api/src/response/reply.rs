//! [`Reply`], a successful response of a Quilt route, and the tools to build one: [`Document`] for long JSON bodies,
//! and [`EntityTag`] for `ETag` values.

use std::convert::Infallible;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http::{HeaderValue, Response, StatusCode, header};
use quilt_api_types::agents::CONTROL_PLANE_HEADER;
use quilt_api_types::service::SUCCESS;
use quilt_kube_api::http::problem::REPLAYED;
use ring::digest::{Context, SHA256};
use serde::Serialize;
use serde_json::{Value, json};

/// A response with status 2xx or 304.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Reply {
    status: StatusCode,
    body: Option<Value>,
    /// The body as pieces of JSON text, used instead of `body`.
    text: Option<Vec<Bytes>>,
    etag: Option<String>,
    control_plane: Option<String>,
    origin: Origin,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    Fresh,
    /// Recorded for an earlier request with the same idempotency key.
    Replayed,
}

impl Reply {
    const fn new(status: StatusCode, body: Option<Value>) -> Self {
        Self { status, body, text: None, etag: None, control_plane: None, origin: Origin::Fresh }
    }

    /// 200 with a body.
    pub(crate) fn ok(body: &impl Serialize) -> Self {
        Self::new(StatusCode::OK, Some(json!(body)))
    }

    /// 200 with a body that is JSON text already, which avoids encoding a long document. Use it only for GET requests:
    /// such a reply cannot be stored, which a POST with an `Idempotency-Key` would need.
    pub(crate) fn text(document: Bytes) -> Self {
        Self::parts(vec![document])
    }

    /// Like [`Self::text`], with the parts of a [`Document`].
    pub(crate) fn parts(document: Vec<Bytes>) -> Self {
        Self { text: Some(document), ..Self::new(StatusCode::OK, None) }
    }

    /// 201 with a body.
    pub(crate) fn created(body: &impl Serialize) -> Self {
        Self::new(StatusCode::CREATED, Some(json!(body)))
    }

    /// 202 with a body.
    pub(crate) fn accepted(body: &impl Serialize) -> Self {
        Self::new(StatusCode::ACCEPTED, Some(json!(body)))
    }

    /// The response of DELETE requests and actions.
    pub(crate) fn success() -> Self {
        Self::ok(&SUCCESS)
    }

    /// 304: the client has the current version.
    pub(crate) fn not_modified(etag: String) -> Self {
        Self::new(StatusCode::NOT_MODIFIED, None).with_etag(etag)
    }

    /// A reply that was recorded for an earlier request with the same idempotency key; `None` if `status` is invalid.
    pub(crate) fn replayed(status: u16, body: Value) -> Option<Self> {
        let status = StatusCode::from_u16(status).ok()?;
        Some(Self { origin: Origin::Replayed, ..Self::new(status, Some(body)) })
    }

    pub(crate) fn status(&self) -> u16 {
        self.status.as_u16()
    }

    /// The body; null if there is none.
    pub(crate) fn body(&self) -> &Value {
        self.body.as_ref().unwrap_or(&Value::Null)
    }

    pub(crate) fn with_etag(mut self, etag: String) -> Self {
        self.etag = Some(etag);
        self
    }

    /// Adds the header that tells a node's agent the id of the control plane which has accepted its token.
    pub(crate) fn with_control_plane(self, control_plane: Option<String>) -> Self {
        Self { control_plane, ..self }
    }

    pub(crate) fn into_response(self) -> Response<Body> {
        let body = match (self.text, self.body) {
            (Some(mut parts), _) if parts.len() == 1 => Body::from(parts.swap_remove(0)),
            (Some(parts), _) => Body::from_stream(futures::stream::iter(parts.into_iter().map(Ok::<_, Infallible>))),
            (None, Some(body)) => Body::from(body.to_string()),
            (None, None) => Body::empty(),
        };

        let mut response = Response::new(body);
        *response.status_mut() = self.status;

        let headers = response.headers_mut();
        if self.status != StatusCode::NOT_MODIFIED {
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        if self.origin == Origin::Replayed {
            headers.insert(REPLAYED, HeaderValue::from_static("true"));
        }
        if let Some(Ok(etag)) = self.etag.map(|etag| HeaderValue::from_str(&etag)) {
            headers.insert(header::ETAG, etag);
        }
        if let Some(Ok(id)) = self.control_plane.map(HeaderValue::try_from) {
            headers.insert(CONTROL_PLANE_HEADER, id);
        }

        response
    }
}

/// Builds JSON text as a list of buffers, so that a large value which occurs many times is in memory only once.
#[derive(Default)]
pub(crate) struct Document {
    parts: Vec<Bytes>,
    tail: BytesMut,
}

impl Document {
    /// Values below this size are copied, because the copy takes no more memory than a separate part.
    const SHARED_BYTES_MIN: usize = 256;

    pub(crate) fn write(&mut self, text: impl AsRef<[u8]>) {
        self.tail.extend_from_slice(text.as_ref());
    }

    /// Appends `text` by reference, unless it is short.
    pub(crate) fn share(&mut self, text: &Bytes) {
        if text.len() < Self::SHARED_BYTES_MIN {
            return self.write(text);
        }

        self.parts.extend([Bytes::copy_from_slice(&self.tail), text.clone()]);
        self.tail.clear();
    }

    pub(crate) fn finish(mut self) -> Vec<Bytes> {
        self.parts.push(self.tail.freeze());
        self.parts.retain(|part| !part.is_empty());
        self.parts
    }
}

/// Computes an entity tag from several parts.
pub(crate) struct EntityTag(Context);

impl Default for EntityTag {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl EntityTag {
    /// Adds a part. The same bytes, split into other parts, give another tag.
    pub(crate) fn add(&mut self, part: &[u8]) {
        self.add_joined(&[part]);
    }

    /// Adds the concatenation of `pieces` as one part.
    pub(crate) fn add_joined(&mut self, pieces: &[impl AsRef<[u8]>]) {
        let length: usize = pieces.iter().map(|piece| piece.as_ref().len()).sum();
        self.0.update(&length.to_be_bytes());

        for piece in pieces {
            self.0.update(piece.as_ref());
        }
    }

    pub(crate) fn finish(self) -> String {
        format!("\"{}\"", hex::encode(&self.0.finish().as_ref()[..16]))
    }
}

/// Whether the `If-None-Match` header contains `etag`.
pub(crate) fn is_known(headers: &http::HeaderMap, etag: &str) -> bool {
    let values = headers.get_all(header::IF_NONE_MATCH).iter().filter_map(|value| value.to_str().ok());
    values
        .flat_map(|value| value.split(','))
        .map(str::trim)
        .any(|known| known == "*" || known.trim_start_matches("W/") == etag)
}
