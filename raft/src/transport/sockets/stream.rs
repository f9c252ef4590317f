//! [`PeerStream`]: a TLS connection between replicas that knows its peer.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use openraft::Instant as _;
use openraft::type_config::TypeConfigExt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};
use tokio_rustls::TlsStream;
use tonic::transport::server::Connected;

use crate::base::types::TypeConfig;
use crate::transport::{Link, SILENCE_MAX};

/// The replica at the other end of a connection, proven by its certificate.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerId(pub(crate) u64);

/// A connection with an authenticated peer.
pub(crate) struct PeerStream {
    stream: TlsStream<TcpStream>,
    peer: PeerId,
    /// The link on which arriving bytes are counted. Set only on the accepting side of a data connection, which carries
    /// the log and forwarded writes.
    counted_on: Option<Arc<Link>>,
    /// The timer that ends a silent connection. Set only on the dialling side of a data connection.
    silence: Option<SilenceTimer>,
}

/// Expires when nothing arrives at either end of a connection. The timeout of HTTP/2's keep-alive cannot detect such
/// silence, because the keep-alive's ping waits behind a large message.
struct SilenceTimer {
    link: Arc<Link>,
    read_at: Instant,
    timer: Pin<Box<Sleep>>,
}

impl SilenceTimer {
    fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.timer.as_mut().poll(cx));

            let moving = self.link.moving_until().map(|until| until.saturating_duration_since(TypeConfig::now()));
            let left = SILENCE_MAX.saturating_sub(self.read_at.elapsed()).max(moving.unwrap_or_default());
            if left.is_zero() {
                return Poll::Ready(());
            }
            self.timer.as_mut().reset(Instant::now() + left);
        }
    }
}

impl PeerStream {
    pub(crate) fn new(stream: impl Into<TlsStream<TcpStream>>, peer: u64) -> Self {
        Self { stream: stream.into(), peer: PeerId(peer), counted_on: None, silence: None }
    }

    pub(crate) fn count_received(&mut self, link: Arc<Link>) {
        self.counted_on = Some(link);
    }

    pub(crate) fn fail_on_silence(&mut self, link: Arc<Link>) {
        let timer = Box::pin(tokio::time::sleep(SILENCE_MAX));
        self.silence = Some(SilenceTimer { link, read_at: Instant::now(), timer });
    }

    pub(crate) const fn peer(&self) -> u64 {
        self.peer.0
    }

    pub(crate) fn into_tls(self) -> TlsStream<TcpStream> {
        self.stream
    }

    fn inner(self: Pin<&mut Self>) -> Pin<&mut TlsStream<TcpStream>> {
        Pin::new(&mut self.get_mut().stream)
    }
}

impl Connected for PeerStream {
    type ConnectInfo = PeerId;

    fn connect_info(&self) -> PeerId {
        self.peer
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let filled = buf.filled().len();
        let Poll::Ready(read) = Pin::new(&mut this.stream).poll_read(cx, buf) else {
            let expired = this.silence.as_mut().map_or(Poll::Pending, |silence| silence.poll_expired(cx));
            return expired.map(|()| Err(io::Error::new(io::ErrorKind::TimedOut, "nothing moves on the connection")));
        };

        if let Some(silence) = &mut this.silence {
            silence.read_at = Instant::now();
        }
        if let Some(link) = &this.counted_on {
            link.note_received(buf.filled().len() - filled, TypeConfig::now());
        }
        Poll::Ready(read)
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.inner().poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner().poll_shutdown(cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.inner().poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
