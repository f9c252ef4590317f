//! Tests the listener against slow and silent clients, too many connections and too large headers, over connections in
//! memory.

use axum::routing::any;
use axum::{Extension, Router};
use futures::{StreamExt, stream};
use hyper::client::conn::http2::{self, SendRequest};
use quilt_api_types::agents::PASSTHROUGH_PROTOCOL;
use quilt_host::tls::authority::Authority;
use quilt_host::tls::live::LiveCertificate;
use quilt_host::{http, identity};
use quilt_kube_api::{Api, ApiOptions, ClientConnection, RootKey};
use quilt_proto::ReplicaId;
use quilt_shares::Holder;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::*;

/// A listener whose route `/api/hold` sends the first part of its response at once, and the second part when the test
/// adds a permit to `finish`. `/api/client` responds with the client's address.
struct Fixture {
    services: Services,
    connections: Arc<Connections>,
    finish: Arc<Semaphore>,
    stop: watch::Sender<bool>,
}

/// The deadline in the tests that wait for one to pass.
const SHORT: Duration = Duration::from_millis(50);

fn limits() -> ConnectionLimits {
    ConnectionLimits { connections: 100, unused: 100, handshake: SHORT, header: SHORT, idle: SHORT }
}

/// Runs a step that has to end before a deadline of the server. A step that fails is repeated only if the clock shows
/// that it has missed the deadline, as after a stall of the machine.
async fn repeat_if_late<T>(deadline: Duration, step: impl AsyncFn() -> Result<T, String>) -> T {
    let first_begun = Instant::now();
    loop {
        let begun = Instant::now();
        let error = match step().await {
            Ok(output) => return output,
            Err(error) => error,
        };

        assert!(begun.elapsed() >= deadline, "{error}");
        assert!(first_begun.elapsed() < Duration::from_secs(60), "always late: {error}");
    }
}

impl Fixture {
    async fn start(limits: ConnectionLimits) -> Self {
        let replica = Replica::memory(ReplicaId(1)).await;
        let api = Api::new(ApiOptions::new("test", RootKey::new([7; 32])), replica.clone());

        let finish = Arc::new(Semaphore::new(0));
        let second = Arc::clone(&finish);
        let hold = any(move |Extension(connection): Extension<ClientConnection>| {
            connection.0(&Holder::operators()).expect("there is room");
            let second = Arc::clone(&second);
            let parts = stream::iter(["first"]).chain(stream::once(async move {
                second.acquire().await.expect("open").forget();
                "second"
            }));
            std::future::ready(Body::from_stream(parts.map(Ok::<_, std::io::Error>)))
        });

        let client = any(async |Extension(ConnectInfo(client)): Extension<ConnectInfo<SocketAddr>>| {
            format!("client {}.", client.ip())
        });

        let server = Server::new(
            api,
            vec![quilt_kube_api::Mount {
                serves: |path| matches!(path, "/api/hold" | "/api/client"),
                router: Router::new().route("/api/hold", hold).route("/api/client", client),
            }],
        );

        let connections = Connections::new(limits, replica.pools());
        let services = Services { server, kv: None, console: None, proxies: Arc::default(), replica };
        Self { services, connections, finish, stop: watch::Sender::new(false) }
    }

    async fn connect(&self) -> Option<DuplexStream> {
        Some(self.connect_with_task().await?.0)
    }

    /// Connects, and also returns the task that serves the connection.
    async fn connect_with_task(&self) -> Option<(DuplexStream, JoinHandle<()>)> {
        let connection = self.connections.admit().await?;
        let (client, stream) = tokio::io::duplex(64 << 10);
        let services = self.services.clone();
        let stop = self.stop.subscribe();
        let builder = builder(&self.connections.limits);
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let peer = Client { address, certificate: PeerCertificate::default(), http2: false };
        let task = tokio::spawn(async move {
            if let Some(passthrough) = serve_stream(&builder, stream, services, peer, connection, stop.clone()).await {
                passthrough.serve(&builder, stop).await;
            }
        });
        Some((client, task))
    }

    async fn send(&self, text: &str) -> DuplexStream {
        let mut client = self.connect().await.expect("admitted");
        client.write_all(text.as_bytes()).await.expect("sent");
        client
    }

    /// Opens a connection that has received the first part of a response.
    async fn hold(&self) -> DuplexStream {
        let open = async || {
            let mut client = self.send("GET /api/hold HTTP/1.1\r\nhost: x\r\n\r\n").await;
            try_read_until(&mut client, "first").await?;
            Ok(client)
        };
        repeat_if_late(self.connections.limits.header, open).await
    }

