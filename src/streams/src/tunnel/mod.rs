//! A *tunnel*: one connection that a node opens to a replica, and in which the replica then opens streams to the node.
//!
//! ```text
//! replica: Tunnel::open ─► Stream ─┐                                  ┌─► Stream ─► agent: serve
//!                                  └─ HTTP/2 in a WebSocket (Socket) ─┘
//! ```
//!
//! The WebSocket passes reverse proxies. Inside it the roles are reversed: the replica is the client of HTTP/2, and each
//! stream is a `CONNECT` request. Most tunnels are never used, so HTTP/2 and its buffers begin with the first stream.

mod socket;
mod stream;
#[cfg(test)]
mod tests;

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::FutureExt;
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use http::header::{CONNECTION, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE};
use http::{HeaderName, Request, Response};
use ring::rand::{SystemRandom, generate};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Semaphore, mpsc, oneshot};

use self::socket::Socket;
pub use self::stream::Stream;

/// The subprotocol of a tunnel's WebSocket.
pub const PROTOCOL: &str = "v1.tunnel.quilt.sh";
/// The most streams in one tunnel.
pub const STREAMS_MAX: u32 = 1_024;

/// How much of one stream may be in flight or unread. It bounds a replica's memory for a stream, and the queue that a
/// stream can build up on a slow link.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// The window of the connection has room for all streams, so that streams whose readers have stopped block no other.
const CONNECTION_WINDOW_BYTES: u32 = STREAMS_MAX * STREAM_WINDOW_BYTES;
/// The memory that a burst of small frames may take before the streams have collected them.
const SMALL_FRAMES_BYTES_MAX: usize = 4 << 20;
/// The most requests for streams that a node has not answered. Further ones wait.
const UNANSWERED_MAX: usize = 32;
const HEADER_BYTES_MAX: u32 = 1 << 10;
/// How long a replica lets the node read the last bytes of a dropped stream. It is short, because the node is a tenant's.
const REPLICA_LINGER: Duration = Duration::from_secs(30);

/// Returns the headers with which a node asks for a tunnel.
///
/// # Errors
/// The system has no random numbers.
pub fn list_request_headers() -> io::Result<[(HeaderName, String); 5]> {
    let key = generate::<[u8; 16]>(&SystemRandom::new()).map_err(|_| io::Error::other("no random numbers"))?;
    Ok([
        (CONNECTION, "Upgrade".to_owned()),
        (UPGRADE, "websocket".to_owned()),
        (SEC_WEBSOCKET_KEY, STANDARD.encode(key.expose())),
        (SEC_WEBSOCKET_VERSION, "13".to_owned()),
        (SEC_WEBSOCKET_PROTOCOL, PROTOCOL.to_owned()),
    ])
}

type Sender = SendRequest<Bytes>;

/// A replica's handle of a tunnel. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Tunnel {
    /// Asks the future that carries the tunnel for a sender of HTTP/2 requests.
    requests: mpsc::UnboundedSender<oneshot::Sender<Sender>>,
    /// Has a permit for each request that the node may leave unanswered.
    unanswered: Arc<Semaphore>,
}

impl Tunnel {
    /// Takes a connection that a node has upgraded. Returns the tunnel, and the future that carries it. Dropping that
    /// future ends all streams.
    pub fn accept(io: impl AsyncRead + AsyncWrite + Unpin) -> (Self, impl Future<Output = io::Result<()>>) {
        let (requests, received) = mpsc::unbounded_channel();
        let carry = async move {
            let mut received = received;
            let mut socket = Socket::of_replica(io).await;
            let first = tokio::select! {
                first = received.recv() => first,
                arrived = socket.wait_for_data() => {
                    arrived?;
                    return Err(io::Error::other("the node has sent data before the first stream"));
                }
            };

            // The box keeps the state of HTTP/2 out of the future of a tunnel that is never used.
            Box::pin(carry_streams(socket, first, received)).await
        };
        (Self { requests, unanswered: Arc::new(Semaphore::new(UNANSWERED_MAX)) }, carry)
    }

