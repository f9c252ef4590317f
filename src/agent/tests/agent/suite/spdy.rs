//! Tests `exec` and port forwarding over SPDY, the protocol of older clients.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::TcpListener;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::suite::Plane;
use crate::support::{FakeControlPlane, LIMIT};

every_real_runtime!(commands_run_over_spdy, ports_of_others_are_not_forwarded);

/// Asks the kubelet endpoint to upgrade a request for the path `tail` to SPDY, with the stream protocol `protocol`.
async fn request_upgrade(plane: &FakeControlPlane, tail: &str, protocol: &str) -> reqwest::Response {
    let request = plane.log_client(Some(&plane.authority)).post(plane.log_url(tail).await);
    let request = request.header("connection", "Upgrade").header("upgrade", "SPDY/3.1");
    request.header("x-stream-protocol-version", protocol).send().await.expect("a response")
}

/// A minimal SPDY/3.1 client.
struct SpdyClient {
    connection: reqwest::Upgraded,
    /// The id of the stream that was opened last, or 0. Streams that a client opens have odd ids.
    last_stream: u32,
}

impl SpdyClient {
    async fn connect(plane: &FakeControlPlane, tail: &str, protocol: &str) -> Self {
        let answer = request_upgrade(plane, tail, protocol).await;
        assert_eq!(answer.status(), 101);
        assert_eq!(answer.headers()["x-stream-protocol-version"], protocol);

        let connection = answer.upgrade().await.expect("a SPDY connection");
        Self { connection, last_stream: 0 }
    }

    /// Opens the next stream with a `SYN_STREAM` frame, and returns the stream's id.
    async fn open(&mut self, headers: &[(&str, &str)]) -> u32 {
        let number = |length: usize| u32::try_from(length).expect("short").to_be_bytes();
        let mut block = number(headers.len()).to_vec();
        for text in headers.iter().flat_map(|(name, value)| [name, value]) {
            block.extend(number(text.len()));
            block.extend(text.as_bytes());
        }

        // Wrap the block in zlib's format without compressing it. Only the connection's first block has the zlib
        // header.
        let length = u16::try_from(block.len()).expect("short");
        let mut compressed = if self.last_stream == 0 { vec![0x78, 1] } else { Vec::new() };
        compressed.push(0);
        compressed.extend([length.to_le_bytes(), (!length).to_le_bytes()].concat());
        compressed.extend(block);
        compressed.extend([0, 0, 0, 0xff, 0xff]);

        self.last_stream = if self.last_stream == 0 { 1 } else { self.last_stream + 2 };
        let mut frame = vec![0x80, 3, 0, 1];
        frame.extend(number(compressed.len() + 10));
        frame.extend(self.last_stream.to_be_bytes());
        frame.extend([0; 6]);
        frame.extend(compressed);

        self.connection.write_all(&frame).await.expect("sent");
        self.last_stream
    }

    /// Sends `data` in one frame that also ends the stream.
    async fn send(&mut self, stream: u32, data: &[u8]) {
        let length = u8::try_from(data.len()).expect("short");
        let frame = [&stream.to_be_bytes()[..], &[1, 0, 0, length], data].concat();
        self.connection.write_all(&frame).await.expect("sent");
    }

    /// Reads until `streams` streams have ended. Returns the received text by stream id.
    async fn finish(mut self, mut streams: usize) -> BTreeMap<u32, String> {
        let mut received: BTreeMap<u32, Vec<u8>> = BTreeMap::new();
        let receive = async {
            while streams > 0 {
                let kind_or_stream = self.connection.read_u32().await?;
                let flags_and_length = self.connection.read_u32().await?;
                let mut content = vec![0; usize::try_from(flags_and_length & 0xff_ffff).expect("fits")];
                self.connection.read_exact(&mut content).await?;

                let is_data_frame = kind_or_stream >> 31 == 0;
                let ends_stream = flags_and_length >> 24 == 1;
                if is_data_frame {
                    received.entry(kind_or_stream).or_default().extend(content);
                    streams -= usize::from(ends_stream);
                }
            }
            Ok::<_, std::io::Error>(())
        };
        tokio::time::timeout(LIMIT, receive).await.expect("the streams end").expect("frames");

        let text = |bytes| String::from_utf8(bytes).expect("text");
        received.into_iter().map(|(stream, bytes)| (stream, text(bytes))).collect()
    }
}

/// A command has its standard streams. Its result is a Status with the exit code, or a text in old versions of the
/// protocol.
async fn commands_run_over_spdy(plane: &Plane) {
    let agent = plane.start_agent_with_pod().await;
    let script = "cat%3B+echo+bad+%3E%262%3B+exit+3";
    let tail = format!("/exec/default/p/uid-p/main?input=1&output=1&error=1&command=sh&command=-c&command={script}");

    for protocol in ["v4.channel.k8s.io", "channel.k8s.io"] {
        let mut client = SpdyClient::connect(plane, &tail, protocol).await;
        let mut streams = Vec::new();
        for kind in ["error", "stdin", "stdout", "stderr"] {
            streams.push(client.open(&[("streamtype", kind)]).await);
        }

        client.send(streams[1], b"hello").await;
        let received = client.finish(streams.len()).await;
        assert_eq!(received[&streams[2]], "hello");
        assert_eq!(received[&streams[3]], "bad\n");

        let result = &received[&streams[0]];
        if protocol == "v4.channel.k8s.io" {
            let status: Value = serde_json::from_str(result).expect("a Status");
            assert_eq!(status["details"]["causes"], json!([{"reason": "ExitCode", "message": "3"}]));
        } else {
            assert!(result.ends_with("exit code 3"), "{result}");
        }
    }

    let refused = request_upgrade(plane, &tail, "v9.channel.k8s.io").await;
    assert_eq!(refused.status(), 403);
    let text = refused.text().await.expect("text");
    assert!(text.contains("client supports [v9.channel.k8s.io], server accepts [v4.channel.k8s.io "), "{text}");
    agent.stop().await.expect("stops");
}

/// A port on which no process of the Pod listens is refused, although a server outside the Pod listens on it. The
/// client gets the reason.
async fn ports_of_others_are_not_forwarded(plane: &Plane) {
    let agent = plane.start_agent_with_pod().await;
    let other = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = other.local_addr().expect("bound").port().to_string();

    let mut client = SpdyClient::connect(plane, "/portForward/default/p/uid-p", "portforward.k8s.io").await;
    let errors = client.open(&[("streamtype", "error"), ("port", &port), ("requestid", "0")]).await;
    let data = client.open(&[("streamtype", "data"), ("port", &port), ("requestid", "0")]).await;
    let received = client.finish(2).await;

    assert_eq!(received[&data], "");
    assert!(received[&errors].ends_with(": connection refused"), "{}", received[&errors]);

    other.set_nonblocking(true).expect("set");
    assert_eq!(other.accept().expect_err("nobody has connected").kind(), ErrorKind::WouldBlock);
    agent.stop().await.expect("stops");
}
