//! The server's side of remote commands over WebSocket: the subprotocol `v5.channel.k8s.io` and its predecessors, whose
//! differences are a [`Dialect`].
//!
//! The first byte of a message names its channel. `v5.channel.k8s.io` adds a message with which a client closes the
//! standard input.

mod dialect;
mod feed;
mod messages;
mod ports;
mod tunnel;

use std::future::pending;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::{
    CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use http_body_util::Full;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, interval_at, sleep};
use tokio_tungstenite::tungstenite::{self, Message};
use tracing::debug;

use crate::progress::{LINGER, Progress};
use crate::{Answer, Input, Outcome, Output, Streams, TerminalSize, Wanted, refusal};
pub use dialect::Dialect;
pub use feed::{Framing, feed};
use messages::{MessageReader, MessageWriter};
pub use ports::{PORTS_MAX, serve_ports};
pub use tunnel::tunnel;

pub const COMMANDS_V5: &str = "v5.channel.k8s.io";
/// Stands for a client that offers no subprotocol.
pub const NO_PROTOCOL: &str = "";
pub const COMMANDS: [&str; 6] = [
    COMMANDS_V5,
    "v4.channel.k8s.io",
    "v4.base64.channel.k8s.io",
    "channel.k8s.io",
    "base64.channel.k8s.io",
    NO_PROTOCOL,
];
/// The subprotocols of [`serve_ports`].
pub const PORTS: [&str; 3] = ["v4.channel.k8s.io", "v4.base64.channel.k8s.io", NO_PROTOCOL];
/// The subprotocol for SPDY inside a WebSocket, with which `kubectl` 1.31 and later forwards ports.
pub const PORT_FORWARD: &str = "SPDY/3.1+portforward.k8s.io";
/// RFC 6455 appends this to the client's key, to compute `Sec-WebSocket-Accept`.
const ACCEPT_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
/// The channel of messages that close a channel. The payload is the number of the channel that the client closes.
const CLOSE: u8 = 255;

/// How often pings are sent, to find clients that have vanished without closing their connection.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// The pause before the first message. `kubectl` reads from the connection while it still sets up its streams, and
/// discards what arrives for them until then.
const FIRST_MESSAGE_DELAY: Duration = Duration::from_millis(100);
/// The longest message that an *agent*, quiltd's counterpart of the kubelet, accepts from a client. Some clients send a
/// whole file as one message.
const COMMAND_MESSAGE_MAX: usize = 32 << 20;
/// The longest message that a replica of the control plane accepts when it unwraps tunnelled SPDY, or translates a
/// command to SPDY.
///
/// It is lower than the limit on an agent, since all tenants share a replica's memory. `kubectl` sends 32 KiB.
pub(crate) const MESSAGE_MAX: usize = 4 << 20;
const READ_BYTES: usize = 16 << 10;
/// The capacity of each in-memory pipe, such as the one to a command's standard input.
const BUFFER_BYTES: usize = 64 << 10;

