//! Tests the *gateway*, a proxy that relays TLS connections to a replica of the control plane. The tests run it without
//! an agent, as `quiltd proxy` does.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quilt_agent::gateway::Gateway;
use quilt_agent::replicas::{Discovery, PROBE_TIMEOUT, Replicas, http_client, tls_config};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::support::{FakeControlPlane, Fault, LIMIT};

/// Starts a gateway that is given the first replica and learns the others. Returns its address and its task.
async fn start_gateway(plane: &FakeControlPlane, idle_timeout: Option<Duration>) -> (SocketAddr, JoinHandle<()>) {
    let members = plane.servers.iter().enumerate().map(|(id, server)| format!("{id}={}", server.address));
    plane.change(|state| state.replicas = Some(members.collect::<Vec<_>>().join(",")));

    let http = http_client(std::slice::from_ref(plane.authority.der()), &[]).expect("a client");
    let given = vec![format!("https://{}", plane.servers[0].address)];
    let replicas = Replicas::new(given, http, Discovery::On(None), PROBE_TIMEOUT);

    let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let address = listener.local_addr().expect("bound");
    let gateway = Gateway { listener, replicas, name: "test".to_owned(), idle_timeout };
    (address, tokio::spawn(gateway.serve()))
}

/// Connects through the gateway. Returns the connection and the number of the replica that it leads to.
async fn connect(plane: &FakeControlPlane, gateway: SocketAddr) -> (TlsStream<TcpStream>, usize) {
    let config = tls_config(std::slice::from_ref(plane.authority.der()), &[]).expect("a configuration");
    let stream = TcpStream::connect(gateway).await.expect("connects");
    let mut stream = TlsConnector::from(Arc::new(config)).connect(gateway.ip().into(), stream).await.expect("TLS");
    let replica = ask(plane, &mut stream).await;
    (stream, replica)
}

/// Sends a request, and returns the number of the replica that has answered it.
async fn ask(plane: &FakeControlPlane, stream: &mut TlsStream<TcpStream>) -> usize {
    stream.write_all(b"GET /api HTTP/1.1\r\nhost: x\r\n\r\n").await.expect("sends");
    while timeout(LIMIT, stream.read_u8()).await.expect("in time").expect("a response") != b'}' {}
    plane.state(|state| state.requests.last().expect("received").0)
}

/// The gateway closes the connection to a replica that dies, hangs or is not ready. The next connection leads to
/// another replica.
#[tokio::test]
async fn clients_are_moved_away_from_a_failed_replica() {
    for fault in [None, Some(Fault::Silent), Some(Fault::Status(500))] {
        let plane = FakeControlPlane::start(2).await;
        let (gateway, _task) = start_gateway(&plane, None).await;
        let (mut stream, replica) = connect(&plane, gateway).await;
        assert_eq!(replica, 0);

        match fault {
            Some(fault) => plane.servers[0].set(fault),
            None => plane.servers[0].kill(),
        }
        timeout(LIMIT, stream.read_u8()).await.expect("it is closed").expect_err("without data");
        assert_eq!(connect(&plane, gateway).await.1, 1, "{fault:?}");
    }
}

/// If the replica in use hangs, a new connection goes to another replica without waiting until the gateway has detected
/// the hang.
#[tokio::test]
async fn a_replica_that_only_accepts_is_skipped() {
    let plane = FakeControlPlane::start(2).await;
    let (gateway, _task) = start_gateway(&plane, None).await;
    drop(connect(&plane, gateway).await);

    plane.servers[0].set(Fault::Silent);
    assert_eq!(connect(&plane, gateway).await.1, 1);
}

/// If no replica is ready, clients get the response of any replica that responds.
#[tokio::test]
async fn without_a_ready_replica_any_is_used() {
    let plane = FakeControlPlane::start(2).await;
    let (gateway, _task) = start_gateway(&plane, None).await;
    drop(connect(&plane, gateway).await);

    plane.servers[0].kill();
    plane.servers[1].set(Fault::Status(503));
    assert_eq!(connect(&plane, gateway).await.1, 1);
}

/// An open connection without traffic keeps the gateway running for longer than its idle timeout. The gateway ends
/// after that connection is closed.
#[tokio::test]
async fn the_gateway_ends_when_it_is_idle() {
    let plane = FakeControlPlane::start(1).await;
    let (gateway, task) = start_gateway(&plane, Some(Duration::from_secs(1))).await;
    let (mut stream, _) = connect(&plane, gateway).await;

    plane.until("the probes of two seconds", |state| (state.probes > 4).then_some(())).await;
    assert_eq!(ask(&plane, &mut stream).await, 0);

    drop(stream);
    timeout(LIMIT, task).await.expect("it ends").expect("no panic");
}

#[tokio::test]
async fn a_request_without_tls_reaches_no_replica() {
    let plane = FakeControlPlane::start(1).await;
    let (gateway, _task) = start_gateway(&plane, None).await;
    let _already_installed = quilt_tls::crypto_provider().install_default();
    let client = reqwest::Client::builder().tls_certs_only([]).no_proxy().build().expect("a client");

    let response = client.post(format!("http://{gateway}/api")).body("{}").send().await.expect("a response");

    assert_eq!(response.status(), 400);
    assert_eq!(response.headers()["x-quilt-gateway"], "test");
    assert!(plane.state(|state| state.requests.is_empty()));
}
