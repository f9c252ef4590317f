//! Commands over WebSocket: the subprotocols `v5.channel.k8s.io` and `v4.channel.k8s.io`.
//!
//! The first byte of a message names its channel. Version 5 can also close the standard input.

mod frame;
mod tunnel;

use std::io;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::header::{
    CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, DuplexStream, duplex, split};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, interval_at, timeout};
use tracing::debug;

use crate::streaming::{Answer, BUFFER_BYTES, Call, Input, Outcome, Output, Streams, TerminalSize, Wanted, refusal};
use frame::{Event, FrameReader, Kind, write_end, write_frame};
pub(super) use tunnel::tunnel;

const PROTOCOLS: [&str; 2] = ["v5.channel.k8s.io", "v4.channel.k8s.io"];
/// RFC 6455 adds it to the key of the client.
const ACCEPT_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
/// The payload is the channel that the client closes.
const CLOSE: u8 = 255;

/// Finds clients that have vanished without closing their connection.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// How long a client may take to close the connection after the end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const READ_BYTES: usize = 16 << 10;

/// Answers the request, and serves the connection in a task.
pub(super) fn accept(call: Call, request: Request<Incoming>) -> Answer {
    let answer = match handshake(&request, &PROTOCOLS) {
        Ok((answer, _protocol)) => answer,
        Err(refusal) => return refusal,
    };
    tokio::spawn(async move {
        match hyper::upgrade::on(request).await {
            Ok(stream) => serve(TokioIo::new(stream), &call).await,
            Err(error) => debug!(%error, "a client did not switch to WebSocket"),
        }
    });
    answer
}

