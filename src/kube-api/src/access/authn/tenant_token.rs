//! The tokens of tenants: JWTs that grant the same rights as a tenant's API key, for a limited time.
//!
//! Their claims `iat` and `exp` are wall time, for clients. The expiry is also in a claim in *cluster time*, which all
//! replicas share and which does not jump.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use quilt_proto::Compare;
use quilt_raft::{ReadError, View};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::bound::{Bound, has_passed, key_guards};
use super::credential::{Authenticated, Principal, active_tenant};
use super::issuer::{Signer, TENANT_TOKENS};
use super::jwt::{SigningError, UnverifiedToken};
use super::secret::fresh_id;
use crate::access::identity::CREDENTIAL_ID;

/// The claim `aud`. Tokens for other audiences give no access to the API of a tenant.
const AUDIENCE: &str = "quilt";
/// Longest validity.
pub const TTL_SECS_MAX: u64 = 86_400;
/// A token is accepted for this long after its expiry in cluster time, because a replica only estimates that time.
const LEEWAY_MS: u64 = 5_000;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Claims {
    iss: String,
    aud: String,
    /// Id of the tenant.
    sub: String,
    /// The time of issue, in Unix seconds like `exp`.
    iat: u64,
    exp: u64,
    jti: String,
    /// The value of the tenant's counter `token_epoch` when the token was issued. Raising that counter revokes the
    /// token.
    token_epoch: u64,
    /// When the token expires, in cluster time.
    expires_at_cluster_ms: u64,
    /// The digests of the short-lived admin keys from which the token is derived. Revoking any of them revokes the
    /// token.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    keys: Vec<String>,
}

/// A token that is yet to be signed.
#[derive(Clone, Copy, Debug)]
pub struct NewTenantToken<'a> {
    pub tenant: &'a str,
    pub token_epoch: u64,
    /// The validity, which is at most [`TTL_SECS_MAX`].
    pub ttl_secs: u64,
    /// The current wall time, in Unix milliseconds.
    pub wall_ms: u64,
    pub cluster_ms: u64,
    /// The digests of the short-lived admin keys from which the token is derived. Revoking any of them revokes the
    /// token.
    pub keys: &'a [String],
}

impl NewTenantToken<'_> {
    /// The claim `exp`, in Unix seconds.
    #[must_use]
    pub const fn expires_at(&self) -> u64 {
        self.wall_ms / 1000 + self.ttl_secs
    }

    /// # Errors
    /// See [`SigningError`].
    pub fn sign(&self, signer: &Signer) -> Result<String, SigningError> {
        let claims = Claims {
            iss: signer.issuer.clone(),
            aud: AUDIENCE.into(),
            sub: self.tenant.into(),
            iat: self.wall_ms / 1000,
            exp: self.expires_at(),
            jti: fresh_id(),
            token_epoch: self.token_epoch,
            expires_at_cluster_ms: self.cluster_ms + self.ttl_secs * 1000,
            keys: self.keys.to_vec(),
        };
        signer.key.sign(&json!(claims))
    }
}

/// Whether `text` has the form of a tenant token, valid or not. The signature is not checked, because this replica may
/// not know the signing key of a new token yet.
pub(super) fn is_tenant_token(text: &str) -> bool {
    let claims = UnverifiedToken::parse(text).and_then(|token| token.unverified_claims());
    claims.and_then(|claims| Claims::deserialize(claims).ok()).is_some_and(|claims| claims.aud == AUDIENCE)
}

/// A token in a request.
#[derive(Clone, Debug)]
pub(super) struct PresentedToken {
    token: UnverifiedToken,
    /// Cluster time of the request.
    pub(super) now_ms: u64,
    /// The public key that has verified the signature, and the claims.
    ///
    /// They are kept because one request can be authenticated several times, each time on a newer view (snapshot) of
    /// the replicated state: for example, again before the request is refused or its write is proposed.
    verified: OnceLock<(Vec<u8>, Claims)>,
}

impl PresentedToken {
    /// Parses a token without verifying it. Returns `None` if `text` is not a JWT of this control plane's form.
    pub(super) fn parse(text: &str, now_ms: u64) -> Option<Self> {
        Some(Self { token: UnverifiedToken::parse(text)?, now_ms, verified: OnceLock::new() })
    }

    /// Returns the claims, if the private key of `public_key` signed them.
    fn claims(&self, public_key: &[u8]) -> Option<&Claims> {
        if self.verified.get().is_none() {
            let claims = serde_json::from_value(self.token.verify(public_key)?).ok()?;
            // Another thread may have verified it at the same time, with the same result.
            let _ = self.verified.set((public_key.to_vec(), claims));
        }

        self.verified.get().filter(|(verified_by, _)| verified_by == public_key).map(|(_, claims)| claims)
    }

    pub(super) fn authenticate(&self, view: &View, now_secs: u64) -> Result<Option<Authenticated>, ReadError> {
        let Some(key) = TENANT_TOKENS.verifying_key(view, self.token.key_id())? else { return Ok(None) };
        let Some(claims) = self.claims(&key.public_key) else { return Ok(None) };

        let is_valid = claims.iss == key.issuer
            && claims.aud == AUDIENCE
            && claims.exp.saturating_sub(claims.iat) <= TTL_SECS_MAX
            && !has_passed(claims.exp, now_secs)
            && self.now_ms < claims.expires_at_cluster_ms.saturating_add(LEEWAY_MS);
        if !is_valid {
            return Ok(None);
        }

        let Some(tenant) = active_tenant(view, &claims.sub)? else { return Ok(None) };
        if claims.token_epoch < tenant.token_epoch {
            return Ok(None);
        }

        let bound = Bound {
            expires_at: claims.exp,
            expires_at_cluster_ms: claims.expires_at_cluster_ms,
            token_epoch: Some(claims.token_epoch),
            keys: claims.keys.clone(),
        };
        let Some(guards) = key_guards(Some(&bound), view)? else { return Ok(None) };
        let compares: Vec<Compare> = [key.unchanged, tenant.unchanged].into_iter().chain(guards).collect();

        let principal = Principal::Tenant {
            id: claims.sub.clone(),
            key_id: String::new(),
            extra: BTreeMap::from([(CREDENTIAL_ID.into(), vec![format!("JTI={}", claims.jti)])]),
            bound: Some(Arc::new(bound)),
        };
        Ok(Some(Authenticated { principal, compares }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::authn::jwt::SigningKey;

    /// A token is recognised without its key, and the tokens of other services are not.
    #[test]
    fn the_form_of_a_token() {
        let key = SigningKey::from_pkcs8("k", &SigningKey::generate().expect("a key")).expect("a key");
        let signer = Signer { issuer: "https://quilt".into(), key, compares: Vec::new(), ops: Vec::new() };
        let new =
            NewTenantToken { tenant: "t", token_epoch: 0, ttl_secs: 60, wall_ms: 1_000, cluster_ms: 0, keys: &[] };
        assert!(is_tenant_token(&new.sign(&signer).expect("signed")));

        let other = json!({"iss": "https://idp", "aud": "quilt", "sub": "ada", "iat": 1, "exp": 61});
        assert!(!is_tenant_token(&signer.key.sign(&other).expect("signed")));
        assert!(!is_tenant_token("qk_x"));
        assert!(!is_tenant_token("a.b.c"));
    }
}
