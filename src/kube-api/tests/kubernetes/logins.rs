//! Tests logins with the tokens of an OIDC issuer that the operator has configured, and with bootstrap tokens. The
//! issuer runs in the process of the tests, on loopback.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;

use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use http::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use quilt_kube_api::authn::external::{ExternalFiles, ExternalLogins};
use quilt_kube_api::{ApiOptions, RootKey};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use rustls::pki_types::PrivatePkcs8KeyDer;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use crate::support::{CONFIG_MAPS, Plane, TestResponse};

const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/clusterroles";
const REVIEWS: &str = "/apis/authentication.k8s.io/v1/tokenreviews";
const SELF: &str = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";

/// A signing key of the issuer.
struct Key {
    id: String,
    pair: EcdsaKeyPair,
}

impl Key {
    fn new(id: &str) -> Self {
        let random = SystemRandom::new();
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &random).expect("a key");
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8.as_ref(), &random).expect("a key");
        Self { id: id.to_owned(), pair }
    }

    /// Returns the public key as a JSON Web Key.
    fn public(&self) -> Value {
        let (x, y) = self.pair.public_key().as_ref()[1..].split_at(32);
        json!({"kty": "EC", "crv": "P-256", "kid": self.id, "x": URL_SAFE_NO_PAD.encode(x), "y": URL_SAFE_NO_PAD.encode(y)})
    }

    fn sign(&self, claims: &Value) -> String {
        let header = json!({"alg": "ES256", "kid": self.id});
        let [header, claims] = [&header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
        let signed = format!("{header}.{claims}");
        let signature = self.pair.sign(&SystemRandom::new(), signed.as_bytes()).expect("signed");
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
    }
}

struct Issuer {
    address: SocketAddr,
    certificate: String,
    /// The public keys that the issuer serves. Without any, it answers as if it were down.
    keys: Arc<Mutex<Vec<Value>>>,
    /// The number of requests for the keys.
    reads: Arc<AtomicUsize>,
}

impl Issuer {
    async fn start() -> Self {
        let generated = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).expect("a certificate");
        let private_key = PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der()).into();
        let config = rustls::ServerConfig::builder_with_provider(Arc::new(quilt_tls::crypto_provider()))
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_no_client_auth()
            .with_single_cert(vec![generated.cert.der().clone()], private_key)
            .expect("a certificate");
        let acceptor = TlsAcceptor::from(Arc::new(config));

        let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
        let address = listener.local_addr().expect("an address");
        let keys = Arc::new(Mutex::new(Vec::new()));
        let reads = Arc::new(AtomicUsize::new(0));

        let state = (Arc::clone(&keys), Arc::clone(&reads));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                let (keys, reads) = state.clone();
                tokio::spawn(async move {
                    let Ok(stream) = acceptor.accept(stream).await else { return };
                    let keys = &*keys;
                    let reads = &*reads;
                    let service = hyper::service::service_fn(|request: Request<hyper::body::Incoming>| async move {
                        let answer = answer(address, request.uri().path(), &keys.lock(), reads);
                        Ok::<_, std::convert::Infallible>(answer)
                    });
                    let connection = hyper::server::conn::http1::Builder::new();
                    let _ = connection.serve_connection(TokioIo::new(stream), service).await;
                });
            }
        });

        Self { address, certificate: generated.cert.pem(), keys, reads }
    }

    fn url(&self) -> String {
        format!("https://{}", self.address)
    }

    /// Returns claims that are valid for an hour, with `changes` applied.
    fn claims(&self, changes: &Value) -> Value {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("a time").as_secs();
        let mut claims =
            json!({"iss": self.url(), "aud": "kubernetes", "sub": "ada", "exp": now + 3600, "groups": ["dev"]});
        for (name, value) in changes.as_object().expect("an object") {
            claims[name] = value.clone();
        }
        claims
    }

    /// Starts a control plane that accepts the tokens of this issuer. `scope` names the clusters in which they are
    /// valid; null means only the built-in cluster, `default`.
    async fn plane(&self, scope: &Value) -> Plane {
        let mapping =
            json!({"username": {"claim": "sub", "prefix": "idp:"}, "groups": {"claim": "groups", "prefix": "idp:"}});
        let issuer = json!({"url": self.url(), "audiences": ["kubernetes"], "certificateAuthority": self.certificate});
        let configuration = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
            "jwt": [{"issuer": issuer, "claimMappings": mapping, "quilt": scope}]});

        let path: PathBuf = std::env::temp_dir().join(format!("quilt-logins-{}", self.address.port()));
        std::fs::write(&path, configuration.to_string()).expect("written");
        let files = ExternalFiles { authentication: Some(path.clone()), ..ExternalFiles::default() };
        let external = ExternalLogins::open(files).expect("valid");
        std::fs::remove_file(path).expect("removed");

        let mut options = ApiOptions::new("test", RootKey::new([7; 32]));
        options.external = Some(external);
        Box::pin(Plane::start_with(options)).await
    }
}

