//! Tests fetching logs through the control plane.
//!
//! A node *announces* its address and the digest of its certificate in its Node object, and has to present that
//! certificate when the control plane connects.
//!
//! A node runs either a kubelet or the *agent*, which is quiltd's replacement for the kubelet. The *built-in cluster*
//! is the cluster `default`, which paths without the prefix `/clusters/{id}` address.

use std::convert::Infallible;
use std::future::ready;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::{StreamExt, stream};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use quilt_kube_api::authn::external::{ExternalFiles, ExternalLogins};
use quilt_kube_api::control_plane::{Authorities, PemPair, Roster};
use quilt_kube_api::{ApiOptions, RootKey};
use quilt_proto::{Key, Op, Txn};
use rcgen::{CertificateParams, DistinguishedName, DnType};
use rustls::RootCertStore;
use rustls::client::ResolvesClientCert;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use crate::certificates::{REQUESTS, decided, issued, request};
use crate::support::{PODS, Plane, TestResponse, pod};

/// A certificate and its private key.
pub(crate) struct Pair {
    certificate: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
}

impl Pair {
    /// Generates a self-signed certificate.
    pub(crate) fn new() -> Self {
        let generated = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).expect("a certificate");
        let key = PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
        Self { certificate: generated.cert.der().clone(), key: key.into() }
    }

    /// Generates what a kubelet uses when it is given no certificate: a certificate from a CA of its own.
    fn from_own_authority() -> Self {
        let named = |name: &str| {
            let mut params = CertificateParams::new(vec!["localhost".to_owned()]).expect("a name");
            params.distinguished_name.push(DnType::CommonName, name);
            params
        };

        let authority = rcgen::Issuer::new(named("n1-ca@1767225600"), quilt_tls::generate_key().expect("a key"));
        let key = quilt_tls::generate_key().expect("a key");
        let certificate = named("n1@1767225600").signed_by(&key, &authority).expect("a certificate");
        Self { certificate: certificate.der().clone(), key: PrivatePkcs8KeyDer::from(key.serialize_der()).into() }
    }

    /// Requests and approves a serving certificate for the kubelet of `node` in the built-in cluster.
    pub(crate) async fn issued(plane: &Plane, node: &str) -> Self {
        let key = quilt_tls::generate_key().expect("a key");
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).expect("a name");
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
        params.distinguished_name.push(DnType::CommonName, format!("system:node:{node}"));
        let request = params.serialize_request(&key).expect("a request").pem().expect("PEM");

        let request = json!({"metadata": {"name": node}, "spec": {"request": STANDARD.encode(request),
            "signerName": "kubernetes.io/kubelet-serving", "usages": ["digital signature", "server auth"]}});
        let created = plane.post(REQUESTS, &request).await.expect(201);
        let approval = format!("{REQUESTS}/{node}/approval");
        let approved = plane.put(&approval, &decided(created, "Approved")).await.expect(200);

        Self { certificate: issued(&approved), key: PrivatePkcs8KeyDer::from(key.serialize_der()).into() }
    }

    pub(crate) fn sha256(&self) -> String {
        hex::encode(ring::digest::digest(&ring::digest::SHA256, &self.certificate))
    }

    pub(crate) fn credential(&self) -> Arc<dyn ResolvesClientCert> {
        let provider = quilt_tls::crypto_provider();
        let key = CertifiedKey::from_der(vec![self.certificate.clone()], self.key.clone_key(), &provider);
        Arc::new(SingleCertAndKey::from(key.expect("the key fits")))
    }
}

/// Starts the log endpoint of a node. It only accepts the certificate of `client` and responds with the path of the
/// request, but with a 404 for the container `lost`. A log that is followed never ends.
pub(crate) async fn endpoint(own: &Pair, client: &Pair) -> SocketAddr {
    serve(own, client, |request| {
        if request.headers().contains_key("upgrade") {
            return crate::streaming::echo(request);
        }

        let path = request.uri().to_string();
        let first = format!("asked {path}\n");
        if path.contains("follow=true") {
            let parts = stream::iter([Ok::<_, std::io::Error>(first)]).chain(stream::pending());
            return respond(200, Body::from_stream(parts));
        }
        respond(if path.contains("/lost") { 404 } else { 200 }, first)
    })
    .await
}

