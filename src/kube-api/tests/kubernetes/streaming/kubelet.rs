//! Tests WebSocket clients with a kubelet whose runtime, like containerd, knows neither `v5.channel.k8s.io` nor SPDY in
//! a WebSocket. The control plane translates both to plain SPDY.

use std::time::Duration;

use axum::body::Body;
use http::{Method, Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use quilt_streams::{Outcome, Streams, Wanted, spdy, websocket};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, copy, sink, split};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{ask_with, echo, line};
use crate::logs::{Pair, announce, endpoint, plane, respond, serve};
use crate::support::{ADMIN, PODS, Plane};

const V5: &str = "v5.channel.k8s.io";
const TUNNEL: &str = "SPDY/3.1+portforward.k8s.io";
const END_OF_STDIN: [u8; 2] = [255, 0];
const LONG: Duration = Duration::from_secs(60);

/// Answers a request as the container runtime. The input that its commands and ports have read is sent to `stored`.
fn runtime(request: Request<Incoming>, stored: mpsc::UnboundedSender<Vec<u8>>) -> Response<Body> {
    let uri = request.uri().to_string();
    let headers = request.headers();
    let is_port = uri.starts_with("/portForward/");
    if websocket::is_requested(headers) {
        let is_known = !is_port && websocket::offered(headers).any(|offered| offered == "v4.channel.k8s.io");
        return if is_known { echo(request) } else { respond(403, "") };
    }
    if uri.contains("/lost") {
        return respond(404, "container not found (\"lost\")");
    }

    let known: &[&str] = if is_port { &[spdy::PORT_FORWARD] } else { &spdy::COMMANDS };
    let (answer, protocol) = spdy::handshake(headers, known).expect("a request for SPDY");
    let has = |flag: &str| uri.contains(&format!("{flag}=1"));
    let wanted = Wanted { stdin: has("input"), stdout: has("output"), stderr: has("error"), terminal: has("tty") };

    tokio::spawn(async move {
        let mut io = TokioIo::new(hyper::upgrade::on(request).await.expect("the connection is upgraded"));
        if is_port {
            // Exchange plain bytes in place of SPDY frames, because the control plane does not parse the SPDY of port
            // forwarding.
            let mut upload = Vec::new();
            io.write_all(&pattern()).await.expect("sent");
            io.flush().await.expect("sent");
            io.read_to_end(&mut upload).await.expect("an orderly end");
            return stored.send(upload).expect("the test waits");
        }

        let command = uri.split_once("command=").map_or("cat", |(_, command)| command);
        let (crash, mut crashed) = mpsc::channel(1);
        tokio::select! {
            () = spdy::serve(io, protocol, wanted, |streams| run(command, streams, stored, crash)) => {}
            Some(()) = crashed.recv() => {}
        }
    });

    answer.map(Body::new)
}

/// Runs one of the fake commands `cat`, `wc`, `stty` and `store`. Any other command crashes the runtime.
async fn run(
    command: &str,
    streams: Streams,
    stored: mpsc::UnboundedSender<Vec<u8>>,
    crash: mpsc::Sender<()>,
) -> Outcome {
    let Streams { stdin, stdout, stderr, mut size } = streams;
    let mut stdin = stdin.unwrap_or_else(|| Box::new(tokio::io::empty()));
    let [mut stdout, mut stderr] = [stdout, stderr].map(|output| output.unwrap_or_else(|| Box::new(sink())));

    let mut code = 0;
    match command {
        "cat" => drop(copy(&mut stdin, &mut stdout).await),
        "wc" => {
            let count = copy(&mut stdin, &mut sink()).await.expect("read");
            stdout.write_all(count.to_string().as_bytes()).await.expect("written");
            stderr.write_all(b"a warning").await.expect("written");
            code = 3;
        }
        "stty" => {
            for _ in 0..2 {
                size.changed().await.expect("a size");
                let now = *size.borrow_and_update();
                stdout.write_all(format!("{} {}", now.rows, now.columns).as_bytes()).await.expect("written");
            }
        }
        "store" => {
            let mut input = Vec::new();
            stdin.read_to_end(&mut input).await.expect("read");
            stored.send(input).expect("the test waits");
        }
        _ => {
            crash.send(()).await.expect("the runtime runs");
            std::future::pending::<()>().await;
        }
    }

    Outcome::Exited { code, command: command.to_owned() }
}

/// Returns two megabytes of ascending numbers, in which a lost or reordered part shows.
fn pattern() -> Vec<u8> {
    (0..500_000_u32).flat_map(u32::to_be_bytes).collect()
}