/// Answers a request to the issuer for its discovery document or its keys.
fn answer(address: SocketAddr, path: &str, keys: &[Value], reads: &AtomicUsize) -> Response<Body> {
    let document = match path {
        _ if keys.is_empty() => Value::Null,
        "/.well-known/openid-configuration" => {
            json!({"issuer": format!("https://{address}"), "jwks_uri": format!("https://{address}/keys")})
        }
        "/keys" => {
            reads.fetch_add(1, Ordering::Relaxed);
            json!({ "keys": keys })
        }
        _ => Value::Null,
    };
    let status = if document.is_null() { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    Response::builder().status(status).body(Body::from(document.to_string())).expect("a response")
}

async fn get(plane: &Plane, token: &str, path: &str) -> TestResponse {
    let request = Request::get(path).header("authorization", format!("Bearer {token}"));
    plane.call(request.body(Body::empty()).expect("a request")).await
}

/// Lets a group read ConfigMaps.
async fn permit(plane: &Plane, group: &str) {
    let rules = json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get", "list"]}]);
    plane.post(ROLES, &json!({"metadata": {"name": "readers"}, "rules": rules})).await.expect(201);

    let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "readers"});
    let subject = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": group});
    plane
        .post(BINDINGS, &json!({"metadata": {"name": "readers"}, "roleRef": role, "subjects": [subject]}))
        .await
        .expect(201);
}

/// A user with a token of the OIDC issuer has the rights of its groups in the built-in cluster, `default`, and cannot
/// see other clusters.
#[tokio::test]
async fn logins_of_a_company() {
    let issuer = Issuer::start().await;
    let key = Key::new("k1");
    issuer.keys.lock().push(key.public());
    let plane = issuer.plane(&Value::Null).await;
    permit(&plane, "idp:dev").await;
    let token = key.sign(&issuer.claims(&json!({})));

    get(&plane, &token, CONFIG_MAPS).await.expect(200);
    get(&plane, &token, SECRETS).await.refusal(403, "Forbidden");
    get(&plane, &token, "/clusters/c1/api").await.refusal(404, "NotFound");

    let other = key.sign(&issuer.claims(&json!({"groups": []})));
    let refused = get(&plane, &other, CONFIG_MAPS).await.refusal(403, "Forbidden");
    assert!(refused["message"].as_str().is_some_and(|text| text.contains("User \"idp:ada\" cannot list")), "{refused}");

    let review = plane.post(REVIEWS, &json!({"spec": {"token": token}})).await.expect(201)["status"].take();
    assert_eq!(review["user"]["groups"], json!(["idp:dev", "system:authenticated"]));

    for changes in
        [json!({"aud": "other"}), json!({"exp": 1}), json!({"iss": "https://127.0.0.1:1"}), json!({"sub": ""})]
    {
        get(&plane, &key.sign(&issuer.claims(&changes)), "/api").await.refusal(401, "Unauthorized");
    }
    assert_eq!(issuer.reads.load(Ordering::Relaxed), 1, "the keys are cached");

    let forged = Key::new("k1").sign(&issuer.claims(&json!({})));
    get(&plane, &forged, "/api").await.refusal(401, "Unauthorized");
    get(&plane, &format!("{token}x"), "/api").await.refusal(401, "Unauthorized");

    plane.disable_tenant("default", true).await;
    get(&plane, &token, "/api").await.refusal(401, "Unauthorized");
}

