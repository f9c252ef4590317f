//! Tests client certificates, and the CertificateSigningRequests by which they are issued.

use std::time::Duration;

use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{Method, Request};
use quilt_kube_api::control_plane::{Roster, RosterError};
use quilt_kube_api::{PeerCertificate, client_signing_request};
use quilt_proto::KeyPrefix;
use quilt_raft::{Consistency, Limit};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde_json::{Value, json};

use crate::support::{Plane, TENANT, TestResponse};

const LONG: Duration = Duration::from_secs(60);
pub(crate) const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
const KUBELET: &str = "kubernetes.io/kube-apiserver-client-kubelet";

/// Returns the `spec.request` of a signing request for a new key.
pub(crate) fn request(user: &str, groups: &[&str]) -> String {
    let groups: Vec<String> = groups.iter().map(|group| (*group).to_owned()).collect();
    let key = quilt_tls::generate_key().expect("a key");
    STANDARD.encode(client_signing_request(user, &groups, &key).expect("a request"))
}

fn object(name: &str, signer: &str, user: &str, groups: &[&str]) -> Value {
    let usages = ["client auth", "digital signature"];
    json!({"metadata": {"name": name},
        "spec": {"request": request(user, groups), "signerName": signer, "usages": usages, "expirationSeconds": 3600}})
}

pub(crate) fn decided(mut object: Value, kind: &str) -> Value {
    object["status"]["conditions"] = json!([{"type": kind, "status": "True", "reason": "KubectlApprove"}]);
    object
}

pub(crate) fn issued(object: &Value) -> CertificateDer<'static> {
    let pem = STANDARD.decode(object["status"]["certificate"].as_str().expect("a certificate")).expect("base64");
    CertificateDer::from_pem_slice(&pem).expect("PEM")
}

/// Sends a GET as a client that has only this certificate.
async fn get_with(plane: &Plane, certificate: &CertificateDer<'static>, path: &str) -> TestResponse {
    let peer = PeerCertificate::new(Some(certificate.clone()));
    let request = Request::get(path).extension(peer).body(Body::empty()).expect("a request");
    plane.call(request).await
}

/// Revokes all client certificates of a cluster, after checking that the private key of the CA that issued them is not
/// stored in plain text.
async fn revoke(plane: &Plane, cluster: &str) {
    let view = plane.replica.read(Consistency::Linearizable, LONG).await.expect("a view");
    let prefix = KeyPrefix::resource(cluster, "internal.quilt.sh", "clientauthorities").expect("a prefix");
    let found = view.scan(&prefix, None, Limit { records: 10, bytes: 1 << 20 }).expect("read").records;
    assert_eq!(found.len(), 1);
    let text = String::from_utf8_lossy(&found[0].1.value).into_owned();
    assert!(text.contains("sealed_key"), "{text}");
    assert!(!text.contains("PRIVATE"), "{text}");

    let roster = Roster::new(plane.replica.clone(), LONG);
    assert!(roster.revoke_clients(cluster).await.expect("revoked"));
    assert!(!roster.revoke_clients(cluster).await.expect("none are left"));
    let missing = roster.revoke_clients("other").await.expect_err("no such cluster");
    assert!(matches!(missing, RosterError::NoCluster(_)), "{missing}");
}

/// An approved request has its certificate at once. The certificate authenticates its user only in the cluster that
/// issued it, and not at all once that cluster's certificate authority for clients is deleted.
#[tokio::test]
async fn an_approved_request_opens_its_cluster() {
    let plane = Plane::start().await;
    let created = plane.post(REQUESTS, &object("jane", CLIENT, "jane", &["dev", "ops"])).await.expect(201);
    assert_eq!(created["spec"]["username"], "quilt:admin");
    assert_eq!(created["status"], json!({}));

    let approval = format!("{REQUESTS}/jane/approval");
    let dry = plane.put(&format!("{approval}?dryRun=All"), &decided(created.clone(), "Approved")).await.expect(200);
    assert_eq!(dry["status"]["certificate"], Value::Null, "a dry run issues nothing");

    let approved = plane.put(&approval, &decided(created, "Approved")).await.expect(200);
    assert!(approved["status"]["conditions"][0]["lastUpdateTime"].is_string());
    assert_eq!(plane.get(&approval).await.expect(200), approved);
    let certificate = issued(&approved);

    get_with(&plane, &certificate, "/api").await.expect(200);
    let refused = get_with(&plane, &certificate, "/api/v1/namespaces/default/secrets").await.refusal(403, "Forbidden");
    assert!(refused["message"].as_str().expect("text").contains("User \"jane\" cannot list"), "{refused}");
    get_with(&plane, &certificate, "/clusters/c1/api").await.refusal(404, "NotFound");

    let both = Request::get("/api").extension(PeerCertificate::new(Some(certificate.clone())));
    let both = both.header("authorization", "Bearer qk_unknown").body(Body::empty()).expect("a request");
    plane.call(both).await.refusal(401, "Unauthorized");

    revoke(&plane, "default").await;
    get_with(&plane, &certificate, "/api").await.refusal(401, "Unauthorized");
}

