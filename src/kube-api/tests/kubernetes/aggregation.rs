//! Tests aggregated APIs and the subresource `proxy`. The server behind them runs in the process of the tests, on
//! loopback.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use futures::StreamExt;
use http::{Method, Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use quilt_kube_api::{ApiOptions, PeerCertificate, RootKey};
use rustls::pki_types::PrivatePkcs8KeyDer;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::custom::MERGE;
use crate::support::{ADMIN, PODS, Plane, TENANT, pod};

const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const THINGS: &str = "/apis/example.com/v1/namespaces/default/things";
const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// Acts as the aggregated server. Depending on the request, it answers with a watch that never ends, a redirect or a
/// connection upgrade. Any other request gets JSON that reports the URI and the identity headers that have arrived, and
/// that also serves as a discovery document.
async fn answer(mut request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
    let uri = request.uri().to_string();
    let response = Response::builder();
    let response = if request.headers().contains_key("upgrade") {
        let upgrade = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let (mut input, mut output) = tokio::io::split(TokioIo::new(upgrade.await.expect("switches")));
            let _ = tokio::io::copy(&mut input, &mut output).await;
        });
        response.status(101).header("connection", "upgrade").header("upgrade", "echo").body(Body::empty())
    } else if uri.ends_with("watch=1") {
        let first = futures::stream::iter([Ok::<_, Infallible>("{\"type\": \"ADDED\"}\n")]);
        response.body(Body::from_stream(first.chain(futures::stream::pending())))
    } else if uri.ends_with("/moved") {
        response.status(302).header("location", "/new").body(Body::empty())
    } else {
        let all = |name| request.headers().get_all(name).iter().map(|value| value.to_str().ok()).collect::<Vec<_>>();
        let document = json!({
            "uri": uri, "user": all("x-remote-user"), "groups": all("x-remote-group"), "secret": all("authorization"),
            "resources": [{"name": "things", "kind": "Thing", "namespaced": true, "verbs": ["list"]}],
            "paths": {"apis/example.com/v1": {"serverRelativeURL": "/openapi/v3/apis/example.com/v1?hash=1"}},
        });
        response.header("content-type", "application/json").body(Body::from(document.to_string()))
    };
    Ok(response.expect("a response"))
}

struct Setup {
    plane: Plane,
    port: u16,
    _tasks: JoinSet<()>,
}

impl Setup {
    async fn start() -> Self {
        let generated = rcgen::generate_simple_self_signed(vec!["server".to_owned()]).expect("a certificate");
        let key = PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
        let config = rustls::ServerConfig::builder_with_provider(Arc::new(quilt_tls::crypto_provider()))
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_no_client_auth()
            .with_single_cert(vec![generated.cert.der().clone()], key.into());
        let acceptor = TlsAcceptor::from(Arc::new(config.expect("a certificate")));

        let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
        let address = listener.local_addr().expect("an address");
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let accepted = acceptor.accept(stream);
                tokio::spawn(async move {
                    let Ok(stream) = accepted.await else { return };
                    let server = hyper::server::conn::http1::Builder::new();
                    let service = hyper::service::service_fn(answer);
                    let _ = server.serve_connection(TokioIo::new(stream), service).with_upgrades().await;
                });
            }
        });

        let mut options = ApiOptions::new("test", RootKey::new([7; 32]));
        options.webhook_allow = vec![format!("localhost:{}", address.port()).parse().expect("a host and a port")];
        options.node_allow = vec![address.ip().into()];
        let plane = Box::pin(Plane::start_with(options)).await;
        let writer = Arc::clone(&plane.server.api().writer);
        tasks.spawn(quilt_kube_api::leader::api_services::run(writer, std::future::pending()));

        Self { plane, port: address.port(), _tasks: tasks }
    }

    async fn register(&self, group: &str, version: &str) {
        let service = json!({"namespace": "default", "name": "server", "port": self.port});
        let spec = json!({"group": group, "version": version, "groupPriorityMinimum": 100, "versionPriority": 100,
            "service": service, "insecureSkipTLSVerify": true});
        let object = json!({"metadata": {"name": format!("{version}.{group}")}, "spec": spec});
        self.plane.post(API_SERVICES, &object).await.expect(201);
    }

    async fn add_service(&self) {
        let spec = json!({"type": "ExternalName", "externalName": "localhost"});
        self.plane.post(SERVICES, &json!({"metadata": {"name": "server"}, "spec": spec})).await.expect(201);
    }

    async fn wait_for(&self, name: &str, reason: &str) {
        let mut watch = self.plane.watch(&format!("{API_SERVICES}?watch=1&fieldSelector=metadata.name={name}")).await;
        while watch.next().await.expect("an event")["object"]["status"]["conditions"][0]["reason"] != reason {}
    }

    /// Returns the version of `example.com` in aggregated discovery.
    async fn discovered(&self) -> Value {
        let list = self.plane.get_as("/apis", AGGREGATED).await.expect(200);
        let mut groups = list["items"].as_array().expect("groups").iter();
        groups.find(|group| group["metadata"]["name"] == "example.com").expect("listed")["versions"][0].clone()
    }
}

