//! [`Bound`]: how long a short-lived credential is valid, and what revokes it. Every credential that a short-lived
//! credential creates carries a copy of its bound, and so expires and is revoked with it. Decision 44 in
//! `docs/decisions/` gives the reasons.
//!
//! An expiry is stored for two clocks: *cluster time*, a replicated clock on which all replicas agree, and the wall
//! time that users see. *Guards* are the preconditions under which a write with the credential commits.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quilt_proto::{Compare, Revision};
use quilt_raft::{ReadError, Replica, View};
use quilt_values::field;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::credential::ActiveTenant;
use crate::access::identity::Identity;
use crate::store::tenant_range;

/// The annotation in which a Secret with a token has its bound, as JSON.
pub(crate) const ANNOTATION: [&str; 3] = ["metadata", "annotations", "quilt.sh/bound"];
/// A certificate has its bound in its last URI, after this prefix.
const URN: &str = "urn:quilt:bound:";
/// The longest chain of short-lived keys in which each key has created the next. It is limited because each request
/// with the last key reads the records of all keys in the chain.
pub const GENERATIONS_MAX: usize = 8;

/// Whether the expiry in Unix seconds has passed at wall time `now_secs`. The expiry is rounded down, so the credential
/// is still valid during that second. Wall time may be wrong, so it is only used to refuse the credential; cluster time
/// decides when the credential is deleted.
pub(crate) const fn has_passed(expires_at: u64, now_secs: u64) -> bool {
    expires_at < now_secs
}

/// Returns the expiry of a new key in cluster time and in Unix seconds. On each clock it is the earlier of `asked` and
/// the expiry of `bound`.
#[must_use]
pub fn limit_expiry(asked: Option<(u64, u64)>, bound: Option<&Bound>) -> Option<(u64, u64)> {
    let latest = bound.map(|bound| (bound.expires_at_cluster_ms, bound.expires_at));
    asked.into_iter().chain(latest).reduce(|asked, latest| (asked.0.min(latest.0), asked.1.min(latest.1)))
}

/// The limits that a credential has inherited. The default value has expired, and stands for a bound that cannot be
/// read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bound {
    /// The expiry in Unix seconds.
    pub expires_at: u64,
    pub expires_at_cluster_ms: u64,
    /// Set if the credential is derived from a *tenant token*, a tenant's short-lived credential.
    ///
    /// It is the tenant's *token epoch* at the time when that token was issued. The epoch is a counter in the tenant's
    /// record, and raising it revokes the credential.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_epoch: Option<u64>,
    /// The digests of the API keys and admin keys from which the credential is derived. Deleting any of these keys
    /// revokes the credential.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
}

impl Bound {
    /// Returns the preconditions that this bound is not revoked, or `None` if it is revoked. The caller has to add
    /// `tenant.unchanged`, the precondition that the tenant's record has not changed.
    pub(super) fn guards(&self, view: &View, tenant: &ActiveTenant) -> Result<Option<Vec<Compare>>, ReadError> {
        if self.token_epoch.is_some_and(|epoch| epoch < tenant.token_epoch) {
            return Ok(None);
        }
        key_guards(Some(self), view)
    }

    /// Returns the whole seconds that are left at cluster time `now_ms`.
    #[must_use]
    pub const fn secs_left(&self, now_ms: u64) -> u64 {
        self.expires_at_cluster_ms.saturating_sub(now_ms) / 1000
    }

    /// Shortens the lifetime of a new credential, so that it ends within this bound by both clocks.
    #[must_use]
    pub fn limit_ttl(&self, ttl_secs: u64, replica: &Replica) -> u64 {
        let printed_secs = self.expires_at.saturating_sub(replica.wall_ms() / 1000);
        ttl_secs.min(printed_secs).min(self.secs_left(replica.cluster_time_ms()))
    }

    pub(super) fn from_secret(secret: &Value) -> Option<Arc<Self>> {
        Some(Arc::new(serde_json::from_str(field::text(secret, &ANNOTATION)?).unwrap_or_default()))
    }

    pub(crate) fn to_uri(&self) -> String {
        format!("{URN}{}", URL_SAFE_NO_PAD.encode(json!(self).to_string()))
    }

    pub(super) fn from_uri(uri: &str) -> Option<Arc<Self>> {
        let text = URL_SAFE_NO_PAD.decode(uri.strip_prefix(URN)?).unwrap_or_default();
        Some(Arc::new(serde_json::from_slice(&text).unwrap_or_default()))
    }
}

/// Returns the preconditions that no key of a bound is revoked, or `None` if one is.
pub(crate) fn key_guards(bound: Option<&Bound>, view: &View) -> Result<Option<Vec<Compare>>, ReadError> {
    let mut guards = Vec::new();
    for digest in bound.iter().flat_map(|bound| &bound.keys) {
        let Some(key) = tenant_range("credentials", "", digest) else { return Ok(None) };
        let Some(record) = view.get_cached(&key)? else { return Ok(None) };
        guards.push(Compare::at(&key, Revision::new(record.mod_revision)));
    }
    Ok(Some(guards))
}

/// Returns the preconditions that the tenant of a credential has not changed and that its bound is not revoked. Returns
/// `None` if the bound is revoked.
pub(super) fn guards(
    bound: Option<&Bound>,
    view: &View,
    tenant: ActiveTenant,
) -> Result<Option<Vec<Compare>>, ReadError> {
    let guards = match bound {
        Some(bound) => bound.guards(view, &tenant)?,
        None => Some(Vec::new()),
    };
    let Some(mut guards) = guards else { return Ok(None) };

    guards.push(tenant.unchanged);
    Ok(Some(guards))
}

impl Identity {
    /// Returns the bound for the credentials that this identity creates.
    #[must_use]
    pub fn inherited_bound(&self) -> Option<&Bound> {
        self.bound.as_deref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A bound is read as it was written, and a damaged one has expired.
    #[test]
    fn a_damaged_bound_has_expired() {
        let bound = Bound { expires_at: 9, expires_at_cluster_ms: 5_500, token_epoch: Some(0), keys: vec!["a".into()] };
        assert_eq!(Bound::from_uri(&bound.to_uri()).as_deref(), Some(&bound));
        assert_eq!(bound.secs_left(1_000), 4);
        assert_eq!(bound.secs_left(6_000), 0);
        assert_eq!(Bound::from_uri("spiffe://example.com/a"), None);
        assert_eq!(Bound::from_uri("urn:quilt:bound:?").map(|bound| bound.expires_at), Some(0));

        let mut secret = json!({});
        assert_eq!(Bound::from_secret(&secret), None);
        field::set(&mut secret, &ANNOTATION, "{");
        assert_eq!(Bound::from_secret(&secret).map(|bound| bound.expires_at), Some(0));
    }
}
