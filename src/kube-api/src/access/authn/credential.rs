//! [`PresentedKeys`]: collects the credentials in a request, and tries each until one is valid. API keys and admin keys
//! are looked up here by their digest; tokens and certificates have modules of their own.
//!
//! Authenticating an invalid credential returns `None`, whatever is wrong with it, so that a client cannot learn which
//! keys exist.
//!
//! *Cluster time* is the clock of the replicated state, which all replicas share.

use std::collections::BTreeMap;
use std::sync::Arc;

use http::HeaderMap;
use quilt_api_types::Object;
use quilt_proto::{Compare, Key, Revision};
use quilt_raft::{ReadError, View};
use quilt_values::timestamp::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::admin_key::AdminKey;
use super::bootstrap_token::BootstrapToken;
use super::bound::{self, Bound};
use super::certificate::PresentedCertificate;
use super::console_token;
use super::logins::Method;
use super::role::{KeyKind, KeyRecord, LimitedKey};
use super::secret::Digest;
use super::service_account::ServiceAccountToken;
use super::tenant_token::PresentedToken;
use crate::access::identity::{Identity, PeerCertificate};
use crate::store::parsed::ParsedRecords;
use crate::store::{describe_damage, directory, tenant_range};

/// Header of a tenant's API key.
pub const API_KEY_HEADER: &str = "x-api-key";
/// Header of the admin key.
pub const ADMIN_KEY_HEADER: &str = "x-quilt-admin-key";

/// The owner of a valid credential.
#[derive(Clone, Debug, PartialEq)]
pub enum Principal {
    /// An operator, who belongs to no tenant.
    Admin(AdminKey),
    /// A tenant with all its rights, authenticated by an API key with the role `owner` or by a tenant token.
    Tenant {
        id: String,
        /// The id of the key. Empty for a token.
        key_id: String,
        /// The extra attributes of the Kubernetes user: the name of the key, or the id of the token.
        extra: BTreeMap<String, Vec<String>>,
        bound: Option<Arc<Bound>>,
    },
    /// An API key that has only some of its tenant's rights, because of its role or because it is for one cluster.
    Limited(Box<LimitedKey>),
    /// A user of the Kubernetes API.
    User(Box<Identity>),
}

/// An authenticated principal.
#[derive(Clone, Debug)]
pub struct Authenticated {
    pub principal: Principal,
    /// Preconditions of a write by this principal: neither the credential nor its tenant has changed.
    pub compares: Vec<Compare>,
}

/// The credentials in a request, in the order in which they are tried.
#[derive(Clone, Debug, Default)]
pub struct PresentedKeys {
    candidates: Vec<Candidate>,
    /// The wall time that [`PresentedKeys::at`] has set, in Unix seconds. It is used unless the current time is later.
    at_secs: u64,
}

#[derive(Clone, Debug)]
enum Candidate {
    Key(PresentedKey),
    Token(Box<PresentedToken>),
    ServiceAccount(Box<ServiceAccountToken>),
    Certificate(PresentedCertificate),
    Bootstrap(Box<BootstrapToken>),
}

#[derive(Clone, Debug)]
struct PresentedKey {
    digest: Digest,
    method: Method,
    /// The storage key of the token's record, if the credential is a login token of the web console.
    console: Option<Key>,
    /// Cluster time of the request.
    now_ms: u64,
}

impl PresentedKeys {
    /// Collects the credentials for the routes of tenants: `X-Api-Key` first, then Bearer, which can be a key or a
    /// token. `now_ms` is cluster time.
    #[must_use]
    pub fn for_tenant(headers: &HeaderMap, now_ms: u64) -> Self {
        Self::from_keys([header(headers, API_KEY_HEADER)], now_ms, bearer_candidate(headers, now_ms))
    }

    /// Collects the credentials for the routes of admins: `X-Quilt-Admin-Key` first, then Bearer. `now_ms` is cluster
    /// time.
    #[must_use]
    pub fn for_admin(headers: &HeaderMap, now_ms: u64) -> Self {
        Self::from_keys([header(headers, ADMIN_KEY_HEADER), bearer(headers)], now_ms, None)
    }

