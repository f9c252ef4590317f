//! [`Dialect`] describes how Kubernetes' WebSocket subprotocols for remote commands differ: in the encoding of
//! messages, and in how a command's end is reported.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::SEC_WEBSOCKET_PROTOCOL;
use serde_json::Value;
use tokio_tungstenite::tungstenite::Message;

use crate::Answer;

/// The default is the dialect of `v5.channel.k8s.io` and `v4.channel.k8s.io`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Dialect {
    /// Messages are text: the channel as a digit, and the payload in base64.
    is_base64: bool,
    /// The subprotocol is older than `v4.channel.k8s.io`. The server then sends no `metav1.Status` at a command's end:
    /// only the text of a failure, or nothing after a success.
    is_first_version: bool,
}

impl Dialect {
    /// Returns the dialect of the subprotocol that a handshake has chosen.
    #[must_use]
    pub fn from_answer(answer: &Answer) -> Self {
        let name = answer.headers().get(SEC_WEBSOCKET_PROTOCOL).and_then(|name| name.to_str().ok()).unwrap_or_default();
        Self { is_base64: name.contains("base64."), is_first_version: !name.starts_with('v') }
    }

    pub(super) fn encode(self, channel: u8, payload: &[u8]) -> Message {
        if self.is_base64 {
            Message::text(format!("{}{}", char::from(channel.wrapping_add(b'0')), STANDARD.encode(payload)))
        } else {
            Message::binary([&[channel], payload].concat())
        }
    }

    /// The channel and the payload; `None` if the message is empty or invalid.
    pub(super) fn decode(self, message: &Bytes) -> Option<(u8, Bytes)> {
        let (&channel, payload) = message.split_first()?;
        if self.is_base64 {
            Some((channel.checked_sub(b'0')?, STANDARD.decode(payload).ok()?.into()))
        } else {
            Some((channel, message.slice(1..)))
        }
    }

    /// Returns the message that tells a client that its command has ended with this `metav1.Status`. Returns `None` for
    /// a success in the oldest subprotocols, which have no message for it.
    pub(super) fn describe_end(self, status: &Value) -> Option<String> {
        if self.is_first_version { status["message"].as_str().map(str::to_owned) } else { Some(status.to_string()) }
    }
}

#[cfg(test)]
mod tests {
    use futures::{SinkExt, StreamExt};
    use http::{HeaderMap, HeaderValue, Method};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio_tungstenite::WebSocketStream;
    use tokio_tungstenite::tungstenite::protocol::Role;

    use super::*;
    use crate::websocket::{COMMANDS, handshake, serve};
    use crate::{Outcome, Streams, Wanted};

    /// Returns all messages that a client receives from a command that echoes two bytes, and exits with `code`.
    async fn converse(protocol: Option<&'static str>, input: Message, code: i32) -> Vec<Message> {
        let mut headers = HeaderMap::new();
        headers.insert("sec-websocket-key", HeaderValue::from_static("k"));
        headers.insert("sec-websocket-version", HeaderValue::from_static("13"));
        if let Some(name) = protocol {
            headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(name));
        }
        let answer = handshake(&Method::GET, &headers, &COMMANDS).expect("accepted");
        assert_eq!(answer.headers().get(SEC_WEBSOCKET_PROTOCOL), headers.get(SEC_WEBSOCKET_PROTOCOL));

        let (client, server) = duplex(1024);
        let run = move |streams: Streams| async move {
            let mut bytes = [0; 2];
            streams.stdin.expect("wanted").read_exact(&mut bytes).await.expect("input");
            streams.stdout.expect("wanted").write_all(&bytes).await.expect("output");
            Outcome::Exited { code, command: "c".into() }
        };
        let talk = async {
            let mut client = WebSocketStream::from_raw_socket(client, Role::Client, None).await;
            client.send(input).await.expect("sent");
            let mut received = Vec::new();
            while let Some(Ok(message @ (Message::Text(_) | Message::Binary(_)))) = client.next().await {
                received.push(message);
            }
            received
        };

        let wanted = Wanted { stdin: true, stdout: true, ..Wanted::default() };
        tokio::join!(talk, serve(server, Dialect::from_answer(&answer), wanted, run)).0
    }

    #[tokio::test]
    async fn commands_run_in_every_subprotocol() {
        let binary = |text: &str| Message::binary(text.as_bytes().to_vec());
        let failure = "command terminated with non-zero exit code: error executing command [c], exit code 7";
        let success = r#"{"metadata":{},"status":"Success"}"#;
        let in_base64 = |end: &str| Message::text(format!("3{}", STANDARD.encode(end)));

        for (protocol, code, end) in [
            (None, 0, None),
            (Some("channel.k8s.io"), 7, Some(binary(&format!("\x03{failure}")))),
            (Some("v4.channel.k8s.io"), 0, Some(binary(&format!("\x03{success}")))),
            (Some("base64.channel.k8s.io"), 7, Some(in_base64(failure))),
            (Some("v4.base64.channel.k8s.io"), 0, Some(in_base64(success))),
        ] {
            let [input, first, output] = if protocol.is_some_and(|name| name.contains("base64")) {
                ["0aGk=", "1", "1aGk="].map(Message::text)
            } else {
                ["\x00hi", "\x01", "\x01hi"].map(binary)
            };
            let expected: Vec<Message> = [first, output].into_iter().chain(end).collect();
            assert_eq!(converse(protocol, input, code).await, expected, "{protocol:?}");
        }
    }
}
