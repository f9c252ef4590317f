//! [`tunnel`] carries a plain byte stream inside a WebSocket, as `kubectl port-forward` does with SPDY.

use tokio::io::{
    AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadHalf, copy, duplex, sink, split,
};
use tokio_tungstenite::tungstenite::{Message, Result};

use crate::progress::Progress;
use crate::websocket::messages::{self, MessageWriter};
use crate::websocket::{BUFFER_BYTES, MESSAGE_MAX, READ_BYTES, exchange};

/// Returns a stream of the bytes in a WebSocket's messages, whose boundaries mean nothing, and the future that carries
/// them. The connection is closed when the stream is dropped.
pub fn tunnel(io: impl AsyncRead + AsyncWrite) -> (DuplexStream, impl Future<Output = ()>) {
    let (inner, outer) = duplex(BUFFER_BYTES);
    let carry = async move {
        let (mut from_client, to_client) = messages::open(io, MESSAGE_MAX).await;
        let (mut from_inner, mut to_inner) = split(outer);
        let received = Progress::default();
        let receive = async {
            while let Some(message) = from_client.next(&received).await? {
                // A failed write is ignored, and reading goes on: after the end of the inner stream, the client may
                // still have to read what was sent before.
                let _ended = to_inner.write_all(&message).await;
            }
            Ok(())
        };
        let download = async {
            let sent = send(&mut from_inner, to_client).await;
            // Discard further output of the inner stream. Otherwise its user would block in a write once the client is
            // gone, and not read the rest of the client's input.
            copy(&mut from_inner, &mut sink()).await?;
            sent
        };
        exchange(download, receive, &received).await;
    };
    (inner, carry)
}

async fn send(from: &mut ReadHalf<DuplexStream>, mut to: MessageWriter<impl AsyncWrite>) -> Result<()> {
    let mut buffer = Vec::with_capacity(READ_BYTES);
    loop {
        tokio::select! {
            count = from.read_buf(&mut buffer) => {
                if count? == 0 {
                    break;
                }
                to.send(Message::binary(buffer.clone())).await?;
                buffer.clear();
            }
            Some(pong) = to.pongs.recv() => to.send(pong).await?,
        }
    }
    to.close().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_message_over_the_limit_ends_the_tunnel() {
        let (mut client, server) = duplex(1024);
        let header = [&[0x82, 0xff][..], &((4_u64 << 20) + 1).to_be_bytes(), &[0; 4]].concat();
        client.write_all(&header).await.expect("sent");
        let (_inner, carry) = tunnel(server);
        tokio::time::timeout(std::time::Duration::from_secs(60), carry).await.expect("it ends");
    }

    /// Bytes pass in both directions, a ping is answered, and the end of the inner stream closes the WebSocket.
    #[tokio::test]
    async fn bytes_pass_through_messages() {
        let (mut client, server) = duplex(1024);
        let (mut inner, carry) = tunnel(server);
        tokio::spawn(carry);

        // Masked with zeros: two messages and a ping.
        for (first, payload) in [(0x82, &b"he"[..]), (0x89, b"?"), (0x82, b"llo")] {
            let length = 0x80 | u8::try_from(payload.len()).expect("short");
            let frame = [&[first, length, 0, 0, 0, 0][..], payload].concat();
            client.write_all(&frame).await.expect("sent");
        }

        let mut bytes = [0; 5];
        inner.read_exact(&mut bytes).await.expect("received");
        assert_eq!(&bytes, b"hello");

        let mut pong = [0; 3];
        client.read_exact(&mut pong).await.expect("answered");
        assert_eq!(&pong, &[0x8a, 1, b'?']);

        inner.write_all(b"bye").await.expect("sent");
        drop(inner);
        let mut rest = Vec::new();
        client.read_to_end(&mut rest).await.expect("closed");
        assert_eq!(rest, [&[0x82, 3][..], b"bye", &[0x88, 2, 3, 232]].concat());
    }
}
