//! Tests requests whose bodies are large, arrive slowly, or are not read because the request is refused.

use std::sync::mpsc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream;
use http::{Method, Request, Version};
use quilt_kube_api::authn::Digest;
use quilt_kube_api::{ApiOptions, BodyLimits, PeerCertificate, RootKey};
use quilt_proto::{Key, Op, Txn};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::{ADMIN, CONFIG_MAPS, PODS, Plane, TENANT, config_map};

fn options() -> ApiOptions {
    ApiOptions::new("test", RootKey::new([7; 32]))
}

/// Returns a body that never sends anything.
fn stalled() -> Body {
    Body::from_stream(stream::pending::<Result<Bytes, std::io::Error>>())
}

/// A request without a valid credential or without permission is refused before its body is read.
#[tokio::test]
async fn unauthorized_requests_are_refused_before_their_body() {
    let plane = Plane::start().await;
    let object = format!("{CONFIG_MAPS}/a");
    let cases = [
        (Method::POST, CONFIG_MAPS.to_owned(), "nonsense", 401),
        (Method::PUT, object.clone(), "nonsense", 401),
        (Method::PATCH, object.clone(), "nonsense", 401),
        (Method::DELETE, object.clone(), "nonsense", 401),
        (Method::DELETE, CONFIG_MAPS.to_owned(), "nonsense", 401),
        (Method::POST, format!("{PODS}/a/binding"), "nonsense", 401),
        (Method::PUT, format!("{PODS}/a/status"), "nonsense", 401),
        (Method::POST, "/clusters/c1/api/v1/namespaces".to_owned(), "nonsense", 401),
        (Method::POST, CONFIG_MAPS.to_owned(), TENANT, 403),
    ];

    for (method, path, token, status) in cases {
        let request = Request::builder()
            .method(&method)
            .uri(&path)
            .version(Version::HTTP_2)
            .header("authorization", format!("Bearer {token}"))
            .header("content-type", "application/yaml");
        let answer = plane.call(request.body(stalled()).expect("a request")).await;
        assert_eq!(answer.status, status, "{method} {path}: {}", answer.body);
    }
}

/// A write whose credential is revoked while its body arrives is refused and has no effect.
#[tokio::test]
async fn credentials_are_still_valid_after_the_body() {
    let plane = Plane::start().await;
    let replica = plane.replica.clone();
    let body = stream::once(async move {
        let key = Key::new("", "quilt.sh", "credentials", "", Digest::from_plain(ADMIN).as_str()).expect("a key");
        let revoke = Txn::new(Vec::new(), vec![Op::delete(&key)]);
        replica.propose(revoke, Duration::from_secs(10)).await.expect("revoked");
        Ok::<_, std::io::Error>(Bytes::from(config_map("late").to_string()))
    });

    plane
        .with_body(Method::POST, CONFIG_MAPS, "application/json", Body::from_stream(body))
        .await
        .refusal(401, "Unauthorized");

    let late = Key::new("default", "", "configmaps", "default", "late").expect("a key");
    assert!(plane.replica.own_view().get(&late).expect("read").is_none());
}

/// An authorized request whose body stalls gets a 408 whose message states the time limits for bodies.
#[tokio::test]
async fn stalled_bodies_time_out() {
    let bodies = BodyLimits { pause: Duration::from_millis(20), ..BodyLimits::default() };
    let plane = Plane::start_with(ApiOptions { bodies, ..options() }).await;

    let begun = stream::iter([Ok::<_, std::io::Error>(Bytes::from_static(b"{"))]).chain(stream::pending());
    let request = Plane::request(Method::POST, CONFIG_MAPS).version(Version::HTTP_2);
    let answer = plane.call(request.body(Body::from_stream(begun)).expect("a request")).await;

    assert_eq!(answer.status, 408, "{}", answer.body);
    assert_eq!(answer.body["code"], 408, "{}", answer.body);
    assert!(answer.body["message"].as_str().is_some_and(|text| text.contains("60 s")), "{}", answer.body);
}

/// A client gets the response while it is still sending a body that is too large or not read.
#[tokio::test]
async fn responses_do_not_wait_for_the_whole_body() {
    let plane = Plane::start().await;
    for (token, length, status, must_close) in [
        (ADMIN, 200 << 20, "413 Payload Too Large", true),
        (ADMIN, 20 << 20, "413 ", false),
        ("x", 1 << 20, "401 ", false),
    ] {
        let (mut client, connection) = tokio::io::duplex(64 << 10);
        let server = plane.server.clone();
        tokio::spawn(async move { server.serve_connection(connection, PeerCertificate(None)).await.is_ok() });

        let head = format!(
            "POST {CONFIG_MAPS} HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {token}\r\ncontent-length: {length}\r\n\r\n{{"
        );
        client.write_all(head.as_bytes()).await.expect("sent");

        let mut answer = vec![0; 4096];
        let read = client.read(&mut answer).await.expect("answered");
        let answer = String::from_utf8_lossy(&answer[..read]).into_owned();
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{answer}");
        assert_eq!(answer.contains("connection: close"), must_close, "{answer}");
        if must_close {
            continue;
        }

        // The server reads the rest of the refused body, so the connection can be used for the next request.
        let rest = vec![b' '; length - 1];
        client.write_all(&rest).await.expect("sent");
        client.write_all(b"GET /version HTTP/1.1\r\nhost: x\r\n\r\n").await.expect("sent");
        let mut answer = vec![0; 15];
        client.read_exact(&mut answer).await.expect("answered");
        assert_eq!(String::from_utf8_lossy(&answer), "HTTP/1.1 200 OK");
    }
}

/// While all threads that parse large bodies are busy, other requests are served.
#[tokio::test]
async fn large_bodies_do_not_delay_other_requests() {
    let parsers = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().expect("threads");
    let plane = Plane::start_with(ApiOptions { parsers: Some(parsers.handle().clone()), ..options() }).await;
    let (go_on, wait) = mpsc::channel::<()>();
    parsers.spawn_blocking(move || wait.recv().is_ok());

    let mut large = config_map("large");
    large["data"]["a"] = json!("x".repeat(100 << 10));
    let posted = plane.post(CONFIG_MAPS, &large);
    tokio::pin!(posted);
    let others = async {
        plane.post(CONFIG_MAPS, &config_map("small")).await.expect(201);
        plane.get(CONFIG_MAPS).await.expect(200)
    };

    let listed = tokio::select! {
        biased;
        _ = &mut posted => panic!("parsed where connections are served"),
        listed = others => listed,
    };
    assert_eq!(listed["items"].as_array().map(Vec::len), Some(1));

    go_on.send(()).expect("waiting");
    posted.await.expect(201);
    parsers.shutdown_background();
}