async fn start() -> (Plane, mpsc::UnboundedReceiver<Vec<u8>>) {
    let control_plane = Pair::new();
    let plane = plane(Some(control_plane.credential())).await;
    let (stored, received) = mpsc::unbounded_channel();
    let own = Pair::issued(&plane, "n1").await;
    announce(&plane, serve(&own, &control_plane, move |request| runtime(request, stored.clone())).await, "").await;
    (plane, received)
}

async fn ask(plane: &Plane, path: &str, protocols: &str) -> (String, DuplexStream) {
    let headers = format!(
        "x-api-key: {ADMIN}\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
         sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\nsec-websocket-protocol: {protocols}"
    );
    ask_with(plane, Method::GET, &format!("{PODS}/p/{path}"), &headers).await
}

/// Opens a WebSocket, and asserts that the server chooses the first of `protocols`.
async fn open(plane: &Plane, path: &str, protocols: &str) -> DuplexStream {
    let (header, client) = ask(plane, path, protocols).await;
    let chosen = format!("sec-websocket-protocol: {}\r\n", protocols.split(',').next().expect("one"));
    assert!(header.starts_with("HTTP/1.1 101 "), "{header}");
    assert!(header.contains(&chosen), "{header}");
    assert!(header.contains("sec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n"), "{header}");
    client
}

/// Sends a binary WebSocket message, with a masking key of zeros.
async fn send(to: &mut (impl AsyncWrite + Unpin), message: &[u8]) {
    let length = u16::try_from(message.len()).expect("short").to_be_bytes();
    to.write_all(&[&[0x82, 0x80 | 126][..], &length, &[0; 4], message].concat()).await.expect("sent");
}

async fn send_input(to: &mut (impl AsyncWrite + Unpin), input: &[u8]) {
    for part in input.chunks(30_000) {
        send(to, &[&[0][..], part].concat()).await;
    }
    send(to, &END_OF_STDIN).await;
}

/// Receives the next message. Returns `None` when the server closes the WebSocket.
pub(super) async fn receive(from: &mut (impl AsyncRead + Unpin)) -> Option<Vec<u8>> {
    loop {
        let kind = timeout(LONG, from.read_u8()).await.expect("in time").expect("a frame");
        let length = match from.read_u8().await.expect("a length") {
            126 => from.read_u16().await.expect("a length"),
            short => u16::from(short),
        };
        let mut message = vec![0; usize::from(length)];
        from.read_exact(&mut message).await.expect("a payload");

        match kind {
            0x82 => return Some(message),
            0x88 => return None,
            _ping => {}
        }
    }
}

/// Receives all standard output and standard error, and the final status.
async fn results(from: &mut (impl AsyncRead + Unpin)) -> (Vec<u8>, Vec<u8>, Value) {
    let mut channels: [Vec<u8>; 4] = Default::default();
    while let Some(message) = receive(from).await {
        assert!(channels[3].is_empty(), "the status comes last");
        channels[usize::from(message[0])].extend_from_slice(&message[1..]);
    }

    let [_, stdout, stderr, status] = channels;
    (stdout, stderr, serde_json::from_slice(&status).expect("a Status"))
}

#[tokio::test]
async fn a_command_gets_the_end_of_its_input_and_has_an_exit_code() {
    let (plane, _) = start().await;
    let mut client =
        open(&plane, "exec?stdin=1&stdout=1&stderr=1&command=wc", &format!("{V5}, v4.channel.k8s.io")).await;

    send_input(&mut client, &[7; 100_000]).await;
    let (stdout, stderr, status) = results(&mut client).await;

    assert_eq!(stdout[..], b"100000"[..]);
    assert_eq!(stderr[..], b"a warning"[..]);
    assert_eq!(status["details"]["causes"], json!([{"reason": "ExitCode", "message": "3"}]), "{status}");
}

/// A command with a terminal gets each change of its size. Like `kubectl`, the test asks for standard error too,
/// although a terminal has no separate stream for it.
#[tokio::test]
async fn a_terminal_gets_each_size() {
    let (plane, _) = start().await;
    let mut client = open(&plane, "exec?stdin=1&stdout=1&stderr=1&tty=1&command=stty", V5).await;
    assert_eq!(receive(&mut client).await, Some(vec![1]));

    for (rows, columns) in [(24, 80), (50, 132)] {
        send(&mut client, format!("\u{4}{}\n", json!({"Width": columns, "Height": rows})).as_bytes()).await;
        assert_eq!(receive(&mut client).await, Some(format!("\u{1}{rows} {columns}").into_bytes()));
    }

    assert_eq!(results(&mut client).await.2["status"], "Success");
}

