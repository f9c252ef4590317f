//! Tests connections to containers through the control plane, with a node that switches to another protocol and echoes
//! everything. [`kubelet`] tests the WebSocket protocols that the control plane translates to SPDY for kubelets.

mod kubelet;

use std::time::Duration;

use axum::body::Body;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use quilt_kube_api::PeerCertificate;
use quilt_kube_api::authn::Digest;
use quilt_proto::{Key, Op, Txn};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use crate::forms::decode_event;
use crate::logs::{Pair, announce, endpoint, plane};
use crate::support::{ADMIN, CONFIG_MAPS, PODS, Plane, TENANT, config_map};

/// Answers an upgrade request as the node. The connection first carries a line that describes the request, and then
/// echoes what it receives.
pub(crate) fn echo(request: Request<hyper::body::Incoming>) -> Response<Body> {
    let names = |headers: &HeaderMap| headers.keys().map(|name| name.as_str().to_owned()).collect::<Vec<_>>().join(" ");
    let first = format!("{} {} {}\n", request.method(), request.uri(), names(request.headers()));
    tokio::spawn(async move {
        let mut stream = TokioIo::new(hyper::upgrade::on(request).await.expect("the connection is upgraded"));
        stream.write_all(first.as_bytes()).await.expect("sent");
        let (mut from, mut to) = tokio::io::split(stream);
        tokio::io::copy(&mut from, &mut to).await.is_ok()
    });

    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    for (name, value) in [("connection", "Upgrade"), ("upgrade", "echo"), ("sec-websocket-protocol", "one")] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Opens a connection to the control plane and sends a request for the protocol `echo`. Returns the header of the
/// response.
async fn ask(plane: &Plane, method: Method, path: &str, key: &str) -> (String, DuplexStream) {
    ask_with(plane, method, path, &format!("x-api-key: {key}\r\nupgrade: echo")).await
}

async fn ask_with(plane: &Plane, method: Method, path: &str, headers: &str) -> (String, DuplexStream) {
    let (mut client, connection) = tokio::io::duplex(64 << 10);
    let server = plane.server.clone();
    tokio::spawn(async move { server.serve_connection(connection, PeerCertificate(None)).await.is_ok() });

    let request = format!("{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: upgrade\r\n{headers}\r\n\r\n");
    client.write_all(request.as_bytes()).await.expect("sent");

    let mut header = Vec::new();
    while !header.ends_with(b"\r\n\r\n") {
        header.push(client.read_u8().await.expect("a header"));
    }
    (String::from_utf8(header).expect("text"), client)
}

async fn line(client: &mut DuplexStream) -> String {
    let mut line = Vec::new();
    while !line.ends_with(b"\n") {
        line.push(client.read_u8().await.expect("a line"));
    }
    String::from_utf8(line).expect("text")
}

/// Both sides see each other's bytes. The node gets the options under the names that kubelets have for them, with the uid
/// of the Pod, and no credential.
#[tokio::test]
async fn bytes_pass_between_client_and_node() {
    let node = Pair::new();
    let control_plane = Pair::new();
    let plane = plane(Some(control_plane.credential())).await;
    announce(&plane, endpoint(&node, &control_plane).await, &node.sha256()).await;
    let uid = plane.get(&format!("{PODS}/p")).await.expect(200)["metadata"]["uid"].as_str().expect("a uid").to_owned();

    let exec =
        format!("{PODS}/p/exec?command=sh&command=-c&command=a%20%26%20b&command=&stdin=true&stdout=1&tty=false");
    for (method, path, asked) in [
        (
            Method::GET,
            exec,
            format!("/exec/default/p/{uid}/main?input=1&output=1&command=sh&command=-c&command=a+%26+b&command="),
        ),
        (Method::POST, format!("{PODS}/p/attach?stdout=true"), format!("/attach/default/p/{uid}/main?output=1")),
        (Method::POST, format!("{PODS}/p/portforward"), format!("/portForward/default/p/{uid}")),
    ] {
        let (header, mut client) = ask(&plane, method.clone(), &path, ADMIN).await;
        assert!(header.starts_with("HTTP/1.1 101 "), "{header}");
        assert!(header.contains("sec-websocket-protocol: one\r\n"), "{header}");

        let first = line(&mut client).await;
        assert!(first.starts_with(&format!("{method} {asked} ")), "{first}");
        assert!(!first.contains("x-api-key"), "{first}");

        client.write_all(b"hello\n").await.expect("sent");
        assert_eq!(line(&mut client).await, "hello\n");
    }
}

/// A connection ends as soon as the credential of its client is revoked.
#[tokio::test]
async fn connections_end_with_credentials() {
    let node = Pair::new();
    let control_plane = Pair::new();
    let plane = plane(Some(control_plane.credential())).await;
    announce(&plane, endpoint(&node, &control_plane).await, &node.sha256()).await;
    let key = Key::new("", "quilt.sh", "credentials", "", Digest::from_plain("qa_second").as_str()).expect("a key");
    let store = async |op: Op| {
        let stored = plane.replica.propose(Txn::new(Vec::new(), vec![op]), Duration::from_secs(10));
        stored.await.expect("stored");
    };
    store(Op::put(&key, json!({"kind": "admin"}).to_string())).await;

    let path = format!("{PODS}/p/exec?command=a&stdout=1");
    let (header, mut client) = ask(&plane, Method::GET, &path, "qa_second").await;
    assert!(header.starts_with("HTTP/1.1 101 "), "{header}");
    line(&mut client).await;

    store(Op::delete(&key)).await;
    let end = tokio::time::timeout(Duration::from_secs(20), client.read_u8()).await.expect("an end in time");
    assert!(end.is_err());
}

/// Invalid requests are refused before a node is asked, and so are requests without an upgrade.
#[tokio::test]
async fn refusals() {
    let plane = plane(None).await;
    for (path, code, message) in [
        ("none/exec", 404, "not found"),
        ("p/exec?container=other", 400, "container other is not valid for pod p"),
        ("p/exec?stdin=maybe", 400, "stdin"),
    ] {
        let answer = plane.get(&format!("{PODS}/{path}")).await.expect(code);
        assert!(answer["message"].as_str().is_some_and(|text| text.contains(message)), "{answer}");
    }

    let node = Pair::new();
    let control_plane = Pair::new();
    announce(&plane, endpoint(&node, &control_plane).await, &node.sha256()).await;
    let plain = plane.post(&format!("{PODS}/p/exec?command=a"), &json!({})).await.refusal(400, "BadRequest");
    assert_eq!(plain["message"], "Upgrade request required");

    let (header, _) = ask(&plane, Method::GET, &format!("{PODS}/p/exec"), TENANT).await;
    assert!(header.starts_with("HTTP/1.1 403 ") || header.starts_with("HTTP/1.1 404 "), "{header}");
}

/// In a watch over a WebSocket, a client that accepts only protobuf gets each event as a binary message. A client that
/// also accepts JSON gets text messages.
#[tokio::test]
async fn a_watch_over_websocket_has_protobuf_for_a_client_that_accepts_nothing_else() {
    let plane = Plane::start().await;
    let mut created = Vec::new();
    for name in ["a", "b"] {
        let mut object = config_map(name);
        object["metadata"]["labels"] = json!({"watched": "yes"});
        created.push(plane.post(CONFIG_MAPS, &object).await.expect(201));
    }

    let open = async |accept: &str| {
        let headers = format!(
            "x-api-key: {ADMIN}\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
             sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\naccept: {accept}"
        );
        let path = format!("{CONFIG_MAPS}?watch=true&labelSelector=watched");
        let (header, client) = ask_with(&plane, Method::GET, &path, &headers).await;
        assert!(header.starts_with("HTTP/1.1 101 "), "{header}");
        client
    };

    let mut client = open("application/vnd.kubernetes.protobuf").await;
    for object in created {
        let message = kubelet::receive(&mut client).await.expect("a message");
        assert_eq!(decode_event(&message), (b"ADDED".to_vec(), object));
    }

    let mut client = open("application/vnd.kubernetes.protobuf, application/json").await;
    assert_eq!(client.read_u8().await.expect("a frame"), 0x81, "a whole text message");
}