    /// Collects the credentials for the Kubernetes API, which accepts every kind. `now_ms` is cluster time.
    #[must_use]
    pub fn any(headers: &HeaderMap, now_ms: u64) -> Self {
        let keys = [header(headers, API_KEY_HEADER), header(headers, ADMIN_KEY_HEADER)];
        Self::from_keys(keys, now_ms, bearer_candidate(headers, now_ms))
    }

    /// Takes a text as if a client had sent it as a Bearer token.
    pub fn from_text(text: &str, now_ms: u64) -> Self {
        Self::from_keys([], now_ms, Some(Candidate::from_bearer(text, now_ms)))
    }

    fn from_keys<const N: usize>(keys: [Option<&str>; N], now_ms: u64, last: Option<Candidate>) -> Self {
        let keys = keys.into_iter().flatten().map(|key| Candidate::key(key, now_ms));
        Self { candidates: keys.chain(last).collect(), at_secs: 0 }
    }

    /// Adds the certificate of the connection, unless the request has another credential. If that other credential is
    /// invalid, the request is refused. `now_secs` is wall time.
    #[must_use]
    pub(crate) fn or_certificate(mut self, peer: Option<&PeerCertificate>, now_secs: u64) -> Self {
        if self.candidates.is_empty()
            && let Some(certificate) = peer.and_then(|peer| peer.0.clone())
        {
            self.candidates.push(Candidate::Certificate(PresentedCertificate { certificate, now_secs }));
        }
        self
    }

    /// Adds a bootstrap token, which is looked up only in the cluster that the request addresses.
    #[must_use]
    pub(crate) fn or_bootstrap_token(mut self, token: Option<BootstrapToken>) -> Self {
        if let Some(token) = token {
            self.candidates.push(Candidate::Bootstrap(Box::new(token)));
        }
        self
    }

    /// Returns the credentials for a check at a later time, when they may have expired. `now_ms` is cluster time, and
    /// `now_secs` is wall time.
    #[must_use]
    pub fn at(mut self, now_ms: u64, now_secs: u64) -> Self {
        self.at_secs = now_secs;
        for candidate in &mut self.candidates {
            match candidate {
                Candidate::Key(key) => key.now_ms = now_ms,
                Candidate::Token(token) => token.now_ms = now_ms,
                Candidate::ServiceAccount(token) => token.now_ms = now_ms,
                Candidate::Certificate(certificate) => certificate.now_secs = now_secs,
                Candidate::Bootstrap(token) => token.now = Timestamp(now_secs * 1000),
            }
        }
        self
    }

