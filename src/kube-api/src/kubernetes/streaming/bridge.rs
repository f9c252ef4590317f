//! [`Bridge`]: how a replica connects a client to a node for `exec`, `attach` or port forwarding.
//!
//! A kubelet passes connections on to its container runtime, and runtimes know neither of the two WebSocket
//! subprotocols that `kubectl` uses. So, like upstream's API server, the replica terminates the WebSocket itself and
//! speaks SPDY to the kubelet. Quilt's agents support all of these protocols, and need no translation.

use http::HeaderMap;
use quilt_streams::{IDLE_TIMEOUT, Wanted, relay, spdy, translate, websocket};
use tokio::io::{AsyncRead, AsyncWrite};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Bridge {
    /// The client and the node speak the same protocol, so bytes are relayed.
    Bytes,
    /// The WebSocket channels of a command are translated to SPDY streams.
    Command(Wanted),
    /// The client speaks SPDY inside its WebSocket.
    Tunnel,
}

impl Bridge {
    /// Chooses the bridge to a kubelet for a request with these headers. `wanted` is `None` for port forwarding.
    pub(super) fn to_kubelet(headers: &HeaderMap, wanted: Option<Wanted>) -> Self {
        let bridge = wanted.map_or(Self::Tunnel, Self::Command);
        let is_offered =
            |(client_protocol, _): (&str, &str)| websocket::offered(headers).any(|offered| offered == client_protocol);
        if websocket::is_requested(headers) && bridge.protocols().is_some_and(is_offered) {
            bridge
        } else {
            Self::Bytes
        }
    }

    /// Returns the subprotocol of the client's WebSocket, and the protocol inside the node's SPDY. Returns `None` if
    /// the client and the node negotiate a protocol themselves.
    pub(super) const fn protocols(self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::Bytes => None,
            Self::Command(_) => Some((websocket::COMMANDS_V5, spdy::COMMANDS_V4)),
            Self::Tunnel => Some((websocket::PORT_FORWARD, spdy::PORT_FORWARD)),
        }
    }

    /// Carries the traffic until both connections have ended.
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
