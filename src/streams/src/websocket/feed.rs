//! [`feed`] serves a WebSocket on which only the server sends, such as the events of a watch or a log.

use std::pin::pin;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, interval_at};
use tokio_tungstenite::tungstenite::{Message, Result};

use crate::progress::Progress;
use crate::websocket::messages::{self, MessageWriter};
use crate::websocket::{PING_INTERVAL, READ_BYTES, exchange};

/// How bytes become a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    Text,
    Binary,
    Base64,
}

/// Sends each of `parts` as a message, until they end or the client leaves. What the client sends is discarded.
pub async fn feed(io: impl AsyncRead + AsyncWrite, framing: Framing, parts: impl Stream<Item = Bytes>) {
    let (mut from_client, to_client) = messages::open(io, READ_BYTES).await;
    let received = Progress::default();
    let receive = async {
        while from_client.next(&received).await?.is_some() {}
        Ok(())
    };
    exchange(send(to_client, framing, parts), receive, &received).await;
}

async fn send(
    mut to: MessageWriter<impl AsyncWrite>,
    framing: Framing,
    parts: impl Stream<Item = Bytes>,
) -> Result<()> {
    let mut parts = pin!(parts);
    let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    loop {
        let message = tokio::select! {
            part = parts.next() => match (part, framing) {
                (None, _) => break,
                (Some(part), Framing::Text) => Message::text(String::from_utf8_lossy(&part).into_owned()),
                (Some(part), Framing::Binary) => Message::Binary(part),
                (Some(part), Framing::Base64) => Message::text(STANDARD.encode(part)),
            },
            Some(pong) = to.pongs.recv() => pong,
            _ = pings.tick() => Message::Ping(Bytes::new()),
        };
        to.send(message).await?;
    }
    to.close().await
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    /// The server answers the client's Close frame with its own, and ends a feed that has more to come.
    #[tokio::test]
    async fn parts_are_sent_until_the_client_closes() {
        for (framing, frame) in [
            (Framing::Text, &b"\x81\x02hi"[..]),
            (Framing::Binary, &b"\x82\x02hi"[..]),
            (Framing::Base64, &b"\x81\x04aGk="[..]),
        ] {
            let (mut client, server) = duplex(1024);
            let parts = stream::iter([Bytes::from_static(b"hi")]).chain(stream::pending());
            let talk = async {
                let mut first = vec![0; frame.len()];
                let mut rest = Vec::new();
                client.read_exact(&mut first).await.expect("a message");
                client.write_all(&[0x88, 0x80, 0, 0, 0, 0]).await.expect("sent");
                client.read_to_end(&mut rest).await.expect("closed");
                assert_eq!(first, frame);
                assert_eq!(rest, [0x88, 2, 3, 232]);
            };
            tokio::join!(talk, feed(server, framing, parts));
        }
    }
}