/// The answer to a request for a WebSocket, and the first of the client's subprotocols that is among `known`. The error is
/// a refusal.
pub(crate) fn handshake<'a>(request: &Request<Incoming>, known: &[&'a str]) -> Result<(Answer, &'a str), Answer> {
    let headers = request.headers();
    let text = |value: &HeaderValue| value.to_str().map(str::to_owned).unwrap_or_default();
    let key = headers.get(SEC_WEBSOCKET_KEY).map(text).unwrap_or_default();
    if request.method() != Method::GET || key.is_empty() {
        return Err(refusal(StatusCode::BAD_REQUEST, "a WebSocket begins with GET and the header Sec-WebSocket-Key"));
    }
    if headers.get(SEC_WEBSOCKET_VERSION).is_none_or(|version| version != "13") {
        let mut answer = refusal(StatusCode::UPGRADE_REQUIRED, "only version 13 of WebSocket is supported");
        answer.headers_mut().insert(SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
        return Err(answer);
    }
    let asked: Vec<String> = headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().map(text).collect();
    let mut asked = asked.iter().flat_map(|list| list.split(',')).map(str::trim);
    let protocol = asked.find_map(|asked| known.iter().find(|known| **known == asked));
    let Some(protocol) = protocol.copied() else {
        let text = format!("none of the WebSocket subprotocols is supported, only {}", known.join(" and "));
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
        let value = HeaderValue::from_str(value);
        answer
            .headers_mut()
            .insert(name, value.map_err(|_invalid| refusal(StatusCode::BAD_REQUEST, "invalid header"))?);
    }
    Ok((answer, protocol))
}

/// Runs the command of the call until it has ended or the client is gone.
async fn serve(stream: impl AsyncRead + AsyncWrite + Send + 'static, call: &Call) {
    let (from, to) = split(stream);
    let Client { streams, stdin, size, outputs } = Client::new(call.wanted);
    let (pongs, wanted_pongs) = mpsc::channel(4);
    let (finish, outcome) = oneshot::channel();
    let run = async {
        let _client_gone = finish.send(call.run(streams).await);
        std::future::pending::<()>().await;
    };
    let mut receive = std::pin::pin!(receive(BufReader::new(from), stdin, size, pongs));
    let sent = tokio::select! {
        sent = send(to, outputs, wanted_pongs, outcome) => sent,
        received = &mut receive => {
            debug!(?received, "a client has left its command");
            return;
        }
        () = run => return,
    };
    match sent {
        // If the connection were closed with unread input, the client might lose the end of the output.
        Ok(()) => drop(timeout(CLOSE_TIMEOUT, receive).await),
        Err(error) => debug!(%error, "a client of a command is gone"),
    }
}

/// The ends of the streams that the connection has.
struct Client {
    streams: Streams,
    stdin: Option<DuplexStream>,
    size: watch::Sender<TerminalSize>,
    outputs: Outputs,
}

struct Outputs {
    stdout: Option<DuplexStream>,
    stderr: Option<DuplexStream>,
}

impl Client {
    fn new(wanted: Wanted) -> Self {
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
        Self { streams, stdin: to_stdin, size, outputs: Outputs { stdout: from_stdout, stderr: from_stderr } }
    }
}

/// Passes on what the client sends, until it closes the connection.
async fn receive(
    from: impl AsyncRead + Unpin,
    mut stdin: Option<DuplexStream>,
    size: watch::Sender<TerminalSize>,
    pongs: mpsc::Sender<Vec<u8>>,
) -> io::Result<()> {
    let mut frames = FrameReader::new(from);
    let (mut channel, mut size_message) = (CLOSE, Vec::new());
    loop {
        let (begins, bytes) = match frames.next().await? {
            Event::Part { begins, bytes } => (begins, bytes),
            Event::Ping(payload) => {
                // A client that sends more pings than it reads answers to gets fewer.
                let _full = pongs.try_send(payload);
                continue;
            }
            Event::Close => return Ok(()),
        };
        let mut payload = bytes.as_slice();
        if begins && let Some((first, rest)) = payload.split_first() {
            (channel, payload) = (*first, rest);
            size_message.clear();
        }
        match channel {
            STDIN => {
                if let Some(to) = &mut stdin
                    && to.write_all(payload).await.is_err()
                {
                    // The command does not read any more.
                    stdin = None;
                }
            }
            RESIZE if size_message.len() + payload.len() <= TerminalSize::MESSAGE_MAX => {
                size_message.extend_from_slice(payload);
                if let Some(new) = TerminalSize::parse(&size_message) {
                    size.send_replace(new);
                }
            }
            CLOSE if payload == [STDIN] => stdin = None,
            _ => {}
        }
    }
}

/// Sends the output of the command, and then its outcome.
async fn send(
    mut to: impl AsyncWrite + Unpin,
    Outputs { mut stdout, mut stderr }: Outputs,
    mut pongs: mpsc::Receiver<Vec<u8>>,
    mut outcome: oneshot::Receiver<Outcome>,
) -> io::Result<()> {
    // Some clients wait for a first message.
    let first = if stdout.is_some() { STDOUT } else { ERROR };
    write_frame(&mut to, Kind::Binary, (&[first], &[])).await?;
    let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    let (mut from_stdout, mut from_stderr) = (Vec::with_capacity(READ_BYTES), Vec::with_capacity(READ_BYTES));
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
            result = &mut outcome, if ended.is_none() => {
                ended = Some(result.unwrap_or_else(|_lost| Outcome::Failed("the command was lost".to_owned())));
            }
            Some(payload) = pongs.recv() => write_frame(&mut to, Kind::Pong, (&payload, &[])).await?,
            _ = pings.tick() => write_frame(&mut to, Kind::Ping, (&[], &[])).await?,
        }
        for (channel, bytes) in [(STDOUT, &mut from_stdout), (STDERR, &mut from_stderr)] {
            if !bytes.is_empty() {
                write_frame(&mut to, Kind::Binary, (&[channel], bytes)).await?;
                bytes.clear();
            }
        }
    }
    if let Some(outcome) = ended {
        write_frame(&mut to, Kind::Binary, (&[ERROR], outcome.status().to_string().as_bytes())).await?;
    }
    write_end(to).await
}

/// Reads the next part of an output. Returns whether there may be more. Cancel safe.
async fn read(from: &mut Option<DuplexStream>, bytes: &mut Vec<u8>) -> bool {
    match from {
        Some(from) => from.read_buf(bytes).await.is_ok_and(|count| count > 0),
        None => std::future::pending().await,
    }
}