pub(crate) fn respond(status: u16, body: impl Into<Body>) -> Response<Body> {
    Response::builder().status(status).body(body.into()).expect("a response")
}

/// Starts a server that only accepts the certificate of `client`. Each request has the subject of the client's
/// certificate as an extension.
pub(crate) async fn serve(
    own: &Pair,
    client: &Pair,
    answer: impl Fn(Request<Incoming>) -> Response<Body> + Clone + Send + 'static,
) -> SocketAddr {
    let provider = Arc::new(quilt_tls::crypto_provider());
    let mut roots = RootCertStore::empty();
    roots.add(client.certificate.clone()).expect("a root");
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider));
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_client_cert_verifier(verifier.build().expect("a verifier"))
        .with_single_cert(vec![own.certificate.clone()], own.key.clone_key())
        .expect("a certificate");
    let acceptor = TlsAcceptor::from(Arc::new(config));

    let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let address = listener.local_addr().expect("an address");

    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(stream) = acceptor.accept(stream).await else { continue };
            let answer = answer.clone();
            let shown = &stream.get_ref().1.peer_certificates().expect("a client certificate")[0];
            let subject = x509_parser::parse_x509_certificate(shown).expect("a certificate").1.subject().to_string();
            let service = hyper::service::service_fn(move |mut request: Request<Incoming>| {
                request.extensions_mut().insert(subject.clone());
                ready(Ok::<_, Infallible>(answer(request)))
            });
            let serving = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            tokio::spawn(async move { serving.with_upgrades().await.is_ok() });
        }
    });

    address
}

/// Stores the Node `n1`, which announces `address` and the certificate digest `sha256`, as the Node of an agent. With
/// an empty `sha256`, it is the Node of a kubelet and announces no digest.
pub(crate) async fn announce(plane: &Plane, address: SocketAddr, sha256: &str) {
    announce_in(plane, "default", "n1", address, sha256).await;
}