    /// Opens a stream, and waits until the node has accepted it. `claim` is kept for as long as the stream takes memory.
    ///
    /// # Errors
    /// The tunnel has ended, or the node has refused the stream.
    pub async fn open(&self, claim: impl Send + 'static) -> io::Result<Stream> {
        let permit = Arc::clone(&self.unanswered).acquire_owned().await.map_err(io::Error::other)?;

        // HTTP/2 keeps a cancelled request until the node reads it, which a node need never do. So a task keeps the permit
        // also if the caller gives up.
        let tunnel = self.clone();
        let requested = tokio::spawn(async move {
            let _permit = permit;
            tunnel.request_stream().await
        });

        let (from_node, to_node) = requested.await??;
        Ok(Stream::start(from_node, to_node, REPLICA_LINGER, claim))
    }

    async fn request_stream(&self) -> io::Result<(RecvStream, SendStream<Bytes>)> {
        let ended = || io::Error::new(io::ErrorKind::NotConnected, "the tunnel has ended");
        let (reply, replied) = oneshot::channel();
        self.requests.send(reply).map_err(|_| ended())?;
        let sender = replied.await.map_err(|_| ended())?;

        let request = Request::connect("node:1").body(()).map_err(io::Error::other)?;
        let mut sender = sender.ready().await.map_err(io::Error::other)?;
        let (response, to_node) = sender.send_request(request, false).map_err(io::Error::other)?;
        let response = response.await.map_err(io::Error::other)?;
        if !response.status().is_success() {
            return Err(io::Error::other(format!("the node has refused the stream with {}", response.status())));
        }

        Ok((response.into_body(), to_node))
    }
}

/// Runs the replica's side of HTTP/2, and hands out senders: to `first`, and then to all that are `received`.
async fn carry_streams(
    socket: Socket<impl AsyncRead + AsyncWrite + Unpin>,
    first: Option<oneshot::Sender<Sender>>,
    mut received: mpsc::UnboundedReceiver<oneshot::Sender<Sender>>,
) -> io::Result<()> {
    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .data_frame_budget(SMALL_FRAMES_BYTES_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_send_buffer_size(stream::CHUNK_BYTES)
        .enable_push(false);
    let (sender, mut connection) = builder.handshake(socket).await.map_err(into_io_error)?;

    let mut next = first;
    while let Some(reply) = next {
        let _has_given_up = reply.send(sender.clone());
        next = tokio::select! {
            ended = &mut connection => return ended.map_err(into_io_error),
            next = received.recv() => next,
        };
    }
    Ok(())
}

/// Serves the node's side of a tunnel, and passes each new stream to `accept`. Once `retired` has completed, the tunnel
/// takes no new streams, and ends with the last of its open ones.
///
/// # Errors
/// The connection has failed, or the replica has not answered pings.
pub async fn serve(
    io: impl AsyncRead + AsyncWrite + Unpin,
    accept: impl Fn(Stream),
    retired: impl Future<Output = ()>,
) -> io::Result<()> {
    let mut retired = pin!(retired.fuse());
    let mut socket = Socket::of_node(io).await;
    tokio::select! {
        arrived = socket.wait_for_data() => arrived?,
        () = &mut retired => return Ok(()),
    }

    let mut builder = h2::server::Builder::new();
    builder
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_send_buffer_size(stream::CHUNK_BYTES)
        .max_concurrent_streams(STREAMS_MAX)
        // Replicas cancel streams whenever their clients give up, which must not end the tunnel.
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .max_local_error_reset_streams(None);
    let mut connection = builder.handshake::<_, Bytes>(socket).await.map_err(into_io_error)?;

    loop {
        let accepted = tokio::select! {
            accepted = connection.accept() => accepted,
            () = &mut retired => {
                connection.graceful_shutdown();
                continue;
            }
        };
        let Some(accepted) = accepted else { return Ok(()) };
        let (request, mut response) = accepted.map_err(into_io_error)?;

        // The response fails if the replica has cancelled the stream already.
        if let Ok(to_replica) = response.send_response(Response::new(()), false) {
            // No timeout runs while a client of the replica reads slowly.
            accept(Stream::start(request.into_body(), to_replica, Duration::MAX, ()));
        }
    }
}

fn into_io_error(error: h2::Error) -> io::Error {
    match error.get_io() {
        Some(cause) => io::Error::new(cause.kind(), cause.to_string()),
        None => io::Error::other(error),
    }
}