/// Whether a request asks for a WebSocket.
#[must_use]
pub fn is_requested(headers: &HeaderMap) -> bool {
    headers.get(UPGRADE).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// The subprotocols that a client offers, the best one first.
pub fn offered(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let lists = headers.get_all(SEC_WEBSOCKET_PROTOCOL).into_iter().filter_map(|list| list.to_str().ok());
    lists.flat_map(|list| list.split(',')).map(str::trim)
}

/// Returns the response to a request for a WebSocket, with the first of the client's subprotocols that is among
/// `known`.
///
/// # Errors
/// The response that refuses the upgrade.
pub fn handshake(method: &Method, headers: &HeaderMap, known: &[&str]) -> Result<Answer, Answer> {
    let text = |value: &HeaderValue| value.to_str().map(str::to_owned).unwrap_or_default();
    let key = headers.get(SEC_WEBSOCKET_KEY).map(text).unwrap_or_default();
    if *method != Method::GET || key.is_empty() {
        return Err(refusal(StatusCode::BAD_REQUEST, "a WebSocket begins with GET and the header Sec-WebSocket-Key"));
    }
    if headers.get(SEC_WEBSOCKET_VERSION).is_none_or(|version| version != "13") {
        let mut answer = refusal(StatusCode::UPGRADE_REQUIRED, "only version 13 of WebSocket is supported");
        answer.headers_mut().insert(SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
        return Err(answer);
    }

    let none = offered(headers).next().is_none().then_some(NO_PROTOCOL);
    let Some(protocol) = offered(headers).chain(none).find(|offered| known.contains(offered)) else {
        let named: Vec<&str> = known.iter().copied().filter(|name| !name.is_empty()).collect();
        let text = format!("none of the WebSocket subprotocols is supported, only {}", named.join(", "));
        return Err(refusal(StatusCode::BAD_REQUEST, &text));
    };

    let proof = STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, format!("{key}{ACCEPT_SUFFIX}").as_bytes()));
    let mut answer = Response::new(Full::default());
    *answer.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    for (name, value) in [
        (CONNECTION, "Upgrade"),
        (UPGRADE, "websocket"),
        (SEC_WEBSOCKET_ACCEPT, proof.as_str()),
        (SEC_WEBSOCKET_PROTOCOL, protocol),
    ] {
        if value.is_empty() {
            continue;
        }
        let value =
            HeaderValue::from_str(value).map_err(|_invalid| refusal(StatusCode::BAD_REQUEST, "invalid header"))?;
        answer.headers_mut().insert(name, value);
    }
    Ok(answer)
}

/// Passes the client's streams to `run`, which runs the command. Waits until the command has ended, even if the client
/// leaves earlier.
pub async fn serve<F: Future<Output = Outcome>>(
    io: impl AsyncRead + AsyncWrite,
    dialect: Dialect,
    wanted: Wanted,
    run: impl FnOnce(Streams) -> F,
) {
    let (channels, streams) = Channels::new(wanted);
    let (finish, status) = oneshot::channel();
    let run = async {
        let _client_gone = finish.send(run(streams).await.status());
    };
    tokio::join!(channels.carry(io, dialect, COMMAND_MESSAGE_MAX, status), run);
}

/// Drives both directions of a connection. When the server has nothing more to send, or cannot, it still reads until
/// the client closes the connection.
///
/// Closing the socket earlier could discard output that the client has not read yet. If all output was sent, the server
/// gives up once the client has been silent for [`LINGER`].
async fn exchange(
    send: impl Future<Output = tungstenite::Result<()>>,
    receive: impl Future<Output = tungstenite::Result<()>>,
    received: &Progress,
) {
    let linger = async {
        // If sending fails, start no timeout: the connection is broken, so reading ends by itself after the last input.
        if send.await.is_err() {
            pending::<()>().await;
        }
        received.stalled(LINGER).await;
    };
    tokio::select! {
        ended = receive => {
            if let Err(error) = ended {
                debug!(%error, "the client of a WebSocket is gone");
            }
        }
        () = linger => {}
    }
}

/// The connection's ends of the pipes to and from a command.
pub(crate) struct Channels {
    stdin: Option<DuplexStream>,
    size: watch::Sender<TerminalSize>,
    outputs: Outputs,
}

struct Outputs {
    stdout: Option<DuplexStream>,
    stderr: Option<DuplexStream>,
}

impl Channels {
    /// Creates the pipes, and returns their other ends for the command.
    pub(crate) fn new(wanted: Wanted) -> (Self, Streams) {
        let pipe = |is_wanted: bool| if is_wanted { Some(duplex(BUFFER_BYTES)) } else { None };
        let (stdin, to_stdin) = pipe(wanted.stdin).unzip();
        let (stdout, from_stdout) = pipe(wanted.stdout).unzip();
        let (stderr, from_stderr) = pipe(wanted.stderr).unzip();
        let (size, sizes) = watch::channel(TerminalSize::default());
        let streams = Streams {
            stdin: stdin.map(|stream| -> Input { Box::new(stream) }),
            stdout: stdout.map(|stream| -> Output { Box::new(stream) }),
            stderr: stderr.map(|stream| -> Output { Box::new(stream) }),
            size: sizes,
        };
        (Self { stdin: to_stdin, size, outputs: Outputs { stdout: from_stdout, stderr: from_stderr } }, streams)
    }

