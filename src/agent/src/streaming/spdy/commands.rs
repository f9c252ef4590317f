//! Commands over SPDY: the protocols `v4.channel.k8s.io` down to `channel.k8s.io`.
//!
//! The client opens a stream for each of its standard streams, one for the result, and one for the size of its terminal.

use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::debug;

use crate::streaming::spdy::connection::{Connection, Stream, StreamReader, StreamWriter};
use crate::streaming::spdy::handshake::handshake;
use crate::streaming::spdy::io::{StreamInput, StreamOutput};
use crate::streaming::{Answer, Call, Input, Outcome, Output, Streams, TerminalSize, Wanted};

/// The result is a text only in the older ones, which have no exit codes.
const WITH_STATUS: &str = "v4.channel.k8s.io";
const WITH_SIZE: &str = "v3.channel.k8s.io";
const PROTOCOLS: [&str; 4] = [WITH_STATUS, WITH_SIZE, "v2.channel.k8s.io", "channel.k8s.io"];
/// How long a client may take to open its streams.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Answers the request, and serves the connection in a task.
pub(crate) fn accept(call: Call, request: Request<Incoming>) -> Answer {
    let (answer, protocol) = match handshake(&request, &PROTOCOLS) {
        Ok(accepted) => accepted,
        Err(refusal) => return refusal,
    };
    tokio::spawn(async move {
        match hyper::upgrade::on(request).await {
            Ok(stream) => serve(TokioIo::new(stream), &call, protocol).await,
            Err(error) => debug!(%error, "a client did not switch to SPDY"),
        }
    });
    answer
}

#[derive(Default)]
struct Opened {
    stdin: Option<Stream>,
    stdout: Option<Stream>,
    stderr: Option<Stream>,
    result: Option<Stream>,
    size: Option<Stream>,
}

impl Opened {
    /// Waits until the client has opened all streams. `None` if it is gone.
    async fn all(connection: &mut Connection, wanted: Wanted, has_size: bool) -> Option<Self> {
        let mut opened = Self::default();
        let is_missing = |opened: &Self| {
            opened.result.is_none()
                || wanted.stdin && opened.stdin.is_none()
                || wanted.stdout && opened.stdout.is_none()
                || wanted.stderr && opened.stderr.is_none()
                || wanted.terminal && has_size && opened.size.is_none()
        };
        while is_missing(&opened) {
            let stream = connection.next().await?;
            let place = match stream.headers.get("streamtype") {
                Some("error") => &mut opened.result,
                Some("stdin") if wanted.stdin => &mut opened.stdin,
                Some("stdout") if wanted.stdout => &mut opened.stdout,
                Some("stderr") if wanted.stderr => &mut opened.stderr,
                Some("resize") => &mut opened.size,
                _ => {
                    stream.writer.reset().await.ok()?;
                    continue;
                }
            };
            stream.writer.accept().await.ok()?;
            *place = Some(stream);
        }
        Some(opened)
    }
}

/// Runs the command of the call until it has ended or the client is gone.
async fn serve(io: impl AsyncRead + AsyncWrite + Send + 'static, call: &Call, protocol: &str) {
    let mut connection = Connection::start(io);
    let has_status = protocol == WITH_STATUS;
    let opened = Opened::all(&mut connection, call.wanted, has_status || protocol == WITH_SIZE);
    let Ok(Some(opened)) = timeout(OPEN_TIMEOUT, opened).await else { return };
    let Opened { stdin, stdout, stderr, result: Some(mut result), size } = opened else { return };

    let writers: Vec<StreamWriter> =
        [&stdin, &stdout, &stderr, &size].into_iter().flatten().map(|stream| stream.writer.clone()).collect();
    let output = |stream: Stream| -> Output { Box::new(StreamOutput::new(stream.writer)) };
    let (sizes, size_of_terminal) = watch::channel(TerminalSize::default());
    let streams = Streams {
        stdin: stdin.map(|stream| -> Input { Box::new(StreamInput::new(stream.reader)) }),
        stdout: stdout.map(output),
        stderr: stderr.map(output),
        size: size_of_terminal,
    };
    let outcome = tokio::select! {
        outcome = call.run(streams) => outcome,
        () = result.gone.wait() => return,
        () = refuse_more(&mut connection) => return,
        () = follow_size(size.map(|stream| stream.reader), &sizes) => return,
    };
    let text = match outcome {
        outcome if has_status => outcome.status().to_string(),
        Outcome::Exited { code: 0, .. } => String::new(),
        outcome => outcome.text(),
    };
    let _gone = result.writer.write(text.into()).await;
    for writer in writers.iter().chain([&result.writer]) {
        let _gone = writer.finish().await;
    }
    connection.close().await;
}

/// Resets further streams. Returns at the end of the connection.
async fn refuse_more(connection: &mut Connection) {
    while let Some(stream) = connection.next().await {
        let _gone = stream.writer.reset().await;
    }
}

/// Passes on the sizes that the client sends, one JSON object a line. Never returns.
async fn follow_size(reader: Option<StreamReader>, sizes: &watch::Sender<TerminalSize>) {
    if let Some(mut reader) = reader {
        let mut line = Vec::new();
        while let Some(data) = reader.read().await {
            for part in data.split_inclusive(|byte| *byte == b'\n') {
                line.extend_from_slice(part);
                if let Some(size) = TerminalSize::parse(&line) {
                    sizes.send_replace(size);
                    line.clear();
                }
                if line.len() > TerminalSize::MESSAGE_MAX || line.ends_with(b"\n") {
                    line.clear();
                }
            }
        }
    }
    std::future::pending::<()>().await;
}