/// A client that does not read the echo of its input is eventually blocked from sending. Once it reads, every byte
/// comes back.
#[tokio::test]
async fn a_slow_client_holds_up_its_container_and_loses_nothing() {
    let (plane, _) = start().await;
    let (mut from, mut to) = split(open(&plane, "attach?stdin=1&stdout=1", V5).await);
    let input = pattern();
    let mut sent = 0;
    let (stalled, mut has_stalled) = mpsc::channel(1);
    let upload = async {
        let mut is_stalled = false;
        while !is_stalled {
            for part in input.chunks(50_000) {
                let message = [&[0][..], part].concat();
                let mut sending = std::pin::pin!(send(&mut to, &message));
                if timeout(Duration::from_millis(500), &mut sending).await.is_err() {
                    is_stalled = true;
                    let _already_signalled = stalled.try_send(());
                    sending.await;
                }
            }
            sent += 1;
            assert!(sent < 100, "the control plane buffers without a limit");
        }
        send(&mut to, &END_OF_STDIN).await;
    };

    let download = async {
        has_stalled.recv().await;
        results(&mut from).await
    };

    let ((), (stdout, _, status)) = tokio::join!(upload, download);
    assert!(stdout == input.repeat(sent), "{} of {} bytes", stdout.len(), input.len() * sent);
    assert_eq!(status["status"], "Success");
}

#[tokio::test]
async fn input_arrives_if_the_client_closes_first() {
    let (plane, mut stored) = start().await;
    let mut client = open(&plane, "exec?stdin=1&stdout=1&command=store", V5).await;

    send_input(&mut client, &pattern()).await;
    drop(client);

    let input = timeout(LONG, stored.recv()).await.expect("in time").expect("stored");
    assert!(input == pattern(), "{} bytes", input.len());
}

/// Output that was cut off must not look complete, and a refusal keeps the message of the kubelet.
#[tokio::test]
async fn failures_of_the_node_reach_the_client() {
    let (plane, _) = start().await;
    let (_, _, status) = results(&mut open(&plane, "exec?stdout=1&command=crash", V5).await).await;
    assert_eq!(status["status"], "Failure", "{status}");
    assert_eq!(status["reason"], "InternalError", "{status}");

    let (header, mut client) = ask(&plane, "exec?stdout=1&container=lost&command=cat", V5).await;
    assert!(header.starts_with("HTTP/1.1 404 "), "{header}");
    let mut text = [0; 19];
    client.read_exact(&mut text).await.expect("a body");
    assert_eq!(&text, b"container not found");
}

/// The control plane unwraps the SPDY of port forwarding from its WebSocket. The kubelet gets every byte that the
/// client has sent before closing the WebSocket.
#[tokio::test]
async fn port_forwarding_is_taken_out_of_its_websocket() {
    let (plane, mut stored) = start().await;
    let mut client = open(&plane, "portforward", TUNNEL).await;

    let expected = pattern();
    let mut download = Vec::new();
    while download.len() < expected.len() {
        download.extend(receive(&mut client).await.expect("more"));
    }
    assert!(download == expected);

    for part in expected.chunks(30_000) {
        send(&mut client, part).await;
    }
    drop(client);

    let upload = timeout(LONG, stored.recv()).await.expect("in time").expect("stored");
    assert!(upload == expected, "{} bytes", upload.len());
}

/// Subprotocols older than `v5.channel.k8s.io` are passed on to a kubelet's runtime untranslated. A node that runs
/// quiltd's agent in place of a kubelet gets all subprotocols untranslated.
#[tokio::test]
async fn what_a_node_knows_is_not_translated() {
    let (with_kubelet, _) = start().await;
    let agent = Pair::new();
    let control_plane = Pair::new();
    let with_agent = plane(Some(control_plane.credential())).await;
    announce(&with_agent, endpoint(&agent, &control_plane).await, &agent.sha256()).await;

    for (plane, path, protocol) in [
        (&with_kubelet, "exec?stdout=1&command=cat", "v4.channel.k8s.io"),
        (&with_agent, "exec?stdout=1&command=cat", V5),
        (&with_agent, "portforward", TUNNEL),
    ] {
        let (header, mut client) = ask(plane, path, protocol).await;
        assert!(header.starts_with("HTTP/1.1 101 "), "{header}");
        let asked = line(&mut client).await;
        assert!(asked.starts_with("GET "), "{protocol}: {asked}");
        assert!(asked.contains("sec-websocket-key"), "{protocol}: {asked}");
    }
}
