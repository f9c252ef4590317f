//! [`Socket`]: a WebSocket as a stream of bytes, which ends when the other side has been silent for too long.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep, interval_at, sleep};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

/// How often a node sends a ping. The pings also keep the connection open in proxies and routers, of which some close a
/// connection after 30 s of silence.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(20);
/// How long a node waits for any message. The answer to its ping gets the time that exceeds [`PING_INTERVAL`].
pub(super) const NODE_SILENCE_MAX: Duration = Duration::from_secs(35);
/// How long a replica waits for any message.
pub(super) const REPLICA_SILENCE_MAX: Duration = Duration::from_secs(60);
/// The longest message. It has room for a frame of HTTP/2.
const MESSAGE_BYTES_MAX: usize = 32 << 10;
/// The size of one read. It is small, because an idle tunnel keeps this buffer, and the reads come from that of TLS.
const READ_BYTES: usize = 512;

pub(super) struct Socket<T> {
    messages: WebSocketStream<T>,
    /// The unread part of the last message.
    unread: Bytes,
    /// The times of pings. Only a node sends them.
    pings: Option<Interval>,
    /// Whether a ping is queued, and may not be sent yet.
    owes_flush: bool,
    heard_at: Instant,
    silence_max: Duration,
    silence: Pin<Box<Sleep>>,
}

impl<T: AsyncRead + AsyncWrite + Unpin> Socket<T> {
    pub(super) async fn of_replica(io: T) -> Self {
        Self::new(io, Role::Server, None, REPLICA_SILENCE_MAX).await
    }

    pub(super) async fn of_node(io: T) -> Self {
        let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
        pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self::new(io, Role::Client, Some(pings), NODE_SILENCE_MAX).await
    }

    async fn new(io: T, role: Role, pings: Option<Interval>, silence_max: Duration) -> Self {
        // The limit of the write buffer also bounds the answers to a node that sends pings and reads nothing.
        let config = WebSocketConfig::default()
            .max_message_size(Some(MESSAGE_BYTES_MAX))
            .max_frame_size(Some(MESSAGE_BYTES_MAX))
            .read_buffer_size(READ_BYTES)
            .write_buffer_size(0)
            .max_write_buffer_size(4 * MESSAGE_BYTES_MAX);

        Self {
            messages: WebSocketStream::from_raw_socket(io, role, Some(config)).await,
            unread: Bytes::new(),
            pings,
            owes_flush: false,
            heard_at: Instant::now(),
            silence_max,
            silence: Box::pin(sleep(silence_max)),
        }
    }

    /// Waits until there are bytes to read, and meanwhile sends and answers pings. Cancel safe.
    pub(super) async fn wait_for_data(&mut self) -> io::Result<()> {
        poll_fn(|context| self.poll_fill(context)).await?;
        if self.unread.is_empty() {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed"));
        }
        Ok(())
    }

    /// Receives the next message with data, unless one is unread. At the end of the connection, none is unread.
    fn poll_fill(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.send_ping_if_due(context)?;

        while self.unread.is_empty() {
            let Poll::Ready(message) = self.messages.poll_next_unpin(context) else {
                return self.poll_silence(context).map(Err);
            };
            self.heard_at = Instant::now();

            match message.transpose().map_err(into_io_error)? {
                None | Some(Message::Close(_)) => break,
                Some(Message::Binary(bytes)) => self.unread = bytes,
                // tungstenite answers pings itself.
                Some(_) => {}
            }
        }
        Poll::Ready(Ok(()))
    }

    fn send_ping_if_due(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let Some(pings) = &mut self.pings else { return Ok(()) };
        while pings.poll_tick(context).is_ready() {
            // While the connection is full, the data in it takes the place of the ping.
            if self.messages.poll_ready_unpin(context).map_err(into_io_error)?.is_ready() {
                self.messages.start_send_unpin(Message::Ping(Bytes::new())).map_err(into_io_error)?;
                self.owes_flush = true;
            }
        }

        if self.owes_flush {
            self.owes_flush = self.messages.poll_flush_unpin(context).map_err(into_io_error)?.is_pending();
        }
        Ok(())
    }

    /// Completes with an error when no message has arrived for too long.
    fn poll_silence(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        loop {
            ready!(self.silence.as_mut().poll(context));

            let deadline = self.heard_at + self.silence_max;
            if deadline <= Instant::now() {
                let message = format!("nothing has arrived for {} s", self.silence_max.as_secs());
                return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, message));
            }
            self.silence.as_mut().reset(deadline);
        }
    }

    /// Passes on the result of a step of writing. HTTP/2 may stop reading while it cannot write, so a step that waits has
    /// the timeout too.
    fn limit_write(&mut self, polled: Poll<Result<(), Error>>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match polled {
            Poll::Ready(result) => Poll::Ready(result.map_err(into_io_error)),
            Poll::Pending => self.poll_silence(context).map(Err),
        }
    }
}

fn into_io_error(error: Error) -> io::Error {
    match error {
        Error::Io(error) => error,
        other => io::Error::other(other),
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for Socket<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_fill(context))?;

        let count = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Socket<T> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    /// Sends the parts as one message. HTTP/2 passes the header and the data of a frame as two parts.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = self.messages.poll_ready_unpin(context);
        ready!(self.limit_write(polled, context))?;

        let count = parts.iter().map(|part| part.len()).sum::<usize>().min(MESSAGE_BYTES_MAX);
        let mut message = Vec::with_capacity(count);
        for part in parts {
            let room = count - message.len();
            message.extend_from_slice(&part[..part.len().min(room)]);
        }

        self.messages.start_send_unpin(Message::binary(message)).map_err(into_io_error)?;
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = self.messages.poll_flush_unpin(context);
        self.limit_write(polled, context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = self.messages.poll_close_unpin(context);
        self.limit_write(polled, context)
    }
}
