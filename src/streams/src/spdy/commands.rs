//! The server's side of remote commands over SPDY, in the protocols `v4.channel.k8s.io` down to `channel.k8s.io`.
//!
//! The client opens a stream for each of its standard streams, one for the result, and one for the size of its terminal.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use crate::spdy::connection::{Connection, Stream, StreamReader, StreamWriter};
use crate::spdy::io::{StreamInput, StreamOutput};
use crate::{Input, Outcome, Output, Streams, TerminalSize, Wanted};

/// The protocol whose result is a `metav1.Status`. In the older protocols the result is only a text, without an exit
/// code.
pub const COMMANDS_V4: &str = "v4.channel.k8s.io";
/// The first protocol with a stream for the size of the terminal.
const WITH_SIZE: &str = "v3.channel.k8s.io";
pub const COMMANDS: [&str; 4] = [COMMANDS_V4, WITH_SIZE, "v2.channel.k8s.io", "channel.k8s.io"];
/// How long it may take to open the streams.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// The header that says what a stream is for, and its values.
pub(super) const STREAM_TYPE: &str = "streamtype";
pub(super) const ERROR: &str = "error";
pub(super) const STDIN: &str = "stdin";
pub(super) const STDOUT: &str = "stdout";
pub(super) const STDERR: &str = "stderr";
pub(super) const RESIZE: &str = "resize";

#[derive(Default)]
pub(super) struct CommandStreams {
    pub(super) stdin: Option<Stream>,
    pub(super) stdout: Option<Stream>,
    pub(super) stderr: Option<Stream>,
    pub(super) result: Option<Stream>,
    pub(super) size: Option<Stream>,
}

impl CommandStreams {
    /// Whether a wanted stream has not been opened yet. `has_size` says whether the protocol has a stream for the
    /// terminal's size.
    pub(super) fn lacks(&self, wanted: Wanted, has_size: bool) -> bool {
        self.result.is_none()
            || wanted.stdin && self.stdin.is_none()
            || wanted.stdout && self.stdout.is_none()
            || wanted.stderr && self.stderr.is_none()
            || wanted.terminal && has_size && self.size.is_none()
    }

    /// Returns the field in which a stream belongs. `None` if the stream is not wanted.
    pub(super) fn place(&mut self, stream: &Stream, wanted: Wanted) -> Option<&mut Option<Stream>> {
        match stream.headers.get(STREAM_TYPE)? {
            ERROR => Some(&mut self.result),
            STDIN if wanted.stdin => Some(&mut self.stdin),
            STDOUT if wanted.stdout => Some(&mut self.stdout),
            STDERR if wanted.stderr => Some(&mut self.stderr),
            RESIZE => Some(&mut self.size),
            _ => None,
        }
    }

    /// Waits until the client has opened all streams. `None` if it is gone.
    async fn accept_all(connection: &mut Connection, wanted: Wanted, has_size: bool) -> Option<Self> {
        let mut opened = Self::default();
        while opened.lacks(wanted, has_size) {
            let stream = connection.next().await?;
            let Some(place) = opened.place(&stream, wanted) else {
                stream.writer.reset().await.ok()?;
                continue;
            };
            stream.writer.accept().await.ok()?;
            *place = Some(stream);
        }
        Some(opened)
    }
}

/// Accepts the client's streams and passes them to `run`, which runs the command. Waits until the command has ended,
/// even if the client leaves earlier.
pub async fn serve<F: Future<Output = Outcome>>(
    io: impl AsyncRead + AsyncWrite + Send + 'static,
    protocol: &str,
    wanted: Wanted,
    run: impl FnOnce(Streams) -> F,
) {
    let mut connection = Connection::start(io);
    let has_status = protocol == COMMANDS_V4;
    let opened = CommandStreams::accept_all(&mut connection, wanted, has_status || protocol == WITH_SIZE);
    let Ok(Some(opened)) = timeout(OPEN_TIMEOUT, opened).await else { return };
    let CommandStreams { stdin, stdout, stderr, result: Some(result), size } = opened else { return };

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

    let (finish, finished) = oneshot::channel();
    let run = async {
        let _client_gone = finish.send(run(streams).await);
    };
    let carry = async move {
        let outcome = tokio::select! {
            Ok(outcome) = finished => outcome,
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
    };

    tokio::join!(run, carry);
}

/// Resets every further stream that the client opens. Returns at the end of the connection.
async fn refuse_more(connection: &mut Connection) {
    while let Some(stream) = connection.next().await {
        let _gone = stream.writer.reset().await;
    }
}

/// Passes on the terminal sizes that the client sends, one JSON object per line. Never returns.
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
