//! [`PeerStream`]: a simulated connection for votes, heartbeats and pings, which knows its peer.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::conn::{End, Item};

pub(crate) struct PeerStream {
    end: End,
    peer: u64,
    /// Data that has arrived and was not read yet.
    held: Bytes,
}

impl PeerStream {
    pub(crate) fn new(end: End, peer: u64) -> Self {
        Self { end, peer, held: Bytes::new() }
    }

    pub(crate) const fn peer(&self) -> u64 {
        self.peer
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.held.is_empty() {
            match this.end.reader.poll_next(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(Item::Data(bytes))) => this.held = bytes,
                Poll::Ready(Ok(Item::End)) => return Poll::Ready(Ok(())),
                Poll::Ready(Ok(Item::Head(_) | Item::Trailers(_))) => {}
                Poll::Ready(Err(broken)) => {
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionReset, broken)));
                }
            }
        }

        let taken = this.held.len().min(buf.remaining());
        buf.put_slice(&this.held[..taken]);
        this.held.advance(taken);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(self: Pin<&mut Self>, _cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let sent = self.end.writer.send(Item::Data(Bytes::copy_from_slice(buf)));
        Poll::Ready(sent.map(|()| buf.len()).map_err(|broken| io::Error::new(io::ErrorKind::ConnectionReset, broken)))
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The other side may have closed the connection already.
        let _ = self.end.writer.send(Item::End);
        Poll::Ready(Ok(()))
    }
}
