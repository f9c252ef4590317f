//! Handles CertificateSigningRequests in the comparison of quiltd's controllers with those of Kubernetes ("upstream").
//!
//! This file turns a scenario's short description of a request into a real one, and it describes an issued certificate
//! in a form that can be compared between the two.

use std::collections::BTreeSet;

use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use rcgen::{CertificateParams, DnType, KeyPair};
use serde_json::{Value, json};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::pem::{Pem, parse_x509_pem};
use x509_parser::prelude::FromDer;

use super::server::HOST;
use crate::client::{Client, generate_key};
use crate::cluster::{elements, text};

pub(super) const KIND: &str = "CertificateSigningRequest";

const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const HOUR_SECS: i64 = 3_600;

/// Replaces the map of `user`, `group` and `names` in `spec.request` with an encoded request for this key.
pub(super) fn encode_request(object: &mut Value, key: &KeyPair) -> Result<()> {
    let request = &mut object["spec"]["request"];
    let names: Vec<String> = elements(&request["names"]).map(text).collect();
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, text(&request["user"]));
    if let Some(group) = request["group"].as_str() {
        params.distinguished_name.push(DnType::OrganizationName, group);
    }

    let pem = params.serialize_request(key)?.pem()?;
    *request = STANDARD.encode(pem).into();
    Ok(())
}

/// Requests and approves a serving certificate for the kubelet of a node. Returns it in PEM format, with its key.
pub(super) async fn request_for_kubelet(client: &Client, node: &str) -> Result<(String, KeyPair)> {
    let key = generate_key()?;
    let mut request = json!({"metadata": {"generateName": "kubelet-"}, "spec": {
        "request": {"user": format!("system:node:{node}"), "group": "system:nodes", "names": [HOST]},
        "signerName": "kubernetes.io/kubelet-serving", "usages": ["digital signature", "server auth"]}});
    encode_request(&mut request, &key)?;

    let created = client.post(REQUESTS, &request).await?.expect(201)?;
    let path = format!("{REQUESTS}/{}", text(&created["metadata"]["name"]));
    let approval = json!({"status": {"conditions": [{"type": "Approved", "status": "True"}]}});
    client.patch(&format!("{path}/approval"), &approval).await?.expect(200)?;

    let is_signed = |request: &Value| request["status"]["certificate"].is_string();
    let signed = client.wait_until("a kubelet has its certificate", &path, is_signed).await?;
    let pem = STANDARD.decode(text(&signed["status"]["certificate"]))?;
    Ok((String::from_utf8(pem)?, key))
}

/// Returns what the certificate in the status permits, and for how many hours after the creation of the request it is
/// valid. Returns null if no certificate has been issued.
pub(super) fn describe_issued(object: &Value) -> Value {
    if object["status"]["certificate"].is_null() {
        return Value::Null;
    }
    describe_certificate(object).unwrap_or_else(|| json!({"isUnreadable": true}))
}

fn describe_certificate(object: &Value) -> Option<Value> {
    let issued = decode_pem(&object["status"]["certificate"])?;
    let certificate = issued.parse_x509().ok()?;
    let requested = decode_pem(&object["spec"]["request"])?;
    let (_, request) = X509CertificationRequest::from_der(&requested.contents).ok()?;

    let created: Timestamp = text(&object["metadata"]["creationTimestamp"]).parse().ok()?;
    let lifetime = certificate.validity().not_after.timestamp() - created.as_second();

    // Upstream sorts the attributes of the subject, and quiltd keeps their order.
    let subject = certificate.subject().to_string();
    let subject = BTreeSet::from_iter(subject.split(", "));

    let names = certificate.subject_alternative_name().ok()?;
    let names = names.iter().flat_map(|names| &names.value.general_names);
    let usage = certificate.key_usage().ok()?;
    let purposes = certificate.extended_key_usage().ok()?;

    Some(json!({
        "subject": subject,
        "names": Vec::from_iter(names.map(ToString::to_string)),
        "hasRequestedKey": certificate.public_key().raw == request.certification_request_info.subject_pki.raw,
        "isCA": certificate.is_ca(),
        "keyUsage": usage.map(|usage| usage.value.to_string()),
        "clientAuth": purposes.as_ref().map(|purposes| purposes.value.client_auth),
        "serverAuth": purposes.as_ref().map(|purposes| purposes.value.server_auth),
        "hours": (lifetime + HOUR_SECS / 2) / HOUR_SECS,
    }))
}

fn decode_pem(field: &Value) -> Option<Pem> {
    let bytes = STANDARD.decode(field.as_str()?).ok()?;
    Some(parse_x509_pem(&bytes).ok()?.1)
}