pub(crate) async fn announce_in(plane: &Plane, cluster: &str, name: &str, address: SocketAddr, sha256: &str) {
    let mut node = json!({
        "metadata": {"name": name, "uid": "u1", "creationTimestamp": "2026-01-01T00:00:00Z",
            "labels": {"quilt.sh/agent": "true"}, "annotations": {"quilt.sh/kubelet-cert-sha256": sha256}},
        "spec": {},
        "status": {"addresses": [{"type": "InternalIP", "address": address.ip().to_string()}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": address.port()}}},
    });
    if sha256.is_empty() {
        node["metadata"]["annotations"] = json!({});
        node["metadata"]["labels"] = json!({});
    }

    store(plane, &Key::new(cluster, "", "nodes", "", name).expect("a key"), &node).await;
}

async fn store(plane: &Plane, key: &Key, value: &Value) {
    let put = Op::put(key, value.to_string());
    let stored = plane.replica.propose(Txn::new(Vec::new(), vec![put]), std::time::Duration::from_secs(10));
    stored.await.expect("stored");
}

pub(crate) async fn plane(credential: Option<Arc<dyn ResolvesClientCert>>) -> Plane {
    let mut options = ApiOptions::new("test", RootKey::new([7; 32]));
    options.agent_credential = credential;
    plane_with(options).await
}

/// Starts a control plane with the Pod `p` on the node `n1`.
async fn plane_with(options: ApiOptions) -> Plane {
    let plane = Box::pin(Plane::start_with(options)).await;

    let mut bound = pod("p");
    bound["spec"]["nodeName"] = json!("n1");
    bound["spec"]["initContainers"] = json!([{"name": "lost", "image": "i"}]);
    plane.post(PODS, &bound).await.expect(201);

    plane
}

/// More requests than the operators have seats for wait for a node that never answers, and another one is still served.
#[tokio::test]
async fn a_hung_node_takes_no_seats() {
    const WAITING: usize = 100;
    let plane = plane(Some(Pair::new().credential())).await;
    let hung = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    announce(&plane, hung.local_addr().expect("an address"), &Pair::new().sha256()).await;

    let path = format!("{PODS}/p/log");
    let logs = futures::future::select_all((0..WAITING).map(|_| Box::pin(plane.get(&path))));
    let get_meanwhile = async {
        let connections: Vec<_> = stream::iter(0..WAITING).then(|_| hung.accept()).collect().await;
        (plane.get(&format!("{PODS}/p")).await, connections)
    };

    tokio::select! {
        (log, ..) = logs => panic!("a request for the log has ended first, with {}", log.status),
        (pod, _connections) = get_meanwhile => assert_eq!(pod.status, 200),
    }
}

/// The node gets all parameters over a connection with mutual authentication, and the client gets its response as plain
/// text. A container that the node does not have is a 404.
#[tokio::test]
async fn logs_come_from_the_node() {
    let node = Pair::new();
    let control_plane = Pair::new();
    let plane = plane(Some(control_plane.credential())).await;
    announce(&plane, endpoint(&node, &control_plane).await, &node.sha256()).await;

    let answer = plane.get(&format!("{PODS}/p/log")).await;
    let asked = String::from_utf8_lossy(&answer.bytes).into_owned();
    assert_eq!(answer.status, 200, "{asked}");
    let (path, uid) = asked.trim_end().split_once("?uid=").expect("the uid of the Pod");
    assert_eq!(path, "asked /containerLogs/default/p/main");
    assert_eq!(uid.len(), 36);
    assert_eq!(answer.headers["content-type"], "text/plain");

    let asked = "tailLines=0&previous=true&timestamps=true&limitBytes=9&sinceTime=2026-01-01T00:00:00Z&container=main";
    let answer = plane.get(&format!("{PODS}/p/log?{asked}")).await;
    let text = String::from_utf8_lossy(&answer.bytes).into_owned();
    assert_eq!(answer.status, 200, "{text}");
    for part in ["previous=true", "timestamps=true", "tailLines=0", "limitBytes=9", "sinceTime=2026-01-01T00:00:00Z"] {
        assert!(text.contains(part), "{part}: {text}");
    }

    let lost = plane.get(&format!("{PODS}/p/log?container=lost")).await.refusal(404, "NotFound");
    assert!(lost["details"]["causes"].to_string().contains("asked /containerLogs"), "the message of the node: {lost}");
}

/// The control plane refuses a node with any certificate but the announced one, and a node refuses any client but the
/// control plane. Both cases are a 503 that names the node.
#[tokio::test]
async fn wrong_certificates_are_refused() {
    let node = Pair::new();
    let control_plane = Pair::new();
    let other = Pair::new();
    let message = |refused: &Value| refused["message"].as_str().expect("a message").to_owned();
    let with_credential = plane(Some(control_plane.credential())).await;
    let log = format!("{PODS}/p/log");

    announce(&with_credential, endpoint(&other, &control_plane).await, &node.sha256()).await;
    let refused = message(&with_credential.get(&log).await.refusal(503, "ServiceUnavailable"));
    assert!(refused.contains("\"n1\""), "{refused}");
    assert!(refused.contains("not the one that the node announced"), "{refused}");

    announce(&with_credential, endpoint(&node, &other).await, &node.sha256()).await;
    let refused = message(&with_credential.get(&log).await.refusal(503, "ServiceUnavailable"));
    assert!(refused.contains("\"n1\""), "{refused}");

    let without_credential = plane(None).await;
    announce(&without_credential, endpoint(&node, &control_plane).await, &node.sha256()).await;
    let refused = message(&without_credential.get(&log).await.refusal(503, "ServiceUnavailable"));
    assert!(refused.contains("no client certificate"), "{refused}");
}

/// An operator can name the networks of nodes with `--node-allow`. The control plane then connects to no node outside
/// of them.
#[tokio::test]
async fn nodes_are_reached_only_in_allowed_networks() {
    let node = Pair::new();
    let control_plane = Pair::new();
    let address = endpoint(&node, &control_plane).await;

    for (networks, status) in [(["192.0.2.0/24", "fd00::/8"], 503), (["192.0.2.0/24", "127.0.0.0/8"], 200)] {
        let mut options = ApiOptions::new("test", RootKey::new([7; 32]));
        options.agent_credential = Some(control_plane.credential());
        options.node_allow = networks.map(|network| network.parse().expect("a network")).to_vec();
        let plane = plane_with(options).await;
        announce(&plane, address, &node.sha256()).await;

        let answer = plane.get(&format!("{PODS}/p/log")).await;
        let text = String::from_utf8_lossy(&answer.bytes);
        assert_eq!(answer.status, status, "{text}");
        assert_eq!(text.contains("in no network of --node-allow"), status == 503, "{text}");
    }
}

/// Without `--node-allow`, a newly created control plane does not try to reach a tenant's node, unless the control
/// plane itself advertises a loopback address.
///
/// A control plane that an earlier release of quiltd has created does not need the flag. But the node of this test is
/// on loopback, and only a control plane that itself advertises a loopback address connects to a tenant's node there.
/// The node of the built-in cluster, which is the operator's own cluster, is reached in every case.
#[tokio::test]
async fn nodes_of_tenants_need_allowed_networks() {
    let node = Pair::new();
    let control_plane = Pair::new();
    let address = endpoint(&node, &control_plane).await;
    let pods = format!("/clusters/c1{PODS}");
    for (is_new, advertise, network, expected) in [
        (true, None, None, "start every replica with --node-allow CIDR"),
        (true, None, Some("127.0.0.0/8"), "no connection to the address"),
        (false, None, None, "no connection to the address"),
        (true, Some(address), None, "asked /containerLogs"),
        (true, Some(address), Some("127.0.0.0/8"), "asked /containerLogs"),
    ] {
        let mut options = ApiOptions::new("test", RootKey::new([7; 32]));
        options.agent_credential = Some(control_plane.credential());
        options.advertise = advertise;
        options.node_allow = network.map(|network| network.parse().expect("a network")).into_iter().collect();
        let plane = plane_with(options).await;

        if is_new {
            let key = Key::new("", "quilt.sh", "settings", "", "restricted-node-networks").expect("a key");
            store(&plane, &key, &json!({})).await;
        }

        plane.post("/clusters/c1/api/v1/namespaces", &json!({"metadata": {"name": "default"}})).await.expect(201);
        let mut bound = pod("p");
        bound["spec"]["nodeName"] = json!("n1");
        plane.post(&pods, &bound).await.expect(201);
        for cluster in ["default", "c1"] {
            announce_in(&plane, cluster, "n1", address, &node.sha256()).await;
        }

        let answer = plane.get(&format!("{pods}/p/log")).await;
        let text = String::from_utf8_lossy(&answer.bytes);
        assert!(text.contains(expected), "{is_new} {advertise:?} {network:?}: {text}");
        assert_eq!(plane.get(&format!("{PODS}/p/log")).await.status, 200);
    }
}

/// A kubelet's serving certificate is accepted only if it names the kubelet's node and was issued by that node's
/// cluster.
#[tokio::test]
async fn kubelets_have_certificates_of_their_cluster() {
    let control_plane = Pair::new();
    let elsewhere = plane(None).await;
    let plane = plane(Some(control_plane.credential())).await;
    let log = format!("{PODS}/p/log");
    let own = Pair::issued(&plane, "n1").await;
    let other = Pair::issued(&plane, "n2").await;

    for sha256 in [String::new(), own.sha256()] {
        announce(&plane, endpoint(&own, &control_plane).await, &sha256).await;
        assert_eq!(plane.get(&log).await.status, 200, "{sha256}");
    }

    // Whoever writes the Node can announce the digest of any certificate, so a matching digest is not enough for a
    // kubelet.
    let foreign = Pair::issued(&elsewhere, "n1").await;
    let unmanaged = Pair::from_own_authority();
    let named = foreign.sha256();
    let named_unmanaged = unmanaged.sha256();

    for (what, wrong, sha256) in [
        ("of another node", other, ""),
        ("of nobody", Pair::new(), ""),
        ("of another cluster", foreign, named.as_str()),
        ("of its own authority", unmanaged, named_unmanaged.as_str()),
    ] {
        announce(&plane, endpoint(&wrong, &control_plane).await, sha256).await;
        let refused = plane.get(&log).await.refusal(503, "ServiceUnavailable");
        assert!(refused["message"].as_str().expect("a message").contains("\"n1\""), "{what}: {refused}");
    }
}

/// An error that is not temporary says what to change, and has no `Retry-After` header, which would make `kubectl` try
/// again for ten seconds.
#[tokio::test]
async fn errors_of_kubelets_name_their_remedy() {
    let control_plane = Pair::new();
    let plane = plane(Some(control_plane.credential())).await;
    let own = Pair::issued(&plane, "n1").await;
    let self_signed = Pair::from_own_authority();
    let check = |answer: TestResponse, expected: &str| {
        assert_eq!(answer.headers.get("retry-after"), None, "{expected}");
        let refused = answer.refusal(503, "ServiceUnavailable");
        assert!(refused["message"].as_str().is_some_and(|text| text.contains(expected)), "{expected}: {refused}");
    };

    let log = format!("{PODS}/p/log");
    check(plane.get(&log).await, "was deleted");

    for (certificate, status, expected) in [
        (&self_signed, 200, "`serverTLSBootstrap: true`"),
        (&own, 401, "`authentication.x509.clientCAFile`"),
        (&own, 403, "node \"n1\" answered 403 Forbidden: its reason"),
    ] {
        let address = serve(certificate, &control_plane, move |_| respond(status, "its reason\n")).await;
        announce(&plane, address, "").await;
        check(plane.get(&log).await, expected);
    }

    // The error for a tenant does not reveal what is at the node's address, but still says what to change.
    plane.post("/clusters/c1/api/v1/namespaces", &json!({"metadata": {"name": "default"}})).await.expect(201);
    let mut bound = pod("p");
    bound["spec"]["nodeName"] = json!("n1");
    plane.post(&format!("/clusters/c1{PODS}"), &bound).await.expect(201);
    announce_in(&plane, "c1", "n1", endpoint(&self_signed, &control_plane).await, "").await;
    check(plane.get(&format!("/clusters/c1{log}")).await, "`serverTLSBootstrap: true`");
}

const CONTROL_PLANE: &str = "quilt:control-plane";

/// Nodes of two clusters announce the same endpoint, which trusts the CA of the control plane's serving certificates.
/// The control plane presents a client certificate that names the cluster of the request. A kubelet checks the user of
/// that certificate with a SubjectAccessReview, and each cluster allows only the user that names it.
#[tokio::test]
async fn the_certificate_for_nodes_names_their_cluster() {
    let mut params = CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let ca_key = quilt_tls::generate_key().expect("a key");
    let key = quilt_tls::generate_key().expect("a key");
    let ca = params.self_signed(&ca_key).expect("a CA");
    let serving = PemPair { certificate: ca.pem(), key: ca_key.serialize_pem() };
    let own = CertificateParams::default().signed_by(&key, &rcgen::Issuer::new(params, ca_key)).expect("a certificate");
    let pair = |certificate: &rcgen::Certificate| Pair {
        certificate: certificate.der().clone(),
        key: PrivatePkcs8KeyDer::from(key.serialize_der()).into(),
    };

    let node = Pair::new();
    let address = serve(&node, &pair(&ca), |request| {
        respond(200, request.extensions().get::<String>().cloned().unwrap_or_default())
    })
    .await;

    let mut options = ApiOptions::new("test", RootKey::new([7; 32]));
    options.agent_credential = Some(pair(&own).credential());
    options.advertise = Some(address);
    let plane = plane_with(options).await;

    let authorities = Authorities { peer: serving.clone(), serving };
    let roster = Roster::new(plane.replica.clone(), std::time::Duration::from_secs(10));
    roster.store_authorities(&RootKey::new([7; 32]), &authorities).await.expect("stored");

    plane.post("/clusters/c1/api/v1/namespaces", &json!({"metadata": {"name": "default"}})).await.expect(201);
    let mut bound = pod("p");
    bound["spec"]["nodeName"] = json!("n1");
    plane.post(&format!("/clusters/c1{PODS}"), &bound).await.expect(201);

    for cluster in ["default", "c1"] {
        announce_in(&plane, cluster, "n1", address, &node.sha256()).await;
        let seen = plane.get(&format!("/clusters/{cluster}{PODS}/p/log")).await;
        let user = format!("quilt:cluster:{cluster}");
        assert_eq!(String::from_utf8_lossy(&seen.bytes), format!("CN={user}, O={CONTROL_PLANE}"));

        for (asked, subresource) in [("default", "proxy"), ("default", "metrics"), ("c1", "proxy"), ("c1", "metrics")] {
            let attributes = json!({"verb": "get", "resource": "nodes", "subresource": subresource, "name": "n1"});
            let review = json!({"spec": {"user": user, "groups": [CONTROL_PLANE], "resourceAttributes": attributes}});
            let path = format!("/clusters/{asked}/apis/authorization.k8s.io/v1/subjectaccessreviews");
            assert_eq!(plane.post(&path, &review).await.expect(201)["status"]["allowed"], asked == cluster);
        }
    }
}

/// A kubelet asks with a SubjectAccessReview whether the user in a replica's client certificate may send it a request.
/// The answer is yes for the group `quilt:control-plane`, without any role in the cluster. That group gets no other
/// permission.
#[tokio::test]
async fn kubelets_are_told_to_accept_the_control_plane() {
    let plane = Plane::start().await;
    let as_user = async |user: &str, group: &str, path: &str, body: &Value| {
        let request = Plane::request(http::Method::POST, path).header("content-type", "application/json");
        let request = request.header("impersonate-user", user).header("impersonate-group", group);
        let answer = plane.call(request.body(Body::from(body.to_string())).expect("a request")).await;
        answer.expect(201)["status"]["allowed"] == true
    };

    for cluster in ["", "/clusters/c1"] {
        let reviews = format!("{cluster}/apis/authorization.k8s.io/v1");
        for (group, verb, resource, subresource, expected) in [
            (CONTROL_PLANE, "get", "nodes", "proxy", true),
            (CONTROL_PLANE, "create", "nodes", "proxy", true),
            (CONTROL_PLANE, "get", "nodes", "metrics", true),
            (CONTROL_PLANE, "get", "nodes", "", false),
            (CONTROL_PLANE, "get", "pods", "proxy", false),
            ("dev", "get", "nodes", "proxy", false),
        ] {
            let attributes = json!({"verb": verb, "resource": resource, "subresource": subresource, "name": "n1"});
            let groups = [group, "system:authenticated"];
            let review = json!({"spec": {"user": "replica-1", "groups": groups, "resourceAttributes": attributes}});
            let path = format!("{reviews}/subjectaccessreviews");
            assert_eq!(as_user("system:node:n1", "system:nodes", &path, &review).await, expected, "{path} {review}");

            let own = json!({"spec": {"resourceAttributes": attributes}});
            let at_the_api = as_user("replica-1", group, &format!("{reviews}/selfsubjectaccessreviews"), &own).await;
            assert!(!at_the_api, "{own}");
        }
    }
}

/// Kubelets authenticate clients by certificates and tokens, and trust the group `quilt:control-plane`. No client can
/// get that group, either through a token or through a certificate.
#[tokio::test]
async fn no_client_has_the_group_of_the_control_plane() {
    let user = json!({"username": "replica-1", "groups": [CONTROL_PLANE, "dev"]});
    let reviewed = json!({"status": {"authenticated": true, "user": user}});
    let webhook = axum::Router::new().route("/", axum::routing::post(move || ready(axum::Json(reviewed.clone()))));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let server = format!("http://{}/", listener.local_addr().expect("an address"));
    tokio::spawn(async move { axum::serve(listener, webhook).await.is_ok() });

    let kubeconfig = json!({"apiVersion": "v1", "kind": "Config", "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "clusters": [{"name": "c", "cluster": {"server": server}}], "users": [{"name": "u", "user": {"token": "t"}}]});
    let file = std::env::temp_dir().join(format!("quiltd-webhook-{}.json", uuid::Uuid::new_v4()));
    std::fs::write(&file, kubeconfig.to_string()).expect("written");
    let external = ExternalLogins::open(ExternalFiles { webhook: Some(file.clone()), ..ExternalFiles::default() });
    std::fs::remove_file(&file).expect("removed");

    let mut options = ApiOptions::new("test", RootKey::new([7; 32]));
    options.external = Some(external.expect("a valid file"));
    let plane = plane_with(options).await;

    let review = json!({"spec": {"token": "any"}});
    let review = plane.post("/apis/authentication.k8s.io/v1/tokenreviews", &review).await.expect(201);
    assert_eq!(review["status"]["user"]["groups"], json!(["dev", "system:authenticated"]), "{review}");

    let request = json!({"metadata": {"name": "r"}, "spec": {"request": request("replica-1", &[CONTROL_PLANE]),
        "signerName": "kubernetes.io/kube-apiserver-client", "usages": ["client auth"]}});
    plane.post(REQUESTS, &request).await.refusal(403, "Forbidden");
}