/// Paths without the prefix `/clusters/{id}` address the cluster that has issued the certificate.
#[tokio::test]
async fn a_certificate_exists_in_one_cluster() {
    let plane = Plane::start().await;
    let send = async |method: Method, path: &str, body: &Value| {
        let request = Request::builder().method(method).uri(format!("/clusters/c1{path}")).header("x-api-key", TENANT);
        let request = request.header("content-type", "application/json").body(Body::from(body.to_string()));
        plane.call(request.expect("a request")).await
    };

    let created = send(Method::POST, REQUESTS, &object("ci", CLIENT, "ci", &[])).await.expect(201);
    assert_eq!(created["spec"]["username"], "quilt:tenant:t1");
    let approval = format!("{REQUESTS}/ci/approval");
    let certificate = issued(&send(Method::PUT, &approval, &decided(created, "Approved")).await.expect(200));

    for path in ["/apis", "/clusters/c1/apis"] {
        get_with(&plane, &certificate, path).await.expect(200);
    }
    get_with(&plane, &certificate, "/clusters/default/apis").await.refusal(404, "NotFound");
}

/// A kubelet gets its client certificate without manual approval. A request that its signer refuses is marked as
/// failed.
#[tokio::test]
async fn signers_check_what_they_sign() {
    let plane = Plane::start().await;
    let node = plane.post(REQUESTS, &object("n1", KUBELET, "system:node:n1", &["system:nodes"])).await.expect(201);
    assert_eq!(node["status"]["conditions"][0]["reason"], "AutoApproved");
    get_with(&plane, &issued(&node), "/api").await.expect(200);

    let wrong = plane.post(REQUESTS, &object("wrong", KUBELET, "jane", &[])).await.expect(201);
    let approved = plane.put(&format!("{REQUESTS}/wrong/approval"), &decided(wrong, "Approved")).await.expect(200);
    let failed = &approved["status"]["conditions"][1];
    assert_eq!(failed["type"], "Failed");
    assert_eq!(failed["reason"], "SignerValidationFailure");
    assert_eq!(failed["message"], "subject organization is not system:nodes");

    for group in ["system:masters", "quilt:tenant-admins"] {
        plane.post(REQUESTS, &object("root", CLIENT, "root", &["dev", group])).await.refusal(403, "Forbidden");
    }

    let mut invalid = object("invalid", "short", "x", &[]);
    invalid["spec"]["request"] = json!("LS0t");
    invalid["spec"]["expirationSeconds"] = json!(1);
    let refused = plane.post(REQUESTS, &invalid).await.refusal(422, "Invalid");
    assert_eq!(refused["details"]["causes"].as_array().map(Vec::len), Some(3), "{refused}");
}

/// An approval or a denial is final, and is made only through the subresource `approval`. Third-party signers set the
/// certificate through `status`.
#[tokio::test]
async fn decisions_are_final() {
    let plane = Plane::start().await;
    let created = plane.post(REQUESTS, &object("a", CLIENT, "a", &[])).await.expect(201);
    let status = format!("{REQUESTS}/a/status");
    let refused = plane.put(&status, &decided(created.clone(), "Approved")).await.refusal(422, "Invalid");
    assert!(refused["message"].as_str().expect("text").contains("may not add a condition of type"), "{refused}");

    let approval = format!("{REQUESTS}/a/approval");
    let denied = plane.put(&approval, &decided(created, "Denied")).await.expect(200);
    assert_eq!(denied["status"]["certificate"], Value::Null);
    plane.put(&approval, &decided(denied.clone(), "Approved")).await.refusal(422, "Invalid");

    let mut other = object("b", "example.com/own", "b", &[]);
    other["spec"]["username"] = json!("somebody");
    let created = plane.post(REQUESTS, &other).await.expect(201);
    assert_eq!(created["spec"]["username"], "quilt:admin");

    let mut approved = plane.put(&format!("{REQUESTS}/b/approval"), &decided(created, "Approved")).await.expect(200);
    assert_eq!(approved["status"]["certificate"], Value::Null);
    approved["status"]["certificate"] = json!("LS0t");
    plane.put(&format!("{REQUESTS}/b/status"), &approved).await.refusal(422, "Invalid");

    approved["spec"]["signerName"] = json!("example.com/another");
    let unchanged = plane.put(&format!("{REQUESTS}/b"), &approved).await.expect(200);
    assert_eq!(unchanged["spec"]["signerName"], "example.com/own");
}
