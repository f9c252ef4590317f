//! A property test of whole paths from a client through relays to a program. The bytes of a stream must be equal at
//! both ends, in every protocol, whichever side closes first and however slowly either reads.

use std::future::pending;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::{SinkExt, StreamExt};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex, split};
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

use crate::spdy::frame::{Decoder, Received, ResetStatus, Sent, encode};
use crate::spdy::{Connection, Headers};
use crate::{Outcome, Streams, Wanted, relay, spdy, translate, websocket};

const WANTED: Wanted = Wanted { stdin: true, stdout: true, stderr: false, terminal: false };
/// The largest input or output: more than the buffers of any part of a path hold.
const BYTES_MAX: usize = 1_500_000;
const SUCCESS: &[u8] = br#"{"metadata":{},"status":"Success"}"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    WebSocket,
    Spdy,
    /// WebSocket to a replica of the control plane, and SPDY from there to a kubelet.
    Translated,
    Port,
    PortInWebSocket,
    /// Port forwarding in WebSocket channels, without SPDY.
    PortInChannels,
}

/// What a client does after its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClientEnd {
    /// Ends the input, and reads to the end.
    Stays,
    /// Closes the WebSocket or resets its streams, and then the connection.
    Closes,
    /// Only closes the connection.
    Vanishes,
}

/// What the command or the port does. It ends its output after writing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Program {
    ReadsFirst,
    WritesFirst,
    DoesBoth,
    NeverReads,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    protocol: Protocol,
    /// The number of replicas and proxies between client and node.
    relays: usize,
    /// Bytes that each connection holds.
    capacity: usize,
    input_bytes: usize,
    output_bytes: usize,
    client_end: ClientEnd,
    program: Program,
    /// How often the client yields to other tasks after each read.
    client_pause: usize,
    /// How often the program yields to other tasks after each read.
    program_pause: usize,
}

/// Returns test data in which every four bytes hold their own position.
fn pattern(length: usize) -> &'static [u8] {
    static PATTERN: LazyLock<Vec<u8>> =
        LazyLock::new(|| (0_u32..).flat_map(u32::to_le_bytes).take(BYTES_MAX).collect());
    &PATTERN[..length]
}

async fn pause(turns: usize) {
    for _ in 0..turns {
        yield_now().await;
    }
}

