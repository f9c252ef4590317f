//! [`Stream`]: one stream of a tunnel, which behaves like a TCP connection.
//!
//! Each direction ends by itself, and what was written before a stream was dropped still arrives. HTTP/2 alone would
//! discard that, so a task carries each stream. The task also collects small frames, each of which takes more memory in
//! HTTP/2 than its data.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use h2::{RecvStream, SendStream};
use tokio::io::{
    AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf, ReadHalf, WriteHalf, duplex, split,
};
use tokio::sync::oneshot;
use tokio::time::sleep;

/// The most bytes that wait in each direction between a stream and its task, and that are passed to HTTP/2 at once.
pub(super) const CHUNK_BYTES: usize = 64 << 10;

/// A stream of bytes in both directions. If its tunnel fails, reading ends and writing fails.
#[derive(Debug)]
pub struct Stream {
    pipe: DuplexStream,
    /// Dropping this tells the task that the stream was dropped.
    _in_use: oneshot::Sender<()>,
}

impl Stream {
    /// Starts the task that carries a stream. It keeps `claim` until both directions have ended, but for at most `linger`
    /// after the stream was dropped.
    pub(super) fn start(from: RecvStream, to: SendStream<Bytes>, linger: Duration, claim: impl Send + 'static) -> Self {
        let (pipe, other_end) = duplex(CHUNK_BYTES);
        let (in_use, dropped) = oneshot::channel::<()>();

        tokio::spawn(async move {
            let _claim = claim;
            let (from_user, to_user) = split(other_end);
            tokio::select! {
                _ = async { tokio::join!(receive(from, to_user), send(from_user, to)) } => {}
                () = async { let _dropped = dropped.await; sleep(linger).await } => {}
            }
        });

        Self { pipe, _in_use: in_use }
    }
}

/// Passes on what the other side sends, and then the end of it. The other side may send more only as the user reads.
async fn receive(mut from: RecvStream, mut to: WriteHalf<DuplexStream>) {
    let mut collected = BytesMut::new();
    let mut is_open = true;

    while is_open || !collected.is_empty() {
        tokio::select! {
            biased;
            data = from.data(), if is_open => match data {
                Some(Ok(data)) => collected.extend_from_slice(&data),
                Some(Err(_)) | None => is_open = false,
            },
            written = to.write(&collected), if !collected.is_empty() => {
                // If the user is gone, the data is discarded. Otherwise the other side would block in a write, and not
                // read what is still on its way to it.
                let count = written.unwrap_or(collected.len());
                collected.advance(count);
                let _has_ended = from.flow_control().release_capacity(count);
            }
        }
    }

    let _user_is_gone = to.shutdown().await;
}

/// Sends what the user writes, and then the end of it. Returns early if the stream or its tunnel fails.
async fn send(mut from: ReadHalf<DuplexStream>, mut to: SendStream<Bytes>) -> Result<(), h2::Error> {
    let mut chunk = BytesMut::new();

    loop {
        chunk.reserve(CHUNK_BYTES / 4);
        tokio::select! {
            read = from.read_buf(&mut chunk) => if !read.is_ok_and(|count| count > 0) {
                return to.send_data(Bytes::new(), true);
            },
            reason = poll_fn(|context| to.poll_reset(context)) => return Err(reason?.into()),
        }

        while !chunk.is_empty() {
            to.reserve_capacity(chunk.len());
            while to.capacity() == 0 {
                poll_fn(|context| to.poll_capacity(context)).await.ok_or(h2::Reason::STREAM_CLOSED)??;
            }

            let count = to.capacity().min(chunk.len());
            to.send_data(chunk.split_to(count).freeze(), false)?;
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_read(context, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.pipe).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_shutdown(context)
    }
}
