//! [`run`] is the client's side of a remote command over SPDY, in the protocol `v4.channel.k8s.io`. It talks to a
//! kubelet or a container runtime, which this file calls the *node*.

use std::future::pending;
use std::pin::pin;

use bytes::BytesMut;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use crate::progress::IDLE_TIMEOUT;
use crate::spdy::commands::{CommandStreams, ERROR, OPEN_TIMEOUT, RESIZE, STDERR, STDIN, STDOUT, STREAM_TYPE};
use crate::spdy::connection::{Connection, Stream};
use crate::spdy::frame::PIECE_BYTES_MAX;
use crate::spdy::headers::Headers;
use crate::{Input, Outcome, Output, Streams, TerminalSize, Wanted};

/// The maximum size of a node's `metav1.Status`, which repeats the command.
const STATUS_BYTES_MAX: usize = 1 << 20;
/// How much output is read and discarded after the user's client, such as `kubectl`, has left. Without a limit, a
/// command such as `yes` would never end.
const DISCARDED_BYTES_MAX: usize = 1 << 30;
const CLIENT_GONE: &str = "the client is gone";

/// Connects `streams` to a command on the node, and sends the `metav1.Status` with the command's result to `finish`. If
/// the receiver of `finish` is dropped, the node still gets the input that is on its way.
pub async fn run(
    node: impl AsyncRead + AsyncWrite + Send + 'static,
    wanted: Wanted,
    streams: Streams,
    mut finish: oneshot::Sender<Value>,
) {
    let Wanted { stdin, stdout, stderr, terminal } = wanted;
    let types = [(ERROR, true), (STDIN, stdin), (STDOUT, stdout), (STDERR, stderr), (RESIZE, terminal)];
    let types = types.into_iter().filter(|(_, is_wanted)| *is_wanted);
    let headers = types.map(|(name, _)| Headers(vec![(STREAM_TYPE.to_owned(), name.to_owned())])).collect();
    let mut connection = Connection::connect(node, headers);

    let status = match timeout(OPEN_TIMEOUT, wait_until_accepted(&mut connection, wanted)).await {
        Ok(Some(opened)) => exchange(opened, streams, &mut finish).await,
        _ => {
            drop(streams);
            Err("the node did not accept the streams of the command")
        }
    };

    let _client_gone = finish.send(status.unwrap_or_else(|why| Outcome::Failed(why.to_owned()).status()));
    connection.leave().await;
}

/// Waits until the node has accepted all streams, since the node discards data that arrives before that. `None` if the
/// node is gone.
async fn wait_until_accepted(connection: &mut Connection, wanted: Wanted) -> Option<CommandStreams> {
    let mut opened = CommandStreams::default();
    while opened.lacks(wanted, true) {
        let stream = connection.next().await?;
        let place = opened.place(&stream, wanted)?;
        *place = Some(stream);
    }
    Some(opened)
}

/// Copies input, output and terminal sizes until the command has ended, and returns its status.
async fn exchange(
    opened: CommandStreams,
    streams: Streams,
    finish: &mut oneshot::Sender<Value>,
) -> Result<Value, &'static str> {
    let mut download = pin!(async {
        let (status, (), ()) = tokio::try_join!(
            async { Ok(receive_status(opened.result).await) },
            receive_output(opened.stdout, streams.stdout),
            receive_output(opened.stderr, streams.stderr),
        )?;
        status
    });
    let mut upload = pin!(send_input(streams.stdin, opened.stdin));
    let mut resize = pin!(send_sizes(streams.size, opened.size));

    let mut is_uploaded = false;
    loop {
        tokio::select! {
            status = &mut download => return status,
            () = &mut upload, if !is_uploaded => is_uploaded = true,
            () = &mut resize => {}
            () = finish.closed() => break,
        }
    }

    if !is_uploaded {
        // Keep reading the output: a command may have to write before it reads more input.
        tokio::select! {
            _ = timeout(IDLE_TIMEOUT, upload) => {}
            _ = download => {}
        }
    }
    Err(CLIENT_GONE)
}

/// Reads the command's status. A missing status is a failure, since it is then unknown whether the output is complete.
async fn receive_status(stream: Option<Stream>) -> Result<Value, &'static str> {
    let mut text = Vec::new();
    if let Some(mut stream) = stream {
        while let Some(data) = stream.reader.read().await {
            if text.len() + data.len() > STATUS_BYTES_MAX {
                return Err("the node sent a result that is too long");
            }
            text.extend_from_slice(&data);
        }
    }

    if text.is_empty() {
        return Err("the connection to the node ended before the command");
    }
    serde_json::from_slice(&text).ok().filter(Value::is_object).ok_or("the node sent a result that is not a Status")
}

async fn receive_output(stream: Option<Stream>, mut output: Option<Output>) -> Result<(), &'static str> {
    let Some(mut stream) = stream else { return Ok(()) };
    let mut discarded = 0;
    while let Some(data) = stream.reader.read().await {
        match &mut output {
            Some(to) => {
                if to.write_all(&data).await.is_err() {
                    output = None;
                }
            }
            None if discarded > DISCARDED_BYTES_MAX => return Err(CLIENT_GONE),
            None => discarded += data.len(),
        }
    }
    Ok(())
}

/// Sends the standard input, and then its end.
async fn send_input(input: Option<Input>, stream: Option<Stream>) {
    let (Some(mut input), Some(Stream { writer, .. })) = (input, stream) else { return };
    let mut buffer = BytesMut::with_capacity(PIECE_BYTES_MAX);
    while input.read_buf(&mut buffer).await.is_ok_and(|count| count > 0) {
        if writer.write(buffer.split().freeze()).await.is_err() {
            return;
        }
        buffer.reserve(PIECE_BYTES_MAX);
    }
    let _node_gone = writer.finish().await;
}

/// Sends each new size as a line of JSON. Never returns.
async fn send_sizes(mut sizes: watch::Receiver<TerminalSize>, stream: Option<Stream>) {
    if let Some(Stream { writer, .. }) = stream {
        while sizes.changed().await.is_ok() {
            let size = *sizes.borrow_and_update();
            let line = format!("{}\n", json!(size));
            let _node_gone = writer.write(line.into()).await;
        }
    }
    pending::<()>().await;
}
