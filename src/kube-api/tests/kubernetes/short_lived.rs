//! Tests certificates and tokens that were created with an expiring API key. They expire and are revoked together with
//! that key.

use std::time::Duration;

use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{Method, Request};
use quilt_kube_api::PeerCertificate;
use quilt_kube_api::authn::{Digest, PresentedKeys};
use quilt_proto::{Key, Op, Txn};
use quilt_raft::Consistency;
use rustls_pki_types::CertificateDer;
use serde_json::{Value, json};

use crate::certificates::{REQUESTS, decided, issued, request};
use crate::support::{Plane, TestResponse};

const LONG: Duration = Duration::from_secs(10);
const SHORT: &str = "qk_short";
const TTL_SECS: u64 = 900;
const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
const KUBELET: &str = "kubernetes.io/kube-apiserver-client-kubelet";

/// Starts a control plane with the API key [`SHORT`], which has the role `owner`. Also returns the key's expiry, in
/// Unix seconds.
async fn start() -> (Plane, u64) {
    let plane = Plane::start().await;
    let expires_at = plane.replica.wall_ms() / 1000 + TTL_SECS;
    let record = json!({"kind": "limited", "tenant_id": "default", "key_id": "k9", "role": "owner", "created_at": 0,
        "expires_at": expires_at, "expires_at_cluster_ms": plane.replica.cluster_time_ms() + TTL_SECS * 1000});
    plane.replica.propose(Txn::new(Vec::new(), vec![Op::put(&key(), record.to_string())]), LONG).await.expect("stored");
    (plane, expires_at)
}

fn key() -> Key {
    Key::new("", "quilt.sh", "credentials", "", Digest::from_plain(SHORT).as_str()).expect("a key")
}

async fn revoke(plane: &Plane) {
    plane.replica.propose(Txn::new(Vec::new(), vec![Op::delete(&key())]), LONG).await.expect("deleted");
}

async fn send(plane: &Plane, headers: &[(&str, &str)], method: Method, path: &str, body: &Value) -> TestResponse {
    let content = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
    let mut request = Request::builder().method(method).uri(path).header("content-type", content);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    plane.call(request.body(Body::from(body.to_string())).expect("a request")).await
}

async fn send_with_short_key(plane: &Plane, method: Method, path: &str, body: &Value) -> TestResponse {
    send(plane, &[("x-api-key", SHORT)], method, path, body).await
}

async fn status_with_token(plane: &Plane, token: &str) -> u16 {
    send(plane, &[("authorization", &format!("Bearer {token}"))], Method::GET, "/api", &Value::Null).await.status
}

async fn status_with_certificate(plane: &Plane, certificate: &CertificateDer<'static>) -> u16 {
    let request = Request::get("/api").extension(PeerCertificate::new(Some(certificate.clone())));
    plane.call(request.body(Body::empty()).expect("a request")).await.status
}

fn signing_request(name: &str, signer: &str, user: &str, groups: &[&str]) -> Value {
    let usages = ["client auth", "digital signature"];
    json!({"metadata": {"name": name}, "spec": {"request": request(user, groups), "signerName": signer, "usages": usages}})
}

/// A certificate expires and is revoked with the key that approved it. That includes a certificate for a node, unless
/// the node joins with a bootstrap token.
#[tokio::test]
async fn certificates_end_with_their_approver() {
    let (plane, expires_at) = start().await;
    let created = plane.post(REQUESTS, &signing_request("jane", CLIENT, "jane", &[])).await.expect(201);
    let approval = format!("{REQUESTS}/jane/approval");
    let jane =
        issued(&send_with_short_key(&plane, Method::PUT, &approval, &decided(created, "Approved")).await.expect(200));

    let node = async |name: &str, user: &str| {
        let headers = [("x-api-key", SHORT), ("impersonate-user", user), ("impersonate-group", "system:masters")];
        let wanted = signing_request(name, KUBELET, "system:node:n1", &["system:nodes"]);
        issued(&send(&plane, &headers, Method::POST, REQUESTS, &wanted).await.expect(201))
    };
    let own = node("own", "somebody").await;
    let joined = node("joined", "system:bootstrap:abcdef").await;

    for certificate in [&jane, &own] {
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate).expect("a certificate");
        assert_eq!(parsed.validity().not_after.timestamp().unsigned_abs(), expires_at);
        assert_eq!(status_with_certificate(&plane, certificate).await, 200);
    }

    revoke(&plane).await;
    for (certificate, status) in [(&jane, 401), (&own, 401), (&joined, 200)] {
        assert_eq!(status_with_certificate(&plane, certificate).await, status);
    }
}