/// Runs the program of a case, and returns the input that it has read.
async fn run_program(case: Case, mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> Vec<u8> {
    let mut input = Vec::new();
    let read = async {
        while (&mut from).take(8_192).read_to_end(&mut input).await.expect("input") > 0 {
            pause(case.program_pause).await;
        }
    };
    let write = async {
        let _client_gone = to.write_all(pattern(case.output_bytes)).await;
        let _client_gone = to.shutdown().await;
    };

    match case.program {
        Program::ReadsFirst => {
            read.await;
            write.await;
        }
        Program::WritesFirst => {
            write.await;
            read.await;
        }
        Program::DoesBoth => _ = tokio::join!(read, write),
        Program::NeverReads => {
            drop(read);
            write.await;
        }
    }
    input
}

/// Runs the node's side of a case, and reports the input of its program.
async fn serve(case: Case, io: DuplexStream, report: oneshot::Sender<Vec<u8>>) {
    if case.protocol == Protocol::PortInChannels {
        let (port, program) = duplex(case.capacity);
        let (from, to) = split(program);
        let port = std::sync::Mutex::new(Some(port));
        let dial = |_| std::future::ready(port.lock().expect("a lock").take().ok_or_else(String::new));
        let (input, ()) = tokio::join!(
            run_program(case, from, to),
            websocket::serve_ports(io, websocket::Dialect::default(), &[80], dial)
        );
        return report.send(input).expect("the test waits");
    }

    if matches!(case.protocol, Protocol::Port | Protocol::PortInWebSocket) {
        let mut connection = Connection::start(io);
        let errors = connection.next().await.expect("a stream");
        let data = connection.next().await.expect("a stream");
        errors.writer.accept().await.and(data.writer.accept().await).expect("open");
        let (port, program) = duplex(case.capacity);
        let (from, to) = split(program);
        let (input, ()) = tokio::join!(run_program(case, from, to), spdy::forward(port, data, &errors.writer));
        report.send(input).expect("the test waits");
        return connection.close().await;
    }

    let run = |streams: Streams| async move {
        let input = run_program(case, streams.stdin.expect("wanted"), streams.stdout.expect("wanted")).await;
        report.send(input).expect("the test waits");
        Outcome::Exited { code: 0, command: String::new() }
    };
    if case.protocol == Protocol::WebSocket {
        websocket::serve(io, websocket::Dialect::default(), WANTED, run).await;
    } else {
        spdy::serve(io, spdy::COMMANDS_V4, WANTED, run).await;
    }
}

/// Runs both directions of a client. A client that leaves reads only as long as it sends.
async fn converse(case: Case, send: impl Future<Output = ()>, receive: impl Future<Output = ()>) {
    if case.client_end == ClientEnd::Stays {
        tokio::join!(send, receive);
        // This is enough time for a server to close the connection, if it does not wait for its client.
        return pause(100).await;
    }
    tokio::select! {
        () = send => {}
        () = async { receive.await; pending().await } => {}
    }
}

/// Runs a WebSocket client, and returns the output and the status that it has received.
async fn websocket_client(case: Case, io: DuplexStream) -> (Vec<u8>, Vec<u8>) {
    let (mut to, mut from) = WebSocketStream::from_raw_socket(io, Role::Client, None).await.split();
    let mut output = Vec::new();
    let mut status = Vec::new();

    let send = async {
        for part in pattern(case.input_bytes).chunks(20_000) {
            to.send(Message::binary([&[0], part].concat())).await.expect("the server reads");
        }
        match case.client_end {
            ClientEnd::Stays => to.send(Message::binary(vec![255, 0])).await.expect("the server reads"),
            ClientEnd::Closes => to.send(Message::Close(None)).await.expect("the server reads"),
            ClientEnd::Vanishes => {}
        }
    };

    let receive = async {
        while status.is_empty()
            && let Some(Ok(Message::Binary(message))) = from.next().await
        {
            let target = if message[0] == 1 { &mut output } else { &mut status };
            target.extend_from_slice(&message[1..]);
            pause(case.client_pause).await;
        }
    };

    converse(case, send, receive).await;
    if case.client_end == ClientEnd::Stays {
        to.send(Message::Ping(Bytes::new())).await.expect("a closed socket would discard what is unread");
    }
    (output, status)
}

/// Runs a client that forwards a port in WebSocket channels, and returns the output. This protocol can end the input
/// only together with the connection.
async fn channels_client(case: Case, io: DuplexStream) -> Vec<u8> {
    let (mut to, mut from) = WebSocketStream::from_raw_socket(io, Role::Client, None).await.split();
    let mut output = Vec::new();

    let send = async {
        for part in pattern(case.input_bytes).chunks(20_000) {
            to.send(Message::binary([&[0], part].concat())).await.expect("the server reads");
        }
    };

    let receive = async {
        for channel in [0, 1] {
            assert_eq!(from.next().await.expect("open").expect("a message"), Message::binary(vec![channel, 80, 0]));
        }
        while output.len() < case.output_bytes
            && let Some(Ok(Message::Binary(message))) = from.next().await
        {
            output.extend_from_slice(message.strip_prefix(&[0]).expect("data"));
            pause(case.client_pause).await;
        }
    };

    converse(case, send, receive).await;
    output
}

/// Runs a SPDY client, and returns the output and the status that it has received.
async fn spdy_client(case: Case, io: DuplexStream) -> (Vec<u8>, Vec<u8>) {
    let is_port = matches!(case.protocol, Protocol::Port | Protocol::PortInWebSocket);
    let types: &[&str] = if is_port { &["error", "data"] } else { &["error", "stdin", "stdout"] };
    let ids = || (1..).step_by(2).take(types.len());
    let wire = |frames: Vec<Sent>| {
        let mut has_begun = false;
        let mut bytes = BytesMut::new();
        for frame in &frames {
            encode(frame, &mut has_begun, &mut bytes);
        }
        bytes
    };

    let (mut from, mut to) = split(io);
    let mut decoder = Decoder::new();
    let headers = |name: &str| Headers(vec![("streamtype".to_owned(), name.to_owned())]);
    let opens = ids().zip(types).map(|(stream, name)| Sent::Open { stream, headers: headers(name) });
    to.write_all(&wire(opens.collect())).await.expect("the server reads");

    let (accept, accepted) = oneshot::channel();
    let send = async {
        accepted.await.expect("replies");
        let input = pattern(case.input_bytes);
        let data = |part: &[u8], fin| Sent::Data { stream: 3, data: Bytes::copy_from_slice(part), fin };
        let mut frames: Vec<Sent> = input.chunks(20_000).map(|part| data(part, false)).collect();
        match case.client_end {
            ClientEnd::Stays => frames.push(data(&[], true)),
            ClientEnd::Closes => frames.extend(ids().map(|stream| Sent::Reset { stream, status: ResetStatus::Cancel })),
            ClientEnd::Vanishes => {}
        }
        let sent = to.write_all(&wire(frames)).await;
        assert!(sent.is_ok() || case.client_end == ClientEnd::Closes, "the server reads");
    };

    let mut output = Vec::new();
    let mut status = Vec::new();
    let receive = async {
        let mut accept = Some(accept);
        let mut replies = 0;
        let mut ended = 0;
        while ended < types.len() && from.read_buf(decoder.space()).await.is_ok_and(|count| count > 0) {
            while let Some(frame) = decoder.next().expect("a frame") {
                replies += usize::from(matches!(frame, Received::Reply { .. }));
                if let Received::Data { stream, data, fin } = frame {
                    let target = if stream == 1 { &mut status } else { &mut output };
                    target.extend_from_slice(&data);
                    ended += usize::from(fin);
                }
            }
            if let Some(accept) = accept.take_if(|_| replies == types.len()) {
                accept.send(()).expect("the sender waits");
            }
            pause(case.client_pause).await;
        }
    };

    converse(case, send, receive).await;
    if case.client_end == ClientEnd::Stays {
        to.write_all(&wire(vec![Sent::Ping(1)])).await.expect("a closed socket would discard what is unread");
    }
    (output, status)
}

/// The client's end of a WebSocket that carries SPDY. It sends all bytes of `inner`, and then drops the connection
/// without a Close frame.
async fn wrap_in_websocket(inner: DuplexStream, io: DuplexStream) {
    let (mut to, mut from) = WebSocketStream::from_raw_socket(io, Role::Client, None).await.split();
    let (mut from_inner, mut to_inner) = split(inner);

    let send = async {
        let mut part = BytesMut::with_capacity(20_000);
        while from_inner.read_buf(&mut part).await.is_ok_and(|count| count > 0) {
            let _server_gone = to.send(Message::binary(part.split().freeze())).await;
            part.reserve(20_000);
        }
    };
    let receive = async {
        while let Some(Ok(Message::Binary(part))) = from.next().await {
            let _client_gone = to_inner.write_all(&part).await;
        }
        pending::<()>().await;
    };

    tokio::select! {
        () = send => {}
        () = receive => {}
    }
}

/// Returns what the program has read, and the client's output and status. All parts have ended by then.
async fn run_case(case: Case) -> (Vec<u8>, (Vec<u8>, Vec<u8>)) {
    let mut parts = Vec::new();
    let (report, input) = oneshot::channel();
    let (mut io, node) = duplex(case.capacity);
    parts.push(tokio::spawn(serve(case, node, report)));

    // Build the path from the node towards the client.
    let mut insert = |part: fn(DuplexStream, DuplexStream) -> futures::future::BoxFuture<'static, ()>| {
        let (near, far) = duplex(case.capacity);
        parts.push(tokio::spawn(part(far, std::mem::replace(&mut io, near))));
    };
    match case.protocol {
        Protocol::Translated => insert(|client, node| Box::pin(translate(client, node, WANTED))),
        Protocol::PortInWebSocket => insert(|client, node| {
            let (inner, carry) = websocket::tunnel(client);
            Box::pin(async { _ = tokio::join!(carry, relay(inner, node, Duration::MAX, |_| ())) })
        }),
        Protocol::WebSocket | Protocol::Spdy | Protocol::Port | Protocol::PortInChannels => {}
    }
    for _ in 0..case.relays {
        insert(|client, node| Box::pin(relay(client, node, Duration::MAX, |_| ())));
    }
    if case.protocol == Protocol::PortInWebSocket {
        insert(|client, node| Box::pin(wrap_in_websocket(client, node)));
    }

    let received = match case.protocol {
        Protocol::WebSocket | Protocol::Translated => websocket_client(case, io).await,
        Protocol::Spdy | Protocol::Port | Protocol::PortInWebSocket => spdy_client(case, io).await,
        Protocol::PortInChannels => (channels_client(case, io).await, Vec::new()),
    };

    for part in parts {
        part.await.expect("no panic");
    }
    (input.await.expect("the program runs to its end"), received)
}