/// The server fetches the issuer's keys again when a token names a new key. It accepts cached keys while the issuer is
/// down, and does not ask the issuer for every token that names an unknown key.
#[tokio::test]
async fn keys_are_renewed_and_cached() {
    let issuer = Issuer::start().await;
    let key = Key::new("k1");
    let second = Key::new("k2");
    issuer.keys.lock().push(key.public());
    let plane = issuer.plane(&json!({"clusters": ["c1"]})).await;
    let token = key.sign(&issuer.claims(&json!({})));
    let next = second.sign(&issuer.claims(&json!({})));

    get(&plane, &token, "/api").await.expect(200);

    issuer.keys.lock().push(second.public());
    get(&plane, &next, "/api").await.expect(200);

    let unknown = Key::new("k3").sign(&issuer.claims(&json!({})));
    for _ in 0..20 {
        get(&plane, &unknown, "/api").await.refusal(401, "Unauthorized");
    }
    assert!(issuer.reads.load(Ordering::Relaxed) < 10);

    issuer.keys.lock().clear();
    get(&plane, &unknown, "/api").await.refusal(401, "Unauthorized");
    get(&plane, &token, "/clusters/c1/api").await.expect(200);
    get(&plane, &token, "/clusters/default/api").await.refusal(404, "NotFound");
}

/// A key that has replaced another one under the same id is found at once, and the old one is not accepted any more.
#[tokio::test]
async fn a_key_is_replaced_under_its_id() {
    let issuer = Issuer::start().await;
    let keys = [Key::new("k1"), Key::new("k1")];
    let [old, new] = keys.each_ref().map(|key| key.sign(&issuer.claims(&json!({}))));
    *issuer.keys.lock() = vec![keys[0].public()];
    let plane = issuer.plane(&Value::Null).await;

    get(&plane, &old, "/api").await.expect(200);

    *issuer.keys.lock() = vec![keys[1].public()];
    get(&plane, &new, "/api").await.expect(200);
    get(&plane, &old, "/api").await.refusal(401, "Unauthorized");
}

/// A bootstrap token is valid in the cluster that has its Secret, until the Secret is deleted.
#[tokio::test]
async fn bootstrap_tokens() {
    let plane = Plane::start().await;
    let data = json!({"token-id": STANDARD.encode("abcdef"), "token-secret": STANDARD.encode("0123456789abcdef"),
        "usage-bootstrap-authentication": STANDARD.encode("true")});
    let secret =
        json!({"metadata": {"name": "bootstrap-token-abcdef"}, "type": "bootstrap.kubernetes.io/token", "data": data});
    let token = "abcdef.0123456789abcdef";

    get(&plane, token, "/api").await.refusal(401, "Unauthorized");

    plane.post(SECRETS, &secret).await.expect(201);
    get(&plane, token, "/api").await.expect(200);
    get(&plane, "abcdef.0123456789abcdeg", "/api").await.refusal(401, "Unauthorized");
    get(&plane, token, "/clusters/c1/api").await.refusal(401, "Unauthorized");

    let request = Request::post(SELF)
        .header("authorization", format!("Bearer {token}"))
        .header("content-type", "application/json");
    let own = plane.call(request.body(Body::from("{}")).expect("a request")).await.expect(201);
    assert_eq!(own["status"]["userInfo"]["username"], "system:bootstrap:abcdef");
    assert_eq!(own["status"]["userInfo"]["groups"], json!(["system:bootstrappers", "system:authenticated"]));

    plane.disable_tenant("default", true).await;
    get(&plane, token, "/api").await.refusal(401, "Unauthorized");
    plane.disable_tenant("default", false).await;
    get(&plane, token, "/api").await.expect(200);

    plane.delete(&format!("{SECRETS}/bootstrap-token-abcdef"), &Value::Null).await.expect(200);
    get(&plane, token, "/api").await.refusal(401, "Unauthorized");
}