    /// Whether there is no credential, so that the request can be refused without reading state.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.candidates.is_empty()
    }

    /// Returns the kind of the credential, for metrics. The first candidate decides, except for a bootstrap token: its
    /// text is first tried as a key, so it is recognized by the last candidate.
    pub fn method(&self) -> Method {
        match (self.candidates.first(), self.candidates.last()) {
            (_, Some(Candidate::Bootstrap(_))) => Method::BootstrapToken,
            (Some(Candidate::Key(key)), _) => key.method,
            (Some(Candidate::Token(_)), _) => Method::TenantToken,
            (Some(Candidate::ServiceAccount(_)), _) => Method::ServiceAccount,
            (Some(Candidate::Certificate(_)), _) => Method::Certificate,
            (Some(Candidate::Bootstrap(_)) | None, _) => Method::None,
        }
    }

    /// Returns the cluster that has issued a credential, according to the credential itself. Only
    /// [`PresentedKeys::authenticate`] shows whether that is true.
    pub(crate) fn home(&self) -> Option<&str> {
        self.candidates.iter().find_map(|candidate| match candidate {
            Candidate::ServiceAccount(token) => Some(token.cluster()),
            Candidate::Certificate(certificate) => Some(certificate.cluster()),
            Candidate::Bootstrap(token) => Some(token.cluster()),
            Candidate::Key(_) | Candidate::Token(_) => None,
        })
    }

    /// Returns the first admin key that is valid in `view`, of any role, and the preconditions of its writes.
    ///
    /// # Errors
    /// When `view` cannot be read.
    pub fn authenticate_admin(&self, view: &View) -> Result<Option<(AdminKey, Vec<Compare>)>, ReadError> {
        Ok(match self.authenticate(view, |principal| matches!(principal, Principal::Admin(_)))? {
            Some(Authenticated { principal: Principal::Admin(key), compares }) => Some((key, compares)),
            _ => None,
        })
    }

    /// Returns the first credential that is valid in `view` and whose principal `accept` allows.
    ///
    /// # Errors
    /// When `view` cannot be read.
    pub fn authenticate(
        &self,
        view: &View,
        accept: impl Fn(&Principal) -> bool,
    ) -> Result<Option<Authenticated>, ReadError> {
        let now_secs = self.at_secs.max(view.wall_ms() / 1000);

        for candidate in &self.candidates {
            let authenticated = match candidate {
                Candidate::Key(key) => key.authenticate(view, now_secs)?,
                Candidate::Token(token) => token.authenticate(view, now_secs)?,
                Candidate::ServiceAccount(token) => token.authenticate(view, now_secs)?,
                Candidate::Certificate(certificate) => certificate.authenticate(view)?,
                Candidate::Bootstrap(token) => token.authenticate(view)?,
            };
            if let Some(authenticated) = authenticated.filter(|found| accept(&found.principal)) {
                return Ok(Some(authenticated));
            }
        }

        Ok(None)
    }
}

fn bearer_candidate(headers: &HeaderMap, now_ms: u64) -> Option<Candidate> {
    bearer(headers).map(|text| Candidate::from_bearer(text, now_ms))
}

impl Candidate {
    fn key(text: &str, now_ms: u64) -> Self {
        Self::Key(PresentedKey {
            digest: Digest::from_plain(text),
            method: Method::from_key(text),
            console: console_token::record_key(text),
            now_ms,
        })
    }

    fn from_bearer(text: &str, now_ms: u64) -> Self {
        if let Some(token) = ServiceAccountToken::parse(text, now_ms) {
            return Self::ServiceAccount(Box::new(token));
        }
        match PresentedToken::parse(text, now_ms) {
            Some(token) => Self::Token(Box::new(token)),
            None => Self::key(text, now_ms),
        }
    }
}

pub(super) fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let text = headers.get(name)?.to_str().ok()?.trim();
    (!text.is_empty()).then_some(text)
}

/// Returns the token in `Authorization: Bearer`.
#[must_use]
pub fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, value) = header(headers, "authorization")?.split_once(' ')?;
    let value = value.trim();
    (scheme.eq_ignore_ascii_case("bearer") && !value.is_empty()).then_some(value)
}

impl PresentedKey {
    fn authenticate(&self, view: &View, now_secs: u64) -> Result<Option<Authenticated>, ReadError> {
        match &self.console {
            Some(key) => console_token::authenticate(view, key, self.now_ms, now_secs),
            None => authenticate_key(view, self.digest.as_str(), self.now_ms, now_secs),
        }
    }
}

/// Authenticates the API key or admin key with this digest. `now_ms` is cluster time, and `now_secs` is wall time.
pub(super) fn authenticate_key(
    view: &View,
    digest: &str,
    now_ms: u64,
    now_secs: u64,
) -> Result<Option<Authenticated>, ReadError> {
    static KEYS: ParsedRecords<KeyRecord> = ParsedRecords::new();

    let Some(key) = tenant_range("credentials", "", digest) else { return Ok(None) };
    let Some(record) = view.get_cached(&key)? else { return Ok(None) };
    let Ok(stored) = KEYS.parse(&record.value) else { return Ok(None) };

    if stored.is_overdue(now_secs) {
        return Ok(None);
    }
    let Some(principal) = stored.principal(digest, now_ms) else { return Ok(None) };

    let mut compares = vec![Compare::at(&key, Revision::new(record.mod_revision))];
    let is_admin = matches!(principal, Principal::Admin(_));
    let guards = match &stored.tenant_id {
        Some(id) if !is_admin => {
            let Some(tenant) = active_tenant(view, id)? else { return Ok(None) };
            bound::guards(stored.bound.as_ref(), view, tenant)?
        }
        _ => bound::key_guards(stored.bound.as_ref(), view)?,
    };
    let Some(guards) = guards else { return Ok(None) };
    compares.extend(guards);

    Ok(Some(Authenticated { principal, compares }))
}