fn any_case() -> impl Strategy<Value = Case> {
    use Protocol::{Port, PortInChannels, PortInWebSocket, Spdy, Translated, WebSocket};
    let bytes = || prop_oneof![3 => 0_usize..10, 6 => 10_usize..300_000, 1 => Just(BYTES_MAX)];
    let pause = || select(&[0, 1, 20]);
    let client_end = select(&[ClientEnd::Stays, ClientEnd::Closes, ClientEnd::Vanishes]);
    let program = select(&[Program::ReadsFirst, Program::WritesFirst, Program::DoesBoth, Program::NeverReads]);
    let path = (
        select(&[WebSocket, Spdy, Translated, Port, PortInWebSocket, PortInChannels]),
        0_usize..3,
        2_000_usize..400_000,
    );
    (path, (bytes(), bytes()), (client_end, program), (pause(), pause())).prop_map(
        |((protocol, relays, capacity), (input_bytes, output_bytes), (client_end, program), pauses)| Case {
            protocol,
            relays,
            capacity,
            input_bytes,
            output_bytes,
            client_end,
            program,
            client_pause: pauses.0,
            program_pause: pauses.1,
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 400,
        rng_seed: RngSeed::Fixed(1),
        max_shrink_iters: 0,
        ..ProptestConfig::default()
    })]

    #[test]
    fn bytes_are_equal_at_both_ends(case in any_case()) {
        let waits_for_end = case.client_end == ClientEnd::Stays && case.program == Program::ReadsFirst;
        prop_assume!(!(waits_for_end && case.protocol == Protocol::PortInChannels));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
        let run = async { tokio::time::timeout(Duration::from_secs(50), Box::pin(run_case(case))).await };
        let (input, (output, status)) = runtime.block_on(run).expect("nothing waits for a timeout");
        if case.program != Program::NeverReads {
            prop_assert!(input == pattern(case.input_bytes), "{} bytes of input", input.len());
        }
        if case.client_end == ClientEnd::Stays {
            prop_assert!(output == pattern(case.output_bytes), "{} bytes of output", output.len());
            let is_port = matches!(case.protocol, Protocol::Port | Protocol::PortInWebSocket | Protocol::PortInChannels);
            prop_assert_eq!(&status[..], if is_port { &[] } else { SUCCESS });
        }
    }
}
