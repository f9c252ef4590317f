//! [`tunnel`]: a byte stream inside a WebSocket.

use std::io;

use tokio::io::{
    AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, DuplexStream, ReadHalf, WriteHalf, duplex, split,
};
use tokio::sync::mpsc;

use crate::progress::Progress;
use crate::websocket::frame::{Event, FrameReader, Kind, write_end, write_frame};
use crate::websocket::{BUFFER_BYTES, READ_BYTES, exchange};

/// The bytes in the messages of a WebSocket, whose boundaries mean nothing, and the future that carries them. The
/// connection is closed when the stream is dropped.
pub fn tunnel(io: impl AsyncRead + AsyncWrite) -> (DuplexStream, impl Future<Output = ()>) {
    let (inner, outer) = duplex(BUFFER_BYTES);
    let carry = async move {
        let (from_client, to_client) = split(io);
        let (from_inner, to_inner) = split(outer);
        let (pongs, wanted_pongs) = mpsc::channel(4);
        let received = Progress::default();
        let receive = receive(BufReader::new(from_client), to_inner, pongs, &received);
        exchange(send(from_inner, to_client, wanted_pongs), receive, &received).await;
    };
    (inner, carry)
}

/// Passes on what the client sends, until it closes the connection.
async fn receive(
    from: impl AsyncRead + Unpin,
    mut to: WriteHalf<DuplexStream>,
    pongs: mpsc::Sender<Vec<u8>>,
    received: &Progress,
) -> io::Result<()> {
    let mut frames = FrameReader::new(from);
    loop {
        received.note();
        match frames.next().await? {
            // After the end of the inner stream the client may still have to read what was sent before.
            Event::Part { bytes, .. } => drop(to.write_all(&bytes).await),
            // A client that sends more pings than it reads answers to gets fewer.
            Event::Ping(payload) => drop(pongs.try_send(payload)),
            Event::Close => return Ok(()),
        }
    }
}

async fn send(
    mut from: ReadHalf<DuplexStream>,
    mut to: impl AsyncWrite + Unpin,
    mut pongs: mpsc::Receiver<Vec<u8>>,
) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(READ_BYTES);
    loop {
        tokio::select! {
            count = from.read_buf(&mut buffer) => {
                if count? == 0 {
                    break;
                }
                write_frame(&mut to, Kind::Binary, (&buffer, &[])).await?;
                buffer.clear();
            }
            Some(payload) = pongs.recv() => write_frame(&mut to, Kind::Pong, (&payload, &[])).await?,
        }
    }
    write_end(to).await
}

#[cfg(test)]
mod tests {
    use super::*;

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
