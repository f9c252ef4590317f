//! Splits the server's side of a WebSocket into a reader and a writer of messages.
//!
//! Each is a tungstenite stream with only its half of the connection. So one direction goes on when the other has
//! failed, and the server can end its own direction while it still reads.

use std::time::Duration;

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use tokio::io::{
    AsyncRead, AsyncWrite, AsyncWriteExt, Empty, Join, ReadHalf, Sink, WriteHalf, empty, join, sink, split,
};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message, Result};

use crate::progress::Progress;
use crate::websocket::READ_BYTES;

/// How long the answer to a Close frame may wait for a client that does not read.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Splits an upgraded connection. A message or frame that is longer than `message_max` ends the connection.
pub(super) async fn open<T: AsyncRead + AsyncWrite>(io: T, message_max: usize) -> (MessageReader<T>, MessageWriter<T>) {
    let config = WebSocketConfig::default().max_message_size(Some(message_max)).max_frame_size(Some(message_max));
    let (from, to) = split(io);
    let from =
        WebSocketStream::from_raw_socket(join(from, sink()), Role::Server, Some(config.read_buffer_size(READ_BYTES)));
    let to = WebSocketStream::from_raw_socket(join(empty(), to), Role::Server, Some(config.read_buffer_size(0)));
    let (sender, pongs) = mpsc::channel(4);
    (MessageReader { from: from.await, pongs: sender }, MessageWriter { to: to.await, pongs })
}

pub(super) struct MessageReader<T> {
    from: WebSocketStream<Join<ReadHalf<T>, Sink>>,
    pongs: mpsc::Sender<Message>,
}

impl<T: AsyncRead> MessageReader<T> {
    /// The next message with data; `None` once the client closes the connection.
    pub(super) async fn next(&mut self, received: &Progress) -> Result<Option<Bytes>> {
        loop {
            received.note();
            match self.from.next().await.transpose()? {
                None => return Ok(None),
                Some(Message::Close(_)) => {
                    let _unread = tokio::time::timeout(CLOSE_TIMEOUT, answer_close(&self.pongs)).await;
                    return Ok(None);
                }
                // If a client sends pings faster than it reads the pongs, some pongs are dropped.
                Some(Message::Ping(payload)) => drop(self.pongs.try_send(Message::Pong(payload))),
                Some(Message::Pong(_)) => {}
                Some(message) => return Ok(Some(message.into_data())),
            }
        }
    }
}

/// Asks the writer to send a Close frame, and waits until the writer is gone.
async fn answer_close(writer: &mpsc::Sender<Message>) {
    let _has_closed = writer.send(close_frame()).await;
    writer.closed().await;
}

fn close_frame() -> Message {
    Message::Close(Some(CloseFrame { code: CloseCode::Normal, reason: "".into() }))
}

pub(super) struct MessageWriter<T> {
    to: WebSocketStream<Join<Empty, WriteHalf<T>>>,
    /// The answers to the client's pings and to its Close frame, which are to be sent.
    pub(super) pongs: mpsc::Receiver<Message>,
}

impl<T: AsyncWrite> MessageWriter<T> {
    /// Sends a message. Fails after sending the answer to a Close frame, because nothing may follow it.
    pub(super) async fn send(&mut self, message: Message) -> Result<()> {
        let is_last = message.is_close();
        self.to.send(message).await?;
        if is_last { Err(Error::ConnectionClosed) } else { Ok(()) }
    }

    /// Sends a Close frame, and ends this side of the connection.
    pub(super) async fn close(mut self) -> Result<()> {
        self.to.send(close_frame()).await?;
        Ok(self.to.get_mut().shutdown().await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MESSAGE_MAX: usize = 2 * READ_BYTES;

    /// A frame as a client sends it.
    fn masked(first: u8, payload: &[u8]) -> Vec<u8> {
        let mask = [1, 2, 3, 4];
        let mut frame = vec![first];
        match payload.len() {
            short @ 0..126 => frame.push(0x80 | u8::try_from(short).expect("short")),
            medium => {
                frame.push(0x80 | 126);
                frame.extend(u16::try_from(medium).expect("medium").to_be_bytes());
            }
        }
        frame.extend(mask);
        frame.extend(payload.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask));
        frame
    }

    /// Returns the messages in the bytes that a client has sent, the pongs that answer them, and the error that has
    /// ended the connection.
    async fn read(sent: &[u8]) -> (Vec<Bytes>, Vec<Message>, Option<Error>) {
        let (mut reader, mut writer) = open(join(sent, sink()), MESSAGE_MAX).await;
        let mut messages = Vec::new();
        loop {
            match reader.next(&Progress::default()).await {
                Ok(Some(message)) => messages.push(message),
                end => return (messages, std::iter::from_fn(|| writer.pongs.try_recv().ok()).collect(), end.err()),
            }
        }
    }

    /// Messages arrive whole, also as text, in fragments with a ping between them, and up to the limit.
    #[tokio::test]
    async fn messages_and_control_frames() {
        let long = vec![7; MESSAGE_MAX];
        let sent = [
            masked(0x82, b"whole"),
            masked(0x81, b"text"),
            masked(0x02, b""),
            masked(0x00, b"frag"),
            masked(0x89, b"are you there"),
            masked(0x80, b"ment"),
            masked(0x8a, b""),
            masked(0x82, &long),
            masked(0x88, &[3, 232]),
        ];

        let (messages, pongs, error) = read(&sent.concat()).await;
        assert_eq!(messages, [&b"whole"[..], b"text", b"fragment", &long]);
        assert_eq!(pongs, [Message::Pong("are you there".into()), close_frame()]);
        assert!(error.is_none(), "{error:?}");

        let (_, pongs, _) = read(&masked(0x89, b"?").repeat(100)).await;
        assert_eq!(pongs.len(), 4, "pongs that are not read do not pile up");
    }

    #[tokio::test]
    async fn broken_frames_end_the_connection() {
        for (what, sent) in [
            ("not masked", vec![0x82, 1, b'a']),
            ("an extension", masked(0xc2, b"a")),
            ("a continuation of nothing", masked(0x80, b"a")),
            ("a message within another", [masked(0x02, b""), masked(0x82, b"a")].concat()),
            ("a long ping", masked(0x89, &[0; 126])),
            ("an unknown control frame", masked(0x8b, b"")),
        ] {
            let (messages, _, error) = read(&[sent, masked(0x82, b"later")].concat()).await;
            assert!(messages.is_empty(), "{what}: {error:?}");
            assert!(matches!(error, Some(Error::Protocol(_))), "{what}: {error:?}");
        }
    }

    #[tokio::test]
    async fn long_messages_end_the_connection() {
        for (what, sent) in [
            ("a frame", masked(0x82, &vec![0; MESSAGE_MAX + 1])),
            ("fragments", [masked(0x02, &vec![0; MESSAGE_MAX]), masked(0x80, b"a")].concat()),
            ("only a header", [&[0x82, 0xff][..], &u64::MAX.to_be_bytes(), &[0; 4]].concat()),
        ] {
            let (messages, _, error) = read(&sent).await;
            assert!(messages.is_empty(), "{what}: {error:?}");
            assert!(matches!(error, Some(Error::Capacity(_))), "{what}: {error:?}");
        }
    }
}
