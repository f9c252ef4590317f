//! Adapts SPDY streams to [`AsyncRead`] and [`AsyncWrite`], and connects a pair of streams to a forwarded port.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc::OwnedPermit;

use crate::port::{self, PortClient};
use crate::spdy::connection::{Closed, Stream, StreamReader, StreamWriter};
use crate::spdy::frame::{PIECE_BYTES_MAX, Sent};

/// Connects the `data` stream to a port. The `errors` stream ends together with the port's output, since clients wait
/// for that.
pub async fn forward(port: impl AsyncRead + AsyncWrite, data: Stream, errors: &StreamWriter) {
    let Stream { reader, writer, gone, .. } = data;
    let input = StreamInput::new(reader);
    let output = StreamOutput::new(writer.clone());
    let finish = async {
        let _gone = writer.finish().await;
        let _gone = errors.finish().await;
    };
    port::forward(port, PortClient { input, output, finish, present: gone.0 }).await;
}

pub(super) struct StreamInput {
    reader: StreamReader,
    /// What was received and not read yet.
    rest: Bytes,
}

impl StreamInput {
    pub(super) const fn new(reader: StreamReader) -> Self {
        Self { reader, rest: Bytes::new() }
    }
}

impl AsyncRead for StreamInput {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.rest.is_empty() {
            match ready!(self.reader.poll_read(context)) {
                Some(data) => self.rest = data,
                None => return Poll::Ready(Ok(())),
            }
        }

        let size = self.rest.len().min(buffer.remaining());
        buffer.put_slice(&self.rest[..size]);
        self.rest.advance(size);
        Poll::Ready(Ok(()))
    }
}

type Reserving = Pin<Box<dyn Future<Output = Result<OwnedPermit<Sent>, Closed>> + Send>>;

/// Writes to a stream. Shutting it down does not end the stream: see [`StreamWriter::finish`].
pub(super) struct StreamOutput {
    writer: StreamWriter,
    /// Waits for a place in the queue of the connection.
    reserving: Option<Reserving>,
}

impl StreamOutput {
    pub(super) const fn new(writer: StreamWriter) -> Self {
        Self { writer, reserving: None }
    }
}

impl AsyncWrite for StreamOutput {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        if data.is_empty() {
            return Poll::Ready(Ok(0));
        }

        let Self { writer, reserving } = &mut *self;
        let reserved = reserving.get_or_insert_with(|| Box::pin(writer.clone().reserve()));
        let reserved = ready!(reserved.as_mut().poll(context));
        *reserving = None;
        let permit = reserved.map_err(|Closed| io::Error::from(io::ErrorKind::BrokenPipe))?;

        let size = data.len().min(PIECE_BYTES_MAX);
        permit.send(writer.data(Bytes::copy_from_slice(&data[..size])));
        Poll::Ready(Ok(size))
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