    async fn http2(&self) -> (SendRequest<Body>, JoinHandle<hyper::Result<()>>) {
        let client = self.connect().await.expect("admitted");
        let builder = http2::Builder::new(TokioExecutor::new());
        let (sender, connection) = builder.handshake(TokioIo::new(client)).await.expect("a connection");
        (sender, tokio::spawn(connection))
    }
}

async fn read_until(client: &mut (impl AsyncRead + Unpin), text: &str) {
    try_read_until(client, text).await.expect("the text arrives");
}

async fn try_read_until(client: &mut (impl AsyncRead + Unpin), text: &str) -> Result<(), String> {
    let mut read = String::new();
    while !read.contains(text) {
        let mut bytes = [0; 4096];
        let length = client.read(&mut bytes).await.expect("read");
        if length == 0 {
            return Err(format!("ended after {read:?}"));
        }
        read.push_str(&String::from_utf8_lossy(&bytes[..length]));
    }

    Ok(())
}

/// Reads until the server closes the connection.
async fn read_to_end(mut client: DuplexStream) -> String {
    let mut rest = Vec::new();
    client.read_to_end(&mut rest).await.expect("an end");
    String::from_utf8_lossy(&rest).into_owned()
}

/// A client that falls silent is disconnected, wherever it stops. Deadlines do not end a response in progress.
#[tokio::test]
async fn silent_clients_are_disconnected() {
    let fixture = Fixture::start(limits()).await;
    let mut held = fixture.hold().await;

    let preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let settings = "\0\0\0\u{4}\0\0\0\0\0";
    for sent in [
        "",
        "G",
        "GET /version HTTP/1.1\r\nhost:",
        "GET /version HTTP/1.1\r\nhost: x\r\n\r\n",
        "PRI * HTT",
        preface,
        &format!("{preface}{settings}"),
    ] {
        read_to_end(fixture.send(sent).await).await;
    }

    fixture.finish.add_permits(1);
    read_until(&mut held, "second").await;
}

/// An idle HTTP/2 connection is shut down gracefully. One with a request stays.
#[tokio::test]
async fn idle_http2_connections_are_closed() {
    let fixture = Fixture::start(limits()).await;
    let get = async |path: &str| {
        let (mut sender, ended) = fixture.http2().await;
        let request = Request::builder().uri(format!("http://x{path}")).body(Body::empty()).expect("a request");
        let answer = sender.send_request(request).await.map_err(|error| format!("no answer: {error}"))?;
        Ok((answer, sender, ended))
    };
    let (held, _holding, _) = repeat_if_late(SHORT, async || get("/api/hold").await).await;

    let fall_idle = async || {
        let (answer, _idle, ended) = repeat_if_late(SHORT, async || get("/version").await).await;
        assert_eq!(answer.status(), StatusCode::OK);
        drop(answer);
        ended.await.expect("no panic").map_err(|error| format!("no graceful shutdown: {error}"))
    };
    repeat_if_late(CLOSE_TIMEOUT, fall_idle).await;

    fixture.finish.add_permits(1);
    let body = axum::body::to_bytes(Body::new(held.into_body()), 100).await.expect("all of it");
    assert_eq!(body, "firstsecond");
}

#[tokio::test]
async fn head_over_http2_gets_the_length_but_not_the_body() {
    let fixture = Fixture::start(patient_limits()).await;
    let (mut sender, _connection) = fixture.http2().await;

    for path in ["/version", "/api/client", "/apis/unknown"] {
        let mut exchange = async |method| {
            let request = Request::builder().method(method).uri(format!("http://x{path}")).body(Body::empty());
            let (parts, body) = sender.send_request(request.expect("a request")).await.expect("an answer").into_parts();
            (parts, axum::body::to_bytes(Body::new(body), usize::MAX).await.expect("a clean end"))
        };

        let (head, body) = exchange(Method::HEAD).await;
        assert_eq!(body, "", "{path}");
        assert_ne!(head.headers[CONTENT_LENGTH], "0", "{path}");
        assert_ne!(exchange(Method::GET).await.1, "", "{path}");
    }
}

/// At the limit, a new connection replaces the one that has been idle the longest. If all are busy, it is refused.
#[tokio::test]
async fn idle_connections_are_closed_for_new_ones() {
    let long = Duration::from_secs(3600);
    let fixture = Fixture::start(ConnectionLimits { connections: 2, header: long, idle: long, ..limits() }).await;
    let mut held = fixture.hold().await;
    let idle = fixture.send("G").await;
    let mut second = fixture.hold().await;

    assert_eq!(read_to_end(idle).await, "");
    assert!(fixture.connect().await.is_none(), "all are busy");

    fixture.finish.add_permits(2);
    read_until(&mut held, "second").await;
    read_until(&mut second, "second").await;
}

