//! [`serve_ports`] forwards ports over WebSocket in the subprotocol `v4.channel.k8s.io`, which Kubernetes' clients for
//! Python and JavaScript use.
//!
//! The request names the ports. The first byte of a message names its *channel*. Each port gets one connection and two
//! channels: for its data, and for the text of an error. The first message of the server in a channel is the number of
//! the port.

use bytes::Bytes;
use futures::future::join_all;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, interval_at};
use tokio_tungstenite::tungstenite::{Message, Result};

use crate::port::{self, PortClient};
use crate::progress::Progress;
use crate::websocket::messages::{self, MessageWriter};
use crate::websocket::{BUFFER_BYTES, COMMAND_MESSAGE_MAX, Dialect, PING_INTERVAL, READ_BYTES, exchange};

/// The maximum number of ports. Each takes two channels, and the number of a channel has one byte.
pub const PORTS_MAX: usize = 128;

/// Connects to each port with `dial`, whose error is a text for the client. The WebSocket is closed once the output of
/// all ports has ended.
pub async fn serve_ports<T: AsyncRead + AsyncWrite, F: Future<Output = Result<T, String>>>(
    io: impl AsyncRead + AsyncWrite,
    dialect: Dialect,
    ports: &[u16],
    dial: impl Fn(u16) -> F,
) {
    let (mut from_client, to_client) = messages::open(io, COMMAND_MESSAGE_MAX).await;
    let (sender, unsent) = mpsc::channel(1);
    let (is_present, present) = watch::channel(());

    let mut inputs = Vec::new();
    let mut forwards = Vec::new();
    for (channel, &port) in (0..=u8::MAX).step_by(2).zip(ports) {
        let (to_port, input) = duplex(BUFFER_BYTES);
        inputs.push(to_port);
        forwards.push(forward(dialect, channel, port, dial(port), input, sender.clone(), present.clone()));
    }
    drop(sender);

    let received = &Progress::default();
    let receive = async move {
        let _is_present = is_present;
        while let Some(message) = from_client.next(received).await? {
            if let Some((channel, payload)) = dialect.decode(&message)
                && channel.is_multiple_of(2)
                && let Some(to_port) = inputs.get_mut(usize::from(channel / 2))
            {
                let _port_gone = to_port.write_all(&payload).await;
            }
        }
        Ok(())
    };

    tokio::join!(exchange(send(to_client, unsent), receive, received), join_all(forwards));
}

/// Serves one port. `sender` is dropped at the end of its output.
async fn forward(
    dialect: Dialect,
    channel: u8,
    number: u16,
    dial: impl Future<Output = Result<impl AsyncRead + AsyncWrite, String>>,
    input: DuplexStream,
    sender: mpsc::Sender<Message>,
    present: watch::Receiver<()>,
) {
    let message = move |channel: u8, payload: &[u8]| dialect.encode(channel, payload);
    for channel in [channel, channel + 1] {
        let _client_gone = sender.send(message(channel, &number.to_le_bytes())).await;
    }

    let port = match dial.await {
        Ok(port) => port,
        Err(text) => return drop(sender.send(message(channel + 1, text.as_bytes())).await),
    };

    let (output, mut from_port) = duplex(BUFFER_BYTES);
    let download = async move {
        let mut buffer = Vec::with_capacity(READ_BYTES);
        while from_port.read_buf(&mut buffer).await.is_ok_and(|count| count > 0)
            && sender.send(message(channel, &buffer)).await.is_ok()
        {
            buffer.clear();
        }
    };
    tokio::join!(download, port::forward(port, PortClient { input, output, finish: async {}, present }));
}

async fn send(mut to: MessageWriter<impl AsyncWrite>, mut unsent: mpsc::Receiver<Message>) -> Result<()> {
    let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    loop {
        let next = tokio::select! {
            message = unsent.recv() => message,
            Some(pong) = to.pongs.recv() => Some(pong),
            _ = pings.tick() => Some(Message::Ping(Bytes::new())),
        };
        match next {
            Some(message) => to.send(message).await?,
            None => return to.close().await,
        }
    }
}
