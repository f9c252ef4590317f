//! `quilt-streams`: the wire protocols of `kubectl exec`, `attach` and `port-forward`, for the API server and for the
//! *agent*, which is quiltd's counterpart of the kubelet.
//!
//! ```text
//! agent:  client ─► websocket::serve or spdy::serve ─► Streams ─► a command ─► Outcome
//!                                                      Streams ─► spdy::run ─► containerd
//! API:    client ─► relay ──────────────────────────────────────► node, in the client's protocol
//!         client ─► translate ──────────────────────────────────► kubelet, in SPDY
//!         client ─► websocket::tunnel ─► relay ─────────────────► kubelet, in SPDY
//! ```
//!
//! This crate knows nothing of containers, nodes or credentials, and gets connections whose HTTP upgrade is complete.
//!
//! Every byte arrives, whoever closes first and however slowly the other side reads. So no timeout runs while data waits
//! for its reader, and the end of one direction never cuts off the other.
//!
//! Read `command` and `outcome` first (what a command sees, in any protocol), then `websocket` and `spdy`. `relay` and
//! `port` copy bytes between connections, and `progress` has the idle timeout. All of that can run inside a [`tunnel`], which a
//! node opens to a replica.
#![forbid(unsafe_code)]

mod command;
mod outcome;
mod port;
mod progress;
mod relay;
pub mod spdy;
#[cfg(test)]
mod tests;
pub mod tunnel;
pub mod websocket;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use http_body_util::Full;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;

pub use command::{Input, Output, Streams, TerminalSize, Wanted};
pub use outcome::Outcome;
pub use progress::{IDLE_TIMEOUT, closed};
pub use relay::relay;

/// The HTTP response to a request to upgrade the protocol.
pub type Answer = Response<Full<Bytes>>;

/// Builds a response that refuses an upgrade. Clients show the text to their user.
#[must_use]
pub fn refusal(status: StatusCode, text: &str) -> Answer {
    let mut answer = Response::new(Full::new(Bytes::copy_from_slice(text.as_bytes())));
    *answer.status_mut() = status;
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    answer
}

/// Connects a client that speaks [`websocket::COMMANDS_V5`] to the command of a node that speaks [`spdy::COMMANDS_V4`].
pub async fn translate(
    client: impl AsyncRead + AsyncWrite + Send,
    node: impl AsyncRead + AsyncWrite + Send + 'static,
    wanted: Wanted,
) {
    let (channels, streams) = websocket::Channels::new(wanted);
    let (finish, status) = oneshot::channel();
    tokio::join!(
        channels.carry(client, websocket::Dialect::default(), websocket::MESSAGE_MAX, status),
        spdy::run(node, wanted, streams, finish)
    );
}