/// Connections that have never sent a request have their own, lower limit on their number, which does not affect the
/// other connections.
#[tokio::test]
async fn unused_connections_are_closed_for_new_ones() {
    let long = Duration::from_secs(3600);
    let fixture = Fixture::start(ConnectionLimits { unused: 2, header: long, idle: long, ..limits() }).await;
    let request = "GET /version HTTP/1.1\r\nhost: x\r\n\r\n";
    let mut used = fixture.send(request).await;
    read_until(&mut used, "gitVersion").await;

    let oldest = fixture.send("G").await;
    let newer = [fixture.send("").await, fixture.send("").await];
    assert_eq!(read_to_end(oldest).await, "");

    for mut client in newer.into_iter().chain([used]) {
        client.write_all(request.as_bytes()).await.expect("open");
        read_until(&mut client, "gitVersion").await;
    }
}

/// Hundreds of clients that send their requests slowly do not lock out other clients.
#[tokio::test]
async fn slow_clients_keep_nobody_out() {
    let long = Duration::from_secs(3600);
    let fixture = Fixture::start(ConnectionLimits { connections: 100, header: long, idle: long, ..limits() }).await;

    let mut slow = Vec::new();
    for number in 0..400 {
        let part = ["", "G", "GET /version HTTP/1.1\r\n", "POST /api/v1/namespaces HTTP/1.1\r\nhost:"][number % 4];
        slow.push(fixture.send(part).await);
        if number % 20 == 0 {
            let answer = fixture.send("GET /version HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await;
            assert!(read_to_end(answer).await.starts_with("HTTP/1.1 200 OK"), "after {number} slow clients");
        }
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("short").to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Returns the bytes with which a client begins an HTTP/2 connection.
fn start() -> Vec<u8> {
    [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(4, 0, 0, &[])].concat()
}

/// Reads an HTTP/2 connection to its end, and returns the error code of the server's GOAWAY frame.
async fn goaway(mut client: DuplexStream) -> Option<u32> {
    let mut received = Vec::new();
    let all = client.read_to_end(&mut received);
    tokio::time::timeout(Duration::from_secs(20), all).await.expect("an end in time").expect("an end");

    let mut rest = received.as_slice();
    let mut code = None;
    while rest.len() >= 9 {
        let length = u32::from_be_bytes([0, rest[0], rest[1], rest[2]]) as usize;
        if rest[3] == 7 {
            code = rest[13..17].try_into().ok().map(u32::from_be_bytes);
        }
        rest = &rest[9 + length..];
    }
    code
}

/// A client that opens streams only to reset them, or never ends a header, loses its connection. Others are served.
#[tokio::test]
async fn floods_of_frames_end_their_connection() {
    const ENHANCE_YOUR_CALM: u32 = 11;
    /// `GET http://x/`, in HPACK.
    const HEADER: [u8; 6] = [0x82, 0x86, 0x84, 0x01, 0x01, b'x'];
    let long = Duration::from_secs(3600);
    let fixture = Fixture::start(ConnectionLimits { header: long, idle: long, ..limits() }).await;

    let resets = (0..1_000).flat_map(|number| {
        let stream = 2 * number + 1;
        [frame(1, 0x5, stream, &HEADER), frame(3, 0, stream, &8_u32.to_be_bytes())].concat()
    });
    let endless = frame(1, 0x1, 1, &HEADER).into_iter().chain((0..1_000).flat_map(|_| frame(9, 0, 1, &[])));

    for flood in [resets.collect::<Vec<u8>>(), endless.collect()] {
        let mut client = fixture.connect().await.expect("admitted");
        // Ignore a write error: the server may close the connection before it has read the whole flood.
        let _ = client.write_all(&[start(), flood].concat()).await;
        assert_eq!(goaway(client).await, Some(ENHANCE_YOUR_CALM));

        let (mut other, _) = fixture.http2().await;
        let request = Request::builder().uri("http://x/version").body(Body::empty()).expect("a request");
        assert_eq!(other.send_request(request).await.expect("an answer").status(), StatusCode::OK);
    }
}

/// The server responds before the request has ended, and then resets the stream. The reset is queued behind the
/// response, which the client does not read. A debug assertion of h2 panics if the client leaves then, so the
/// workspace's `Cargo.toml` turns h2's debug assertions off.
#[tokio::test]
async fn a_client_can_leave_before_it_has_read_an_early_response() {
    const WINDOW_OF_8_BYTES: [u8; 6] = [0, 4, 0, 0, 0, 8];
    /// `GET http://x/`, in HPACK.
    const HEADER: [u8; 6] = [0x82, 0x86, 0x84, 0x01, 0x01, b'x'];
    let long = Duration::from_secs(3600);
    let fixture = Fixture::start(ConnectionLimits { header: long, idle: long, ..limits() }).await;
    let (mut client, task) = fixture.connect_with_task().await.expect("admitted");

    let request = [start(), frame(4, 0, 0, &WINDOW_OF_8_BYTES), frame(1, 0x4, 1, &HEADER)];
    client.write_all(&request.concat()).await.expect("sent");
    read_until(&mut client, "{\"").await;

    drop(client);
    task.await.expect("no panic");
}

/// Writes until the server has accepted nothing for many turns of the runtime, which must have a single thread. Returns
/// the number of bytes that are left.
async fn write_until_blocked(client: &mut DuplexStream, mut bytes: &[u8]) -> usize {
    let mut idle_turns = 0;
    while !bytes.is_empty() && idle_turns < 1_000 {
        match client.write(bytes).now_or_never() {
            Some(Ok(length)) => {
                bytes = &bytes[length..];
                idle_turns = 0;
            }
            Some(Err(_closed)) => break,
            None => idle_turns += 1,
        }
        tokio::task::yield_now().await;
    }

    bytes.len()
}

/// A client floods the server with PING or SETTINGS frames and reads none of the acknowledgements. The server stops
/// reading from it, long before any deadline.
#[tokio::test]
async fn unread_answers_stop_a_flood() {
    let long = Duration::from_secs(3600);
    let fixture = Fixture::start(ConnectionLimits { header: long, idle: long, ..limits() }).await;
    for (what, ask) in [("pings", frame(6, 0, 0, &[7; 8])), ("settings", frame(4, 0, 0, &[]))] {
        let mut client = fixture.connect().await.expect("admitted");
        let flood = [start(), ask.repeat(200_000)].concat();
        assert_ne!(write_until_blocked(&mut client, &flood).await, 0, "all {what} were read");
    }
}

/// A client that sends PING or SETTINGS frames and reads none of the acknowledgements is disconnected.
#[tokio::test]
async fn unread_answers_end_a_flood() {
    let fixture = Fixture::start(limits()).await;
    for (what, ask) in [("pings", frame(6, 0, 0, &[7; 8])), ("settings", frame(4, 0, 0, &[]))] {
        let mut client = fixture.connect().await.expect("admitted");
        let flood = [start(), ask.repeat(200_000)].concat();
        assert!(client.write_all(&flood).await.is_err(), "all {what} were read");
    }
}

/// A request with a header above the limit is refused with a response that names the limit. The connection stays
/// usable.
#[tokio::test]
async fn large_headers_are_refused() {
    let long = Duration::from_secs(3600);
    let fixture = Fixture::start(ConnectionLimits { header: long, idle: long, ..limits() }).await;
    let (mut sender, _) = fixture.http2().await;
    let fields = |count: usize, length: usize| {
        let mut request = Request::builder().uri("http://x/version");
        for field in 0..count {
            request = request.header(format!("x-field-{field}"), "v".repeat(length));
        }
        request.body(Body::empty()).expect("a request")
    };

    for (count, length, status) in
        [(1, 900 << 10, 200), (2_000, 10, 200), (1, 1 << 20, 431), (1_500, 1 << 10, 431), (1, 10, 200)]
    {
        let answer = sender.send_request(fields(count, length)).await.expect("an answer on the same connection");
        assert_eq!(answer.status().as_u16(), status, "{count} fields of {length} bytes");
        let body = axum::body::to_bytes(Body::new(answer.into_body()), 1 << 20).await.expect("a body");
        let text = String::from_utf8_lossy(&body);
        assert_eq!(text.contains("limit of 1048576 bytes"), status == 431, "{text}");
    }

    for (count, length, status) in [(1, 900 << 10, "200 OK"), (1_900, 10, "200 OK"), (1, 1 << 20, "431 ")] {
        let mut head = "GET /version HTTP/1.1\r\nhost: x\r\nconnection: close\r\n".to_owned();
        for field in 0..count {
            head.push_str(&format!("x-field-{field}: {}\r\n", "v".repeat(length)));
        }
        let answer = read_to_end(fixture.send(&format!("{head}\r\n")).await).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{answer}");
        assert_eq!(answer.contains("limit of 1048576 bytes"), status == "431 ", "{answer}");
    }
}

const PASSTHROUGH: &str = "GET /api/agent/passthrough HTTP/1.1\r\nhost: x\r\nconnection: upgrade\r\n";

/// A listener all of whose connections come from a trusted proxy.
struct BehindProxy {
    fixture: Fixture,
    connector: TlsConnector,
}

impl BehindProxy {
    async fn start(limits: ConnectionLimits) -> Self {
        let authority = Authority::create("a CA").expect("a CA");
        let pair = authority.issue(identity::serving_subject("replica", ["localhost".to_owned()].into()));
        let acceptor = identity::acceptor(LiveCertificate::new(&pair.expect("issued")).expect("valid"));
        let roots = http::certificates(&authority.pair().certificate).expect("valid");
        let connector = Arc::new(quilt_agent::replicas::tls_config(&roots, &[]).expect("valid")).into();

        let mut fixture = Fixture::start(limits).await;
        let trusted = vec!["127.0.0.1/32".parse().expect("a network")];
        fixture.services.proxies = Arc::new(Proxies { trusted, passthrough: Some(acceptor) });
        Self { fixture, connector }
    }

    /// Upgrades a new connection with these further header lines.
    async fn upgrade(&self, headers: &str) -> DuplexStream {
        let request = format!("{PASSTHROUGH}upgrade: {PASSTHROUGH_PROTOCOL}\r\n{headers}\r\n");
        let open = async || {
            let mut client = self.fixture.send(&request).await;
            try_read_until(&mut client, "101 Switching Protocols").await?;
            Ok(client)
        };
        repeat_if_late(self.fixture.connections.limits.header, open).await
    }

    async fn pass_through(&self, headers: &str) -> TlsStream<DuplexStream> {
        let name = "localhost".try_into().expect("a name");
        self.connector.connect(name, self.upgrade(headers).await).await.expect("a handshake")
    }
}

fn patient_limits() -> ConnectionLimits {
    let long = Duration::from_secs(3600);
    ConnectionLimits { handshake: long, header: long, idle: long, ..limits() }
}

/// Inside a passthrough no header is a proxy's, even if the client's address is that of a trusted proxy.
#[tokio::test]
async fn a_passthrough_keeps_its_address_and_contains_no_other() {
    let proxy = BehindProxy::start(patient_limits()).await;

    for (headers, expected) in [("x-forwarded-for: 192.0.2.1\r\n", "client 192.0.2.1."), ("", "client 127.0.0.1.")] {
        let mut client = proxy.pass_through(headers).await;
        let request = "GET /api/client HTTP/1.1\r\nhost: x\r\nx-forwarded-for: 198.51.100.7\r\n\r\n";
        client.write_all(request.as_bytes()).await.expect("sent");
        let mut response = [0; 4096];
        let length = client.read(&mut response).await.expect("read");
        let response = String::from_utf8_lossy(&response[..length]);
        assert!(response.ends_with(expected), "{response}");

        let nested = format!("{PASSTHROUGH}upgrade: {PASSTHROUGH_PROTOCOL}\r\n\r\n");
        client.write_all(nested.as_bytes()).await.expect("sent");
        let mut status = [0; 10];
        client.read_exact(&mut status).await.expect("read");
        assert_eq!(&status, b"HTTP/1.1 4");
    }
}

/// A passthrough takes one slot, which it loses while it is idle and keeps while it is busy.
#[tokio::test]
async fn a_passthrough_counts_as_one_connection() {
    let proxy = BehindProxy::start(ConnectionLimits { connections: 1, ..patient_limits() }).await;
    let mut idle = proxy.pass_through("").await;

    let mut busy = proxy.pass_through("").await;
    let _closed_either_way = idle.read_to_end(&mut Vec::new()).await;
    busy.write_all(b"GET /api/hold HTTP/1.1\r\nhost: x\r\n\r\n").await.expect("sent");
    read_until(&mut busy, "first").await;

    assert!(proxy.fixture.connect().await.is_none(), "all are busy");
}

#[tokio::test]
async fn a_silent_passthrough_ends_at_its_deadline_and_at_a_shutdown() {
    let hasty = BehindProxy::start(ConnectionLimits { handshake: SHORT, ..patient_limits() }).await;
    read_to_end(hasty.upgrade("").await).await;

    let proxy = BehindProxy::start(patient_limits()).await;
    let before_handshake = proxy.upgrade("").await;
    let mut after_handshake = proxy.pass_through("").await;
    proxy.fixture.stop.send_replace(true);

    read_to_end(before_handshake).await;
    let _closed_either_way = after_handshake.read_to_end(&mut Vec::new()).await;
}
