//! Runs commands in containers, and attaches clients to containers. For each such request the container runtime returns
//! a URL, at which it serves the streams over SPDY.

use std::future::pending;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use http::StatusCode;
use http::header::{CONNECTION, UPGRADE};
use quilt_streams::{Input, Streams, Wanted, spdy};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tonic::Code;

use crate::pod::Container;
use crate::runtime::cri::api::{AttachRequest, ExecRequest, ExecSyncRequest};
use crate::runtime::cri::client::{Client, is_unavailable};
use crate::runtime::{Exec, Exit};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the connection stays open after a client has left its terminal, so that its last input arrives.
const LEAVE_DELAY: Duration = Duration::from_secs(10);
/// The largest response to `ExecSync`. The runtime cuts off each of the two outputs at 16 MiB.
const RESPONSE_BYTES_MAX: usize = 33 << 20;

/// Runs a command in the container `id`. As with a kubelet, a command in a terminal keeps running when its client has
/// left, because CRI has no call that ends it.
pub(crate) async fn exec(client: &Client, id: &str, command: Exec<'_>, streams: Streams) -> io::Result<Exit> {
    if let Some(limit) = command.timeout {
        return exec_sync(client, id, command.arguments, limit, streams).await;
    }

    let wanted = wanted(streams.stdin.is_some(), command.terminal);
    let Wanted { stdin, stdout, stderr, terminal: tty } = wanted;
    let request =
        ExecRequest { container_id: id.to_owned(), cmd: command.arguments.to_vec(), tty, stdin, stdout, stderr };
    let url = client.runtime().exec(request).await.map_err(|status| to_error(&status))?.into_inner().url;

    // When the client has left, disconnect from the runtime only if the command has a terminal. A command without a
    // terminal would block on output that is not read, so its connection is kept.
    let leave = if tty { streams.client_left().then(|()| sleep(LEAVE_DELAY)).boxed() } else { pending().boxed() };
    carry(&url, wanted, streams, leave).await
}

/// Attaches a client to the container `id`. As with a kubelet, the end of the input detaches the client from a
/// container that has neither `stdinOnce` nor a terminal.
pub(crate) async fn attach(client: &Client, id: &str, container: &Container, streams: Streams) -> io::Result<()> {
    let wanted = wanted(streams.stdin.is_some() && container.stdin, container.tty);
    let Wanted { stdin, stdout, stderr, terminal: tty } = wanted;
    let request = AttachRequest { container_id: id.to_owned(), stdin, tty, stdout, stderr };
    let url = client.runtime().attach(request).await.map_err(|status| to_error(&status))?.into_inner().url;

    // Disconnect when the client leaves only if it has no input. With an input, the runtime ends the connection itself
    // after the last input, at once or when the container ends.
    let leave = if stdin { pending().boxed() } else { streams.client_left().boxed() };
    carry(&url, wanted, streams, leave).await.map(drop)
}

/// Returns the streams to request. They always include all outputs, because the runtime refuses a request without
/// streams.
const fn wanted(stdin: bool, terminal: bool) -> Wanted {
    Wanted { stdin, stdout: true, stderr: !terminal, terminal }
}

/// Runs a command without input, and delivers its output at the end. The runtime kills the command after `limit`, or
/// when the future is dropped.
async fn exec_sync(
    client: &Client,
    id: &str,
    arguments: &[String],
    limit: Duration,
    streams: Streams,
) -> io::Result<Exit> {
    // 0 means no limit. It is used for a very large limit, which would overflow the runtime's nanoseconds.
    let timeout = i32::try_from(limit.as_secs()).map_or(0, |seconds| seconds.max(1).into());
    let request = ExecSyncRequest { container_id: id.to_owned(), cmd: arguments.to_vec(), timeout };
    let response = client.runtime().max_decoding_message_size(RESPONSE_BYTES_MAX).exec_sync(request).await;
    let response = response.map_err(|status| to_error(&status))?.into_inner();

    for (bytes, output) in [(response.stdout, streams.stdout), (response.stderr, streams.stderr)] {
        if let Some(mut output) = output {
            let _unwanted = output.write_all(&bytes).await;
        }
    }

    Ok(Exit::Code(response.exit_code))
}

fn to_error(status: &tonic::Status) -> io::Error {
    if is_unavailable(status) {
        return io::Error::other(format!("the container runtime is unavailable: {}", status.message()));
    }
    let kind = if status.code() == Code::DeadlineExceeded { io::ErrorKind::TimedOut } else { io::ErrorKind::Other };
    io::Error::new(kind, status.message())
}

/// Connects the streams to the URL, until the runtime says how the command has ended, or `leave` completes.
async fn carry(url: &str, wanted: Wanted, mut streams: Streams, leave: BoxFuture<'_, ()>) -> io::Result<Exit> {
    let connection = timeout(CONNECT_TIMEOUT, connect(url)).await??;

    if wanted.terminal {
        // When the input of a terminal ends, the runtime cuts off the output. So the input is kept open until the
        // client has left.
        let end = EndAfter(Some(streams.client_left().boxed()));
        streams.stdin = streams.stdin.map(|input| -> Input { Box::new(input.chain(end)) });
    }

    let (finish, status) = oneshot::channel();
    let run = spdy::run(connection, wanted, streams, finish).then(|()| pending());
    tokio::select! {
        status = status => read_status(&status.map_err(io::Error::other)?),
        never = run => never,
        () = leave => Ok(Exit::Unknown),
    }
}

async fn connect(url: &str) -> io::Result<reqwest::Upgraded> {
    let failed = |error: reqwest::Error| {
        // The URL is left out, because it has a token in it.
        io::Error::other(format!("cannot connect to the streams of the container runtime: {}", error.without_url()))
    };

    // Without a list of its own, the client would need the system's CA certificates, even for plain HTTP.
    let builder = reqwest::Client::builder().tls_certs_only([]);
    // Disable the TCP user timeout, which would end the connection when the command has not read its input for 30 s.
    let client = builder.no_proxy().http1_only().tcp_user_timeout(None).build().map_err(failed)?;
    let request = client.post(url).header(CONNECTION, "Upgrade").header(UPGRADE, spdy::SPDY);
    let response = request.header(spdy::PROTOCOL_HEADER, spdy::COMMANDS_V4).send().await.map_err(failed)?;

    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let status = response.status();
        let text = response.text().await.unwrap_or_default();
        return Err(io::Error::other(format!("the container runtime has answered {status}: {}", text.trim())));
    }
    response.upgrade().await.map_err(failed)
}

/// Reads the exit code from a `metav1.Status`. If there is none, fails with the status' message. Its standard prefixes
/// are removed, because the Status that the agent sends to its client adds them again.
fn read_status(status: &Value) -> io::Result<Exit> {
    if status["status"] == "Success" {
        return Ok(Exit::Code(0));
    }

    let mut causes = status["details"]["causes"].as_array().into_iter().flatten();
    let code =
        causes.find(|cause| cause["reason"] == "ExitCode").and_then(|cause| cause["message"].as_str()?.parse().ok());
    code.map(Exit::Code).ok_or_else(|| {
        let message = status["message"].as_str().unwrap_or("the container runtime gave no reason");
        let message = message.trim_start_matches("Internal error occurred: ");
        io::Error::other(message.trim_start_matches("error executing command in container: "))
    })
}

/// An input without data, which ends when its future has completed.
struct EndAfter(Option<BoxFuture<'static, ()>>);

impl AsyncRead for EndAfter {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Some(end) = &mut self.0 {
            ready!(end.poll_unpin(context));
            self.0 = None;
        }
        Poll::Ready(Ok(()))
    }
}
