//! Builds the ConfigMap `kube-public/cluster-info`, which holds the address and the CA of a cluster as a kubeconfig
//! without a user. The kubeconfig is signed with each bootstrap token, so that a new node which has only a token can
//! trust it.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use quilt_proto::{ClusterId, KeyPrefix};
use quilt_raft::View;
use quilt_values::field;
use quilt_values::timestamp::Timestamp;
use ring::hmac;
use serde_json::Value;

use crate::access::authn::bootstrap_token::{NAME_PREFIX, NAMESPACE, StoredToken};
use crate::http::problem::Problem;
use crate::store::{PAGE, SECRETS, records};
use crate::write::Writer;

/// The address of `quiltd proxy`, through which a node reaches the API. The proxy runs on each node.
pub(crate) const PROXY: &str = "127.0.0.1:7445";
/// The prefix of a signature's key in the ConfigMap. The id of the token follows it.
const SIGNATURE: &str = "jws-kubeconfig-";
const KUBECONFIG: [&str; 2] = ["data", "kubeconfig"];

/// Returns the `server:` line of a kubeconfig for `cluster` at `address`.
fn server_line(cluster: &str, address: &str) -> String {
    let path = if cluster == ClusterId::built_in().as_str() { String::new() } else { format!("/clusters/{cluster}") };
    format!("    server: https://{address}{path}\n")
}

pub(crate) fn kubeconfig(cluster: &str, address: &str, ca_pem: &str) -> String {
    let ca = STANDARD.encode(ca_pem);
    let server = server_line(cluster, address);
    format!(
        "apiVersion: v1\nkind: Config\nclusters:\n- name: \"\"\n  cluster:\n    certificate-authority-data: {ca}\n{server}"
    )
}

/// Sets the address and the current CA in the ConfigMap, unless an administrator has replaced the default server,
/// `PROXY`, with another one. In either case, replaces the signatures in the ConfigMap.
pub(crate) fn renew(
    map: &mut Value,
    cluster: &str,
    address: &str,
    ca_pem: &str,
    tokens: &[StoredToken],
    now: Timestamp,
) {
    if field::text(map, &KUBECONFIG).is_none_or(|text| text.contains(&server_line(cluster, PROXY))) {
        field::set(map, &KUBECONFIG, kubeconfig(cluster, address, ca_pem));
    }

    let content = field::text_or_empty(map, &KUBECONFIG).to_owned();
    let Some(data) = field::ensure_map(map, &["data"]) else { return };
    data.retain(|key, _| !key.starts_with(SIGNATURE));
    for token in tokens.iter().filter(|token| token.signs && !token.has_expired(now)) {
        data.insert(format!("{SIGNATURE}{}", token.id), signature(&token.id, &token.secret, &content).into());
    }
}

pub(crate) fn is_signed(map: &Value) -> bool {
    field::map(map, &["data"]).is_some_and(|data| data.keys().any(|key| key.starts_with(SIGNATURE)))
}

/// Returns a detached JSON Web Signature of `content`. kubeadm compares it as text, so the header has to be exactly
/// this.
fn signature(id: &str, secret: &str, content: &str) -> String {
    let header = URL_SAFE_NO_PAD.encode(format!(r#"{{"alg":"HS256","kid":"{id}"}}"#));
    let signed = format!("{header}.{}", URL_SAFE_NO_PAD.encode(content));
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), signed.as_bytes());
    format!("{header}..{}", URL_SAFE_NO_PAD.encode(tag))
}

/// Reads the bootstrap tokens of a cluster, including expired ones. No other Secret is decrypted.
pub(crate) fn tokens(writer: &Writer, view: &View, cluster: &str) -> Result<Vec<StoredToken>, Problem> {
    let mut found = Vec::new();
    let Ok(prefix) = KeyPrefix::namespace(cluster, SECRETS.group, SECRETS.resource, NAMESPACE) else {
        return Ok(found);
    };

    let mut after = SECRETS.key(cluster, NAMESPACE, NAME_PREFIX);
    loop {
        let page = view.scan(&prefix, after.as_ref(), PAGE)?;
        for (key, record) in &page.records {
            let Some(id) = key.parts().name.strip_prefix(NAME_PREFIX) else { return Ok(found) };
            let secret = records::parse(&writer.store.root_key, SECRETS.kind(), record)?;
            if let Some(token) = StoredToken::read(id, &secret) {
                found.push(token);
            }
        }

        match page.records.last() {
            Some((key, _)) if page.more => after = Some(key.clone()),
            _ => return Ok(found),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A signature has an empty payload part. The expected value was computed with Python's `hmac`.
    #[test]
    fn signatures_are_detached() {
        assert_eq!(
            signature("abcdef", "0123456789abcdef", "kind: Config\n"),
            "eyJhbGciOiJIUzI1NiIsImtpZCI6ImFiY2RlZiJ9..3ZR7IfHD4V0NLYjj9trDyCFIZSwMzkyMpnxx9vCiSPI"
        );
    }
}
