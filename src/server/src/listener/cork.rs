//! [`Cork`] batches the writes that an HTTP/2 connection makes in one poll, much as `TCP_CORK` does.
//!
//! h2 flushes after every DATA frame of more than 256 bytes. An event for 100 watches of one connection would take 100
//! TLS records and system calls, and a list one for every 16 KiB. The frames are collected only until the poll
//! returns, so no frame waits for a future one.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The most bytes that are held back. With the overhead of TLS records, they fit into the send buffer of rustls.
const HELD_BYTES_MAX: usize = 60 << 10;
/// A write of this size is a full frame, so more of its response probably follows.
const FRAME_BYTES: usize = 16 << 10;

/// A stream that holds back writes during [`Cork::drive`]. Clones are the same stream.
pub(super) struct Cork<S>(Arc<Mutex<Shared<S>>>);

struct Shared<S> {
    stream: S,
    is_enabled: bool,
    is_corked: bool,
    /// Whether a flush was put off.
    owes_flush: bool,
    held: BytesMut,
}

impl<S> Clone for Cork<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S: AsyncWrite + Unpin> Cork<S> {
    /// Wraps a stream. HTTP/1 has one response at a time, so its writes are never held back.
    pub(super) fn new(stream: S, http2: bool) -> Self {
        let shared = Shared { stream, is_enabled: http2, is_corked: false, owes_flush: false, held: BytesMut::new() };
        Self(Arc::new(Mutex::new(shared)))
    }

    /// Runs the connection that writes to this stream, and sends what it wrote after each poll.
    pub(super) fn drive<F: Future + Unpin>(&self, connection: &mut F) -> impl Future<Output = F::Output> {
        std::future::poll_fn(move |context| {
            {
                let mut shared = self.0.lock();
                shared.is_corked = shared.is_enabled;
            }
            let polled = Pin::new(&mut *connection).poll(context);

            let mut shared = self.0.lock();
            shared.is_corked = false;
            if shared.owes_flush || !shared.held.is_empty() {
                // The result can be ignored. If the socket is full, it wakes this task again later. If it is broken,
                // the connection's next read or write fails.
                let _later = shared.poll_flush(context);
            }
            polled
        })
    }
}

impl<S: AsyncWrite + Unpin> Shared<S> {
    /// Writes the held bytes to the stream.
    fn poll_release(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.held.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.held))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.held.advance(written),
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.owes_flush = true;
        ready!(self.poll_release(context))?;

        // Free the buffer, so that an idle connection keeps none.
        self.held = BytesMut::new();
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.owes_flush = false;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Cork<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Cork<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut shared = self.0.lock();
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        if !shared.is_corked || shared.held.len() + bytes > HELD_BYTES_MAX {
            ready!(shared.poll_release(context))?;
        }

        // A write that is too large to share a system call with another of its size is not copied.
        if shared.held.is_empty() && (!shared.is_corked || bytes > HELD_BYTES_MAX / 2) {
            return Pin::new(&mut shared.stream).poll_write_vectored(context, parts);
        }

        let room = if bytes >= FRAME_BYTES { HELD_BYTES_MAX.saturating_sub(shared.held.len()) } else { bytes };
        shared.held.reserve(room);
        for part in parts {
            shared.held.extend_from_slice(part);
        }
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.lock().stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut shared = self.0.lock();
        if shared.is_corked {
            shared.owes_flush = true;
            return Poll::Ready(Ok(()));
        }
        shared.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut shared = self.0.lock();
        ready!(shared.poll_flush(context))?;
        Pin::new(&mut shared.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// A stream that records the size of each write.
    #[derive(Default)]
    struct Writes(Vec<usize>);

    impl AsyncWrite for Writes {
        fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            self.0.push(bytes.len());
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    /// Writes and flushes each frame, and then waits for ever.
    async fn send(mut stream: impl AsyncWrite + Unpin, frames: Vec<Vec<u8>>) {
        for frame in frames {
            stream.write_all(&frame).await.expect("written");
            stream.flush().await.expect("flushed");
        }
        std::future::pending::<()>().await;
    }

    #[test]
    fn frames_of_one_poll_are_written_together() {
        let table: [(bool, &[usize], &[usize]); 5] = [
            (true, &[2_000; 40], &[60_000, 20_000]),
            (true, &[16_393; 4], &[49_179, 16_393]),
            (true, &[40_000, 10, 40_000], &[40_000, 40_010]),
            (true, &[10, 70_000], &[10, 70_000]),
            (false, &[10, 10], &[10, 10]),
        ];
        for (http2, frames, writes) in table {
            let cork = Cork::new(Writes::default(), http2);
            let mut connection = Box::pin(send(cork.clone(), frames.iter().map(|bytes| vec![0; *bytes]).collect()));
            assert!(cork.drive(&mut connection).now_or_never().is_none());
            assert_eq!(cork.0.lock().stream.0, writes);
        }
    }

    /// A slow reader also gets the last held bytes, although the connection makes no further write that would flush
    /// them.
    #[tokio::test]
    async fn a_slow_reader_gets_everything_in_order() {
        let (mut client, server) = tokio::io::duplex(1_000);
        let frames: Vec<_> = (0..100_u8).map(|number| vec![number; 1 + usize::from(number % 10) * 2_500]).collect();
        let cork = Cork::new(server, true);
        let expected = frames.concat();
        let mut connection = Box::pin(send(cork.clone(), frames));
        let mut received = vec![0; expected.len()];

        tokio::select! {
            () = cork.drive(&mut connection) => {}
            read = client.read_exact(&mut received) => assert_eq!(read.expect("read"), expected.len()),
        }
        assert!(received == expected);
    }
}
