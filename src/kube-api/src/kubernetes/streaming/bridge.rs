//! [`Bridge`]: what happens between the connection of a client and that of a node.
//!
//! A kubelet passes connections on to its container runtime, and those know neither of the two subprotocols of WebSocket
//! that `kubectl` uses. As upstream's API server does, the replica ends the WebSocket itself and speaks SPDY to the
//! kubelet. Agents know all protocols.

use http::HeaderMap;
use quilt_streams::{IDLE_TIMEOUT, Wanted, relay, spdy, translate, websocket};
use tokio::io::{AsyncRead, AsyncWrite};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Bridge {
    /// Both speak the same protocol.
    Bytes,
    /// The channels of a command become streams.
    Command(Wanted),
    /// The client speaks SPDY inside its WebSocket.
    Tunnel,
}

impl Bridge {
    /// For a request with these headers. `wanted` is `None` for port forwarding.
    pub(super) fn to_kubelet(headers: &HeaderMap, wanted: Option<Wanted>) -> Self {
        let bridge = wanted.map_or(Self::Tunnel, Self::Command);
        let is_offered = |(of_client, _): (&str, &str)| websocket::offered(headers).any(|offered| offered == of_client);
        if websocket::is_requested(headers) && bridge.protocols().is_some_and(is_offered) {
            bridge
        } else {
            Self::Bytes
        }
    }

    /// The subprotocol of the client's WebSocket, and the protocol in the node's SPDY. `None` if they agree on one
    /// themselves.
    pub(super) const fn protocols(self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::Bytes => None,
            Self::Command(_) => Some((websocket::COMMANDS_V5, spdy::COMMANDS_V4)),
            Self::Tunnel => Some((websocket::PORT_FORWARD, spdy::PORT_FORWARD)),
        }
    }

    /// Returns when both connections have ended.
    pub(super) async fn run(
        self,
        client: impl AsyncRead + AsyncWrite + Send,
        node: impl AsyncRead + AsyncWrite + Send + 'static,
    ) {
        match self {
            Self::Bytes => relay(client, node, IDLE_TIMEOUT, |_| ()).await,
            Self::Command(wanted) => translate(client, node, wanted).await,
            Self::Tunnel => {
                let (inner, carry) = websocket::tunnel(client);
                tokio::join!(carry, relay(inner, node, IDLE_TIMEOUT, |_| ()));
            }
        }
    }
}
