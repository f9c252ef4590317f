//! [`dial`] opens a connection to a port of a Pod through its node. It is the client's side of the SPDY protocol
//! `portforward.k8s.io`.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::spdy::commands::{ERROR, OPEN_TIMEOUT, STREAM_TYPE};
use crate::spdy::connection::{Closed, Connection, StreamReader};
use crate::spdy::headers::Headers;
use crate::spdy::io::{StreamInput, StreamOutput};

/// quiltd's own stream header, which asks the node to connect to the Pod's IP address instead of `localhost`. Such a
/// stream cannot reach a port that listens only on loopback.
pub const POD_ADDRESS: &str = "quilt-pod-address";

/// How long the node may take to read the remaining data after a `Forwarded` is dropped.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(30);

/// A connection to a port of a Pod. If the node cannot connect to the port, reading fails with `ConnectionRefused` and
/// the node's message.
pub struct Forwarded {
    input: StreamInput,
    output: StreamOutput,
    errors: StreamReader,
    /// Sends the end of the output, when it is polled. `None` after that.
    finish: Option<BoxFuture<'static, Result<(), Closed>>>,
    /// Dropping this ends the SPDY connection.
    _in_use: oneshot::Sender<()>,
}

/// Asks a node for a connection to a port.
///
/// # Errors
/// The node does not accept the streams.
pub async fn dial(node: impl AsyncRead + AsyncWrite + Send + 'static, port: u16) -> io::Result<Forwarded> {
    let port = port.to_string();
    let headers = [ERROR, "data"].map(|kind| {
        let pairs = [(STREAM_TYPE, kind), ("port", port.as_str()), ("requestid", "0"), (POD_ADDRESS, "true")];
        Headers(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec())
    });

    let mut connection = Connection::connect(node, headers.to_vec());
    let both = timeout(OPEN_TIMEOUT, async { Some((connection.next().await?, connection.next().await?)) }).await;
    let (first, second) = both.ok().flatten().ok_or_else(|| io::Error::other("the node did not accept the streams"))?;
    let (errors, data) = if first.writer.id() < second.writer.id() { (first, second) } else { (second, first) };

    let (in_use, dropped) = oneshot::channel::<()>();
    tokio::spawn(async move {
        let _dropped = dropped.await;
        let _stuck = timeout(LEAVE_TIMEOUT, connection.leave()).await;
    });

    let writer = data.writer.clone();
    Ok(Forwarded {
        input: StreamInput::new(data.reader),
        output: StreamOutput::new(data.writer),
        errors: errors.reader,
        finish: Some(Box::pin(async move { writer.finish().await })),
        _in_use: in_use,
    })
}

impl AsyncRead for Forwarded {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.remaining();
        ready!(Pin::new(&mut self.input).poll_read(context, buffer))?;
        // At the end of the data, look for an error text. A node sends it before it ends the data, so it has arrived by
        // now.
        if buffer.remaining() == before
            && let Poll::Ready(Some(text)) = self.errors.poll_read(context)
        {
            let text = String::from_utf8_lossy(&text).into_owned();
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionRefused, text)));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Forwarded {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.output).poll_write(context, data)
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(finish) = &mut self.finish {
            let _node_gone = ready!(finish.as_mut().poll(context));
            self.finish = None;
        }
        Poll::Ready(Ok(()))
    }
}