/// A tenant as it is stored.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TenantRecord {
    pub id: String,
    pub name: String,
    pub disabled: bool,
    /// A counter that is copied into each token of the tenant. Raising it revokes the tokens with a lower value.
    pub token_epoch: u64,
    /// The time of creation, in Unix seconds.
    pub created_at: u64,
    /// Fields that later releases have added, which are kept as they are.
    #[serde(flatten)]
    pub other: Object,
}

/// A tenant whose credentials are accepted.
#[derive(Debug)]
pub struct ActiveTenant {
    /// Tokens that carry a lower value of this counter are revoked.
    pub(super) token_epoch: u64,
    /// Precondition of a write: the tenant has not changed.
    pub unchanged: Compare,
}

/// Looks up a tenant. Returns `None` if it does not exist or is disabled.
pub fn active_tenant(view: &View, id: &str) -> Result<Option<ActiveTenant>, ReadError> {
    static TENANTS: ParsedRecords<TenantRecord> = ParsedRecords::new();

    let Some(key) = tenant_range("tenants", "", id) else { return Ok(None) };
    let Some(record) = view.get_cached(&key)? else { return Ok(None) };
    let tenant = TENANTS.parse(&record.value).map_err(|error| describe_damage(&key, &error))?;
    if tenant.disabled {
        return Ok(None);
    }

    let unchanged = Compare::at(&key, Revision::new(record.mod_revision));
    Ok(Some(ActiveTenant { token_epoch: tenant.token_epoch, unchanged }))
}

/// Whether a tenant is known to be disabled or not to exist.
#[must_use]
pub fn is_tenant_disabled(view: &View, id: &str) -> bool {
    matches!(active_tenant(view, id), Ok(None))
}

/// Looks up the tenant of a cluster. Returns `None` if there is no such cluster, or if the tenant is disabled.
pub(super) fn active_tenant_of(view: &View, cluster: &str) -> Result<Option<ActiveTenant>, ReadError> {
    match directory::find(view, cluster)? {
        Some(entry) => active_tenant(view, &entry.cluster.tenant_id),
        None => Ok(None),
    }
}

/// Returns the record of an API key that has all rights of its tenant, and never expires.
#[must_use]
pub fn api_key_record(tenant_id: &str, key_id: &str, created_at: u64) -> Value {
    let key_id = key_id.into();
    let tenant_id = Some(tenant_id.into());
    KeyRecord { kind: KeyKind::Tenant, key_id, tenant_id, created_at, ..KeyRecord::default() }.to_json()
}

#[must_use]
pub fn admin_key_record(key_id: &str, created_at: u64) -> Value {
    KeyRecord { kind: KeyKind::Admin, key_id: key_id.into(), created_at, ..KeyRecord::default() }.to_json()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The scheme is case-insensitive, spaces do not matter, and other schemes are ignored.
    #[test]
    fn bearer_tokens() {
        let with = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("Authorization", value.parse().expect("header"));
            bearer(&headers).map(str::to_owned)
        };

        assert_eq!(with("Bearer qk_x"), Some("qk_x".into()));
        assert_eq!(with("bEARER   qk_x "), Some("qk_x".into()));
        assert_eq!(with("Basic qk_x"), None);
        assert_eq!(with("Bearer "), None);
        assert_eq!(with("qk_x"), None);
    }
}
