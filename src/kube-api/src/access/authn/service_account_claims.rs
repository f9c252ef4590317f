//! The claims of service-account tokens, as in upstream, and [`NewToken`], which signs them.
//!
//! Tokens from the `TokenRequest` API expire, and are bound to the service account and maybe to another object. Tokens
//! in Secrets have the older form of claims and no expiry. Both also have the claim `quilt.sh`: the cluster that they
//! belong to, and when they expire in *cluster time*, the clock that all replicas share.

use quilt_objects::rules::system_objects::API_ISSUER;
use quilt_proto::ClusterId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::bound::Bound;
use super::issuer::Signer;
use super::jwt::SigningError;
use super::secret::fresh_id;
use crate::access::identity::service_account_user;

/// The issuer of tokens in Secrets, which is the same in every Kubernetes cluster.
const STORED_ISSUER: &str = "kubernetes/serviceaccount";
/// The name of the claim that this control plane adds.
const QUILT_CLAIM: &str = "quilt.sh";

/// An object that a token is bound to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reference {
    pub name: String,
    /// The uid of the object. It is empty if this refers to a Pod's node, and that node has no Node object.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
}

/// The claim `kubernetes.io`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    pub namespace: String,
    pub(crate) serviceaccount: Reference,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<Reference>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<Reference>,
    /// The Node that the token is bound to. In a token that is bound to a Pod, this is the Pod's node, only for
    /// information.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<Reference>,
    /// The time by which clients should have renewed the token, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) warnafter: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct QuiltClaim {
    cluster: String,
    /// The expiry in cluster time. `None` for tokens that do not expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_cluster_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bound: Option<Bound>,
}

/// The claims of a token of either form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Claims {
    pub cluster: String,
    pub issuer: String,
    /// The claim `aud`. `None` for a token in a Secret, whose audience is always the Kubernetes API.
    pub(crate) audiences: Option<Vec<String>>,
    pub id: String,
    pub binding: Binding,
    /// The expiry in cluster time. `None` for a token that does not expire.
    pub expires_at_ms: Option<u64>,
    /// The claim `exp`, in Unix seconds.
    pub expires_at: Option<u64>,
    /// Set if a short-lived credential has requested the token, which then expires and is revoked with that credential.
    /// For a token in a Secret, this is stored in the Secret instead.
    pub bound: Option<Bound>,
}

#[derive(Deserialize)]
struct ExpiringClaims {
    iss: String,
    aud: Vec<String>,
    jti: String,
    #[serde(rename = "kubernetes.io")]
    binding: Binding,
}

#[derive(Deserialize)]
struct SecretTokenClaims {
    iss: String,
    jti: String,
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    namespace: String,
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    secret: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    name: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    uid: String,
}

impl Claims {
    /// Parses either form. Returns `None` if these are not the claims of a service-account token of this control plane.
    pub(crate) fn parse(claims: &Value) -> Option<Self> {
        let QuiltClaim { cluster, expires_at_cluster_ms, bound } =
            QuiltClaim::deserialize(claims.get(QUILT_CLAIM)?).ok()?;

        if let Ok(ExpiringClaims { iss, aud, jti, binding }) = ExpiringClaims::deserialize(claims) {
            // Only a token in a Secret can be without an expiry.
            let expires_at_ms = Some(expires_at_cluster_ms?);
            let expires_at = claims["exp"].as_u64();
            return Some(Self {
                cluster,
                issuer: iss,
                audiences: Some(aud),
                id: jti,
                binding,
                expires_at_ms,
                expires_at,
                bound,
            });
        }

        let SecretTokenClaims { iss, jti, namespace, secret, name, uid } =
            SecretTokenClaims::deserialize(claims).ok()?;
        let binding = Binding {
            namespace,
            serviceaccount: Reference { name, uid },
            secret: Some(Reference { name: secret, uid: String::new() }),
            ..Binding::default()
        };

        let is_stored = iss == STORED_ISSUER;
        is_stored.then_some(Self {
            cluster,
            issuer: iss,
            audiences: None,
            id: jti,
            binding,
            expires_at_ms: None,
            expires_at: None,
            bound,
        })
    }
}

/// Returns the value of the claim `iss` in the tokens of a cluster. The cluster's OIDC discovery document and public
/// keys are served below this URL.
#[must_use]
pub fn issuer(cluster: &str) -> String {
    if cluster == ClusterId::built_in().as_str() {
        API_ISSUER.to_owned()
    } else {
        format!("{API_ISSUER}/clusters/{cluster}")
    }
}

