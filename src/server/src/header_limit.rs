//! [`HeaderLimit`]: limits the memory for headers, independently of the protocol.
//!
//! Headers may be large, and a client is authenticated only after its header was received. So only a few connections at
//! a time may send more than a small header. Each needs a *claim*: one slot of a *pool* that all connections share. The
//! other connections wait for a slot. Slots count against a *holder*, here the client's address, so that one address
//! cannot take them all.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::FutureExt;
use futures::future::{BoxFuture, MaybeDone, maybe_done};
use ipnet::Ipv6Net;
use quilt_shares::{Claim, Holder};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf, Take};

use crate::connections::Connection;

/// The bytes of a header that are read without a claim. Nearly all headers are smaller. The limit is no higher because
/// HTTP/2 may decompress these bytes to a hundred times as many.
const SMALL_HEADER_BYTES: usize = 4 << 10;

/// The limit of one read, which is the size of a TLS record. Reads are limited because the buffer of an HTTP/1
/// connection grows with their size.
const READ_BYTES_MAX: usize = 16 << 10;

pub(crate) struct HeaderLimit<S> {
    /// The stream, whose limit is set to the length of each read.
    stream: Take<S>,
    connection: Arc<Connection>,
    peer: IpAddr,
    /// The claim on the pool, which is awaited and then held while a large header is being received.
    claim: Option<MaybeDone<BoxFuture<'static, Claim>>>,
    /// Requests completed before the current header.
    served: u64,
    /// Bytes of the current header received so far.
    bytes: usize,
}

impl<S: AsyncRead> HeaderLimit<S> {
    pub(crate) fn new(stream: S, connection: Arc<Connection>, peer: IpAddr) -> Self {
        Self { stream: stream.take(0), connection, peer, claim: None, served: 0, bytes: 0 }
    }

    fn poll_claim(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let claim = self.claim.get_or_insert_with(|| {
            let pool = self.connection.large_headers();
            let holder = choose_holder(self.peer);
            maybe_done(async move { pool.take(&holder, 1).await }.boxed())
        });
        claim.poll_unpin(context)
    }
}

/// Returns the pool's holder for a client address. IPv6 clients are grouped by /64, because a host can choose the
/// second half of its address. The parentheses keep the name apart from those of tenants.
fn choose_holder(peer: IpAddr) -> Holder {
    Holder::tenant(match peer.to_canonical() {
        IpAddr::V4(address) => format!("({address})"),
        IpAddr::V6(address) => format!("({})", Ipv6Net::new_assert(address, 64).trunc()),
    })
}

impl<S: AsyncRead + Unpin> AsyncRead for HeaderLimit<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let served = self.connection.served();
        if served != Some(self.served) {
            self.claim = None;
            self.bytes = 0;
        }

        let mut length = READ_BYTES_MAX;
        // `None` means that a request is being served: these bytes are its body, which the handler limits.
        if let Some(served) = served {
            self.served = served;
            if self.bytes >= SMALL_HEADER_BYTES {
                ready!(self.poll_claim(context));
            } else {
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
        let written = ready!(Pin::new(self.stream.get_mut()).poll_write(context, bytes))?;
        self.connection.count_written(written);
        Poll::Ready(Ok(written))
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
        let written = ready!(Pin::new(self.stream.get_mut()).poll_write_vectored(context, parts))?;
        self.connection.count_written(written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.get_ref().is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use quilt_shares::Pools;

    use super::*;
    use crate::connections::{ConnectionLimits, Connections};

    #[tokio::test]
    async fn unfinished_headers_hold_up_only_their_own_host() {
        let all = Connections::new(ConnectionLimits::with_resources(1_024, None), &Pools::default());
        let mut streams = Vec::new();
        let mut is_received = async |peer: &str| {
            let connection = Arc::new(all.admit().await.expect("admitted"));
            let header: &[u8] = &[b'x'; 2 * SMALL_HEADER_BYTES];
            let mut stream = HeaderLimit::new(header, connection, peer.parse().expect("an address"));
            let read = stream.read_to_end(&mut Vec::new()).now_or_never();
            streams.push(stream);
            read.is_some()
        };

        for number in 0..50 {
            assert_eq!(is_received(&format!("2001:db8::{number}")).await, number < 32, "header {number}");
        }
        assert!(is_received("192.0.2.1").await);
    }
}