#[tokio::test]
async fn an_api_service_gets_requests_while_it_is_available() {
    let setup = Setup::start().await;
    let plane = &setup.plane;
    let metrics = "/apis/metrics.k8s.io/v1beta1";
    setup.register("example.com", "v1").await;
    setup.register("metrics.k8s.io", "v1beta1").await;
    setup.wait_for("v1.example.com", "ServiceNotFound").await;

    plane.get(THINGS).await.refusal(503, "ServiceUnavailable");
    assert_eq!(setup.discovered().await, json!({"version": "v1", "freshness": "Stale"}));
    assert_eq!(plane.get(metrics).await.expect(200)["resources"][0]["name"], "nodes", "the built-in one");

    setup.add_service().await;
    setup.wait_for("v1.example.com", "Passed").await;
    setup.wait_for("v1beta1.metrics.k8s.io", "Passed").await;
    assert_eq!(plane.get(metrics).await.expect(200)["uri"], metrics);
    assert_eq!(setup.discovered().await["resources"][0]["resource"], "things");
    assert_eq!(plane.get("/apis/example.com").await.expect(200)["preferredVersion"]["version"], "v1");

    let index = plane.get("/openapi/v3").await.expect(200);
    let url = index["paths"]["apis/example.com/v1"]["serverRelativeURL"].as_str().expect("listed");
    assert_eq!(plane.get(url).await.expect(200)["uri"], "/openapi/v3/apis/example.com/v1");

    let ask = |path: &str, name: &str, value: &str| {
        plane.call(Plane::request(Method::GET, path).header(name, value).body(Body::empty()).expect("a request"))
    };
    let seen = ask(&format!("/clusters/default{THINGS}?limit=1"), "x-remote-group", "forged").await.expect(200);
    assert_eq!(seen["uri"], json!(format!("{THINGS}?limit=1")));
    assert_eq!(seen["user"], json!(["quilt:admin"]));
    assert!(seen["secret"] == json!([]), "{seen}");
    assert!(!seen["groups"].to_string().contains("forged"), "{seen}");

    ask(THINGS, "impersonate-user", "ann").await.refusal(403, "Forbidden");
    let stranger =
        Request::get(format!("/clusters/default{THINGS}")).header("authorization", format!("Bearer {TENANT}"));
    assert_eq!(plane.call(stranger.body(Body::empty()).expect("a request")).await.status, 404);

    for (path, status) in [("moved", 502), ("a/%2E%2e/b", 400)] {
        assert_eq!(plane.get(&format!("{THINGS}/{path}")).await.status, status, "{path}");
    }

    assert_eq!(plane.watch(&format!("{THINGS}?watch=1")).await.next().await, Some(json!({"type": "ADDED"})));

    plane.delete(&format!("{API_SERVICES}/v1.example.com"), &json!({})).await.expect(200);
    plane.get(THINGS).await.refusal(404, "NotFound");
}

#[tokio::test]
async fn the_proxy_reaches_pods() {
    let setup = Setup::start().await;
    let plane = &setup.plane;
    let port = setup.port;
    plane.post(PODS, &pod("p")).await.expect(201);
    let status = json!({"status": {"podIP": "127.0.0.1", "podIPs": [{"ip": "127.0.0.1"}]}});
    plane.patch(&format!("{PODS}/p/status"), MERGE, &status).await.expect(200);
    setup.add_service().await;

    let proxy = format!("{PODS}/https:p:{port}/proxy");
    let seen = plane.post(&format!("{proxy}/a//b/?c=%20"), &json!({})).await.expect(200);
    assert_eq!(seen["uri"], "/a//b/?c=%20");
    assert_eq!(seen["user"], json!([]));
    assert_eq!(seen["secret"], json!([]));

    for (path, location) in [("?a=b", "/?a=b"), ("/moved", "/new")] {
        assert_eq!(plane.get(&format!("{proxy}{path}")).await.headers["location"], format!("{proxy}{location}"));
    }

    for (path, status) in [
        (format!("{PODS}/ftp:p:1"), 400),
        (format!("{PODS}/none"), 404),
        (format!("{SERVICES}/https:server:{port}"), 503),
    ] {
        assert_eq!(plane.get(&format!("{path}/proxy/")).await.status, status, "{path}");
    }

    let (mut client, connection) = tokio::io::duplex(1 << 16);
    let server = plane.server.clone();
    tokio::spawn(async move { server.serve_connection(connection, PeerCertificate::default()).await });
    let head = format!(
        "GET {proxy}/ HTTP/1.1\r\nHost: api\r\nAuthorization: Bearer {ADMIN}\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n"
    );
    client.write_all(head.as_bytes()).await.expect("sent");

    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(client.read_u8().await.expect("a response"));
    }
    assert!(head.starts_with(b"HTTP/1.1 101"), "{}", String::from_utf8_lossy(&head));

    client.write_u8(7).await.expect("sent");
    assert_eq!(client.read_u8().await.expect("the echo"), 7);
}