    /// Serves the client until it is gone, or has got all output and then `status`.
    pub(crate) async fn carry(
        self,
        io: impl AsyncRead + AsyncWrite,
        dialect: Dialect,
        message_max: usize,
        status: oneshot::Receiver<Value>,
    ) {
        let (from, to) = messages::open(io, message_max).await;
        let received = Progress::default();
        exchange(
            send(to, dialect, self.outputs, status),
            receive(from, dialect, self.stdin, self.size, &received),
            &received,
        )
        .await;
    }
}

/// Passes on what the client sends, until it closes the connection.
async fn receive(
    mut from: MessageReader<impl AsyncRead>,
    dialect: Dialect,
    mut stdin: Option<DuplexStream>,
    size: watch::Sender<TerminalSize>,
    received: &Progress,
) -> tungstenite::Result<()> {
    while let Some(message) = from.next(received).await? {
        let Some((channel, payload)) = dialect.decode(&message) else { continue };
        match channel {
            STDIN => {
                if let Some(to) = &mut stdin
                    && to.write_all(&payload).await.is_err()
                {
                    // The command does not read any more.
                    stdin = None;
                }
            }
            RESIZE if payload.len() <= TerminalSize::MESSAGE_MAX => {
                if let Some(new) = TerminalSize::parse(&payload) {
                    size.send_replace(new);
                }
            }
            CLOSE if payload[..] == [STDIN] => stdin = None,
            _ => {}
        }
    }
    Ok(())
}

/// Sends the output of the command, and then its status.
async fn send(
    mut to: MessageWriter<impl AsyncWrite>,
    dialect: Dialect,
    outputs: Outputs,
    mut status: oneshot::Receiver<Value>,
) -> tungstenite::Result<()> {
    let Outputs { mut stdout, mut stderr } = outputs;

    sleep(FIRST_MESSAGE_DELAY).await;
    // Send an empty message, because some clients wait for a first message.
    let first = if stdout.is_some() { STDOUT } else { ERROR };
    to.send(dialect.encode(first, &[])).await?;

    let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    let mut from_stdout = Vec::with_capacity(READ_BYTES);
    let mut from_stderr = Vec::with_capacity(READ_BYTES);
    let mut ended = None;
    while ended.is_none() || stdout.is_some() || stderr.is_some() {
        tokio::select! {
            is_open = read(&mut stdout, &mut from_stdout) => {
                if !is_open {
                    stdout = None;
                }
            }
            is_open = read(&mut stderr, &mut from_stderr) => {
                if !is_open {
                    stderr = None;
                }
            }
            result = &mut status, if ended.is_none() => {
                ended = Some(result.unwrap_or_else(|_lost| Outcome::Failed("the command was lost".to_owned()).status()));
            }
            Some(pong) = to.pongs.recv() => to.send(pong).await?,
            _ = pings.tick() => to.send(Message::Ping(Bytes::new())).await?,
        }

        for (channel, bytes) in [(STDOUT, &mut from_stdout), (STDERR, &mut from_stderr)] {
            if !bytes.is_empty() {
                to.send(dialect.encode(channel, bytes)).await?;
                bytes.clear();
            }
        }
    }

    if let Some(end) = ended.and_then(|status| dialect.describe_end(&status)) {
        to.send(dialect.encode(ERROR, end.as_bytes())).await?;
    }
    to.close().await
}

/// Reads the next part of an output. Returns whether there may be more. Cancel safe.
async fn read(from: &mut Option<DuplexStream>, bytes: &mut Vec<u8>) -> bool {
    match from {
        Some(from) => from.read_buf(bytes).await.is_ok_and(|count| count > 0),
        None => pending().await,
    }
}