/// Returns the audiences of tokens for the API itself, in the cluster of `issuer`. The first is the default.
#[must_use]
pub(crate) fn api_audiences(issuer: &str) -> Vec<String> {
    let mut audiences = vec![issuer.to_owned(), API_ISSUER.to_owned()];
    audiences.dedup();
    audiences
}

fn subject(binding: &Binding) -> String {
    service_account_user(&binding.namespace, &binding.serviceaccount.name)
}

/// An expiring token that is yet to be signed.
#[derive(Clone, Debug)]
pub(crate) struct NewToken<'a> {
    pub cluster: &'a str,
    pub(crate) audiences: &'a [String],
    pub binding: Binding,
    pub ttl_secs: u64,
    /// The current wall time, in Unix milliseconds.
    pub wall_ms: u64,
    pub cluster_ms: u64,
    pub bound: Option<&'a Bound>,
}

impl NewToken<'_> {
    /// # Errors
    /// See [`SigningError`].
    pub(crate) fn sign(&self, signer: &Signer) -> Result<String, SigningError> {
        let now = self.wall_ms / 1000;
        let expires_at_cluster_ms = Some(self.cluster_ms + self.ttl_secs * 1000);
        signer.key.sign(&json!({
            "iss": signer.issuer, "sub": subject(&self.binding), "aud": self.audiences,
            "iat": now, "nbf": now, "exp": now + self.ttl_secs, "jti": fresh_id(), "kubernetes.io": self.binding,
            QUILT_CLAIM: QuiltClaim { cluster: self.cluster.to_owned(), expires_at_cluster_ms, bound: self.bound.cloned() },
        }))
    }
}

/// Signs a token for the Secret `secret`, and returns it with its id. The token is valid as long as the Secret contains
/// it.
///
/// # Errors
/// See [`SigningError`].
pub(crate) fn sign_stored(
    signer: &Signer,
    cluster: &str,
    namespace: &str,
    secret: &str,
    account: Reference,
) -> Result<(String, String), SigningError> {
    let id = fresh_id();
    let binding = Binding { namespace: namespace.to_owned(), serviceaccount: account, ..Binding::default() };
    let token = signer.key.sign(&json!({
        "iss": STORED_ISSUER, "sub": subject(&binding), "jti": id,
        "kubernetes.io/serviceaccount/namespace": namespace,
        "kubernetes.io/serviceaccount/secret.name": secret,
        "kubernetes.io/serviceaccount/service-account.name": binding.serviceaccount.name,
        "kubernetes.io/serviceaccount/service-account.uid": binding.serviceaccount.uid,
        QUILT_CLAIM: QuiltClaim { cluster: cluster.to_owned(), expires_at_cluster_ms: None, bound: None },
    }))?;
    Ok((token, id))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The claims of other tokens are refused, and so is the expiring form without an expiry.
    #[test]
    fn claims_of_both_forms() {
        let own = json!({"cluster": "c", "expires_at_cluster_ms": 5});
        let bound =
            json!({"namespace": "ns", "serviceaccount": {"name": "a", "uid": "u"}, "pod": {"name": "p", "uid": "v"}});
        let claims = json!({"iss": "i", "aud": ["x"], "jti": "j", "kubernetes.io": bound, "quilt.sh": own});
        let parsed = Claims::parse(&claims).expect("ours");
        assert_eq!(parsed.cluster, "c");
        assert_eq!(parsed.expires_at_ms, Some(5));
        assert_eq!(parsed.binding.pod, Some(Reference { name: "p".into(), uid: "v".into() }));

        let change = |key: &str, value: Value| {
            let mut changed = claims.clone();
            changed[key] = value;
            Claims::parse(&changed)
        };
        assert_eq!(change("quilt.sh", json!({"cluster": "c"})), None);
        assert_eq!(change("quilt.sh", Value::Null), None);
        assert_eq!(change("aud", json!("x")), None);
        assert_eq!(change("kubernetes.io", json!({"namespace": "ns"})), None);

        for other in [json!({}), json!([]), json!("text"), json!({"sub": "tenant"})] {
            assert_eq!(Claims::parse(&other), None);
        }
    }

    /// Every cluster has its own issuer. The API of each also accepts the audience
    /// `https://kubernetes.default.svc.cluster.local`, the name by which Pods know it.
    #[test]
    fn issuers_and_audiences() {
        let [built_in, other] = ["default", "c1"].map(issuer);
        assert_eq!(built_in, "https://kubernetes.default.svc.cluster.local");
        assert_eq!(other, "https://kubernetes.default.svc.cluster.local/clusters/c1");
        assert_eq!(api_audiences(&built_in).len(), 1);
        assert_eq!(api_audiences(&other), [other, built_in]);
    }
}
