//! [`Feed`]: sends a watch or a log over a WebSocket, as browsers ask for them. The messages carry the body of the
//! ordinary HTTP response.

use std::future::ready;

use axum::body::Body;
use bytes::{Buf as _, Bytes};
use futures::{StreamExt, stream};
use http::header::{CONTENT_TYPE, SEC_WEBSOCKET_PROTOCOL};
use http::{Method, Response, StatusCode};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use quilt_streams::Answer;
use quilt_streams::websocket::{self, Framing};

use super::{SWITCH_TIMEOUT, TOKEN_PROTOCOL};
use crate::http::negotiate::Encoding;
use crate::kubernetes::request::KubeRequest;

const BASE64: &str = "base64.binary.k8s.io";
const LOG_PROTOCOLS: [&str; 3] = ["binary.k8s.io", BASE64, websocket::NO_PROTOCOL];

pub(crate) struct Feed {
    client: OnUpgrade,
    handshake: Result<Answer, Answer>,
    is_log: bool,
}

impl Feed {
    /// Returns a feed if the request is for a watch or a log, and asks for a WebSocket.
    pub(crate) fn requested(
        request: &mut KubeRequest,
        method: &Method,
        verb: &str,
        subresource: &str,
    ) -> Option<Box<Self>> {
        let is_log = subresource == "log";
        let is_watch = verb == "watch" && subresource.is_empty();
        if !(is_log || is_watch) || !websocket::is_requested(&request.headers) {
            return None;
        }

        // A watch is the same in every subprotocol, so the client's first offer is accepted.
        let any = websocket::offered(&request.headers).find(|name| !name.starts_with(TOKEN_PROTOCOL));
        let watch_protocols = [any.unwrap_or(websocket::NO_PROTOCOL)];
        let known: &[&str] = if is_log { &LOG_PROTOCOLS } else { &watch_protocols };
        let handshake = websocket::handshake(method, &request.headers, known);
        Some(Box::new(Self { client: request.upgrade.take()?, handshake, is_log }))
    }

    /// Spawns a task that sends the body of `response`, and returns the response that switches the protocol. A refusal
    /// is returned as it is.
    pub(crate) fn switch(self, response: Response<Body>) -> Response<Body> {
        if response.status() != StatusCode::OK {
            return response;
        }

        let Self { client, handshake, is_log } = self;
        let answer = match handshake {
            Ok(answer) => answer,
            Err(refusal) => return refusal.map(Body::new),
        };

        let is_base64 = answer.headers().get(SEC_WEBSOCKET_PROTOCOL).is_some_and(|name| name == BASE64);
        let media_type = response.headers().get(CONTENT_TYPE).map_or(&[][..], |media| media.as_bytes());
        let is_protobuf = media_type.starts_with(Encoding::Protobuf.media_type().as_bytes());
        let chunks = response.into_body().into_data_stream().scan((), |_, chunk| ready(chunk.ok()));
        let (framing, parts) = if is_log {
            // Clients take an empty message as the sign that the log is open.
            let parts = stream::iter([Bytes::new()]).chain(chunks).boxed();
            (if is_base64 { Framing::Base64 } else { Framing::Binary }, parts)
        } else if is_protobuf {
            (Framing::Binary, chunks.map(split_protobuf_events).flat_map(stream::iter).boxed())
        } else {
            (Framing::Text, chunks.map(split_events).flat_map(stream::iter).boxed())
        };

        tokio::spawn(async move {
            if let Ok(Ok(client)) = tokio::time::timeout(SWITCH_TIMEOUT, client).await {
                websocket::feed(TokioIo::new(client), framing, parts).await;
            }
        });
        answer.map(Body::new)
    }
}

/// Splits a chunk of a watch in JSON into its events. A chunk has whole lines, and each line is one event.
fn split_events(mut chunk: Bytes) -> Vec<Bytes> {
    let mut events = Vec::new();
    while let Some(end) = chunk.iter().position(|byte| *byte == b'\n') {
        events.push(chunk.split_to(end + 1));
    }
    events
}

/// Splits a chunk of a watch in protobuf into its events. Each event follows its length, which is dropped, since a
/// WebSocket message has a length of its own.
fn split_protobuf_events(mut chunk: Bytes) -> Vec<Bytes> {
    let mut events = Vec::new();
    while let Ok(length) = chunk.try_get_u32() {
        events.push(chunk.split_to(chunk.len().min(length as usize)));
    }
    events
}
