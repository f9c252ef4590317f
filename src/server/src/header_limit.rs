//! [`HeaderLimit`]: limits the memory for headers, independently of the protocol.
//!
//! Headers may be large, and a client is authenticated only after its header was received. So only a few connections at
//! a time may send more than a small header; others wait until one of them is done.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf, Take};
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::PollSemaphore;

use crate::connections::Connection;

/// Nearly all headers are smaller. HTTP/2 may decompress them to a hundred times as much.
const SMALL_HEADER_BYTES: usize = 4 << 10;

/// The size of a TLS record. The buffer of an HTTP/1 connection grows with the size of reads.
const READ_BYTES_MAX: usize = 16 << 10;

pub(crate) struct HeaderLimit<S> {
    /// Its limit is the length of the next read.
    stream: Take<S>,
    connection: Arc<Connection>,
    permits: PollSemaphore,
    /// Held while a large header is being received.
    permit: Option<OwnedSemaphorePermit>,
    /// Requests completed before the current header.
    served: u64,
    /// Bytes of the current header received so far.
    bytes: usize,
}

impl<S: AsyncRead> HeaderLimit<S> {
    pub(crate) fn new(stream: S, connection: Arc<Connection>) -> Self {
        let permits = PollSemaphore::new(connection.large_headers());
        Self { stream: stream.take(0), connection, permits, permit: None, served: 0, bytes: 0 }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for HeaderLimit<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let served = self.connection.served();
        if served != Some(self.served) {
            self.permit = None;
            self.bytes = 0;
        }
        let mut length = READ_BYTES_MAX;
        // `None` means that a request is being served: these bytes are its body, which the handler limits.
        if let Some(served) = served {
            self.served = served;
            if self.permit.is_none() && self.bytes >= SMALL_HEADER_BYTES {
                self.permit = ready!(self.permits.poll_acquire(context));
            }
            if self.permit.is_none() {
                length = SMALL_HEADER_BYTES.saturating_sub(self.bytes);
            }
        }
        self.stream.set_limit(length as u64);
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        self.bytes += buffer.filled().len() - before;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for HeaderLimit<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(self.stream.get_mut()).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.stream.get_mut()).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.stream.get_mut()).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(self.stream.get_mut()).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.get_ref().is_write_vectored()
    }
}