#[tokio::test]
async fn no_certificate_has_a_name_of_the_control_plane() {
    let plane = Plane::start().await;
    for (user, group) in [("quilt:admin", "dev"), ("quilt:key:k1", "dev"), ("jane", "quilt:keys:admin")] {
        plane.post(REQUESTS, &signing_request("a", CLIENT, user, &[group])).await.refusal(403, "Forbidden");
    }
}

/// A token expires and is revoked with the key that requested it. So are further tokens that were requested with that
/// token.
#[tokio::test]
async fn tokens_of_service_accounts_end_with_their_requester() {
    let (plane, _) = start().await;
    plane.post(ACCOUNTS, &json!({"metadata": {"name": "ci"}})).await.expect(201);
    let group = "rbac.authorization.k8s.io";
    let role = json!({"name": "tokens"});
    let rules = json!([{"verbs": ["create"], "apiGroups": [""], "resources": ["serviceaccounts/token"]}]);
    plane.post(&format!("/apis/{group}/v1/clusterroles"), &json!({"metadata": role, "rules": rules})).await.expect(201);
    let binding = json!({"metadata": role, "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": "tokens"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "ci"}]});
    plane.post(&format!("/apis/{group}/v1/clusterrolebindings"), &binding).await.expect(201);

    let mut tokens = vec![SHORT.to_owned()];
    for index in 0..2 {
        let bearer = format!("Bearer {}", tokens[index]);
        let wanted = json!({"spec": {"expirationSeconds": 86_400}});
        let response =
            send(&plane, &[("authorization", &bearer)], Method::POST, &format!("{ACCOUNTS}/ci/token"), &wanted).await;
        assert!(response.headers.contains_key("warning"));
        let response = response.expect(201);
        assert!(response["spec"]["expirationSeconds"].as_u64().is_some_and(|secs| secs <= TTL_SECS), "{response}");
        tokens.push(response["status"]["token"].as_str().expect("a token").to_owned());
    }

    let secret = json!({"type": "kubernetes.io/service-account-token",
        "metadata": {"name": "ci", "annotations": {"kubernetes.io/service-account.name": "ci"}}});
    let secret =
        send_with_short_key(&plane, Method::POST, "/api/v1/namespaces/default/secrets", &secret).await.expect(201);
    let stored = STANDARD.decode(secret["data"]["token"].as_str().expect("a token")).expect("base64");
    tokens.push(String::from_utf8(stored).expect("text"));

    let view = plane.replica.read(Consistency::Linearizable, LONG).await.expect("a view");
    for token in &tokens {
        assert_eq!(status_with_token(&plane, token).await, 200);
        let later = PresentedKeys::from_text(token, plane.replica.cluster_time_ms() + (TTL_SECS + 10) * 1000);
        assert!(later.authenticate(&view, |_| true).expect("read").is_none(), "{token}");
    }

    revoke(&plane).await;
    for token in &tokens {
        assert_eq!(status_with_token(&plane, token).await, 401);
    }
}

/// A bootstrap token is tied to the expiring API key that has written it, and is revoked with that key. An expiring key
/// cannot remove that tie, and does not tie the token of another writer to itself by changing the token's description.
/// A key without an expiry can remove the tie.
#[tokio::test]
async fn bootstrap_tokens_end_with_their_writer() {
    let (plane, _) = start().await;
    let secret = |id: &str| {
        json!({"metadata": {"name": format!("bootstrap-token-{id}")}, "type": "bootstrap.kubernetes.io/token",
            "stringData": {"token-id": id, "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true"}})
    };
    let status = async |id: &str| status_with_token(&plane, &format!("{id}.0123456789abcdef")).await;

    send_with_short_key(&plane, Method::POST, SECRETS, &secret("itsown")).await.expect(201);
    plane.post(SECRETS, &secret("others")).await.expect(201);

    let lift = json!({"metadata": {"annotations": null}, "stringData": {"description": "changed"}});
    for id in ["itsown", "others"] {
        send_with_short_key(&plane, Method::PATCH, &format!("{SECRETS}/bootstrap-token-{id}"), &lift).await.expect(200);
        assert_eq!(status(id).await, 200);
    }

    revoke(&plane).await;
    assert_eq!(status("itsown").await, 401);
    assert_eq!(status("others").await, 200);

    let path = format!("{SECRETS}/bootstrap-token-itsown");
    plane.patch(&path, "application/merge-patch+json", &lift).await.expect(200);
    assert_eq!(status("itsown").await, 200);

    let expired = json!({"expires_at": 1, "expires_at_cluster_ms": 1}).to_string();
    let expired = json!({"metadata": {"annotations": {"quilt.sh/bound": expired}}});
    plane.patch(&path, "application/merge-patch+json", &expired).await.expect(200);
    assert_eq!(status("itsown").await, 401);
}
