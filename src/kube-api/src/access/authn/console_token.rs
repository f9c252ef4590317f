//! The login tokens of the web console.
//!
//! A token stands for its *parent*, the credential with which its user has logged in. The parent is checked again with
//! every request, so a token has the parent's rights and name, and ends with it. Tokens are counted by *group*: a
//! tenant, all operators, or one user of an OIDC issuer. Decision 61 in `docs/decisions/` gives the reasons.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use quilt_proto::{Compare, Key, KeyPrefix, Op, Revision};
use quilt_raft::{ReadError, Replica, View};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::bound::{self, Bound};
use super::credential::{Authenticated, Principal, active_tenant, authenticate_key};
use super::external::User;
use super::secret::{Digest, Secret, SecretKind};
use crate::access::identity::Scope;
use crate::store::{TENANT_RANGE_GROUP, put_expiring_record, read_oldest_first, tenant_range};

pub(super) const CONSOLE_TOKENS: &str = "consoletokens";
const TTL_SECS: u64 = 8 * 3_600;
/// The most tokens of one parent. A login beyond this number deletes the parent's oldest token. All logins of one OIDC
/// user count as one parent.
const TOKENS_PER_PARENT_MAX: usize = 64;
/// The most tokens of one group. A login beyond this number deletes the group's oldest token.
const TOKENS_PER_GROUP_MAX: usize = 1_024;
/// The most tokens that one transaction deletes.
const DELETIONS_MAX: usize = 100;
/// The text of a token ends with this many digits of the digest of its group. These digits are also in the storage key
/// of the token's record, so the records of a group form one range of keys, and a login can count them.
const GROUP_DIGITS: usize = 16;

static ALL: LazyLock<KeyPrefix> = LazyLock::new(|| {
    KeyPrefix::resource("", TENANT_RANGE_GROUP, CONSOLE_TOKENS).expect("constants without a zero byte")
});

/// The credential that a token stands for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Parent {
    Key {
        digest: String,
    },
    TenantToken {
        tenant: String,
        extra: BTreeMap<String, Vec<String>>,
        bound: Bound,
    },
    /// A user of an OIDC issuer. `configuration` is the digest of the issuer's settings, by which the claims were
    /// mapped to `user`.
    Oidc {
        configuration: String,
        user: User,
        scope: Scope,
    },
}

impl Parent {
    /// Returns the parent for a credential with this text, or `None` if no token can stand for it. A console token
    /// cannot be a parent, so it cannot be used to get a token that expires later.
    pub(crate) fn from_credential(text: &str, principal: &Principal) -> Option<Self> {
        match principal {
            _ if is_one(text) => None,
            Principal::User(_) => None,
            Principal::Tenant { id, key_id, extra, bound: Some(bound) } if key_id.is_empty() => {
                Some(Self::TenantToken { tenant: id.clone(), extra: extra.clone(), bound: Bound::clone(bound) })
            }
            _ => Some(Self::Key { digest: Digest::from_plain(text).as_str().to_owned() }),
        }
    }

    /// Authenticates the parent credential. `now_ms` is cluster time (the clock of the replicated state), and
    /// `now_secs` is wall time.
    pub(crate) fn authenticate(
        self,
        view: &View,
        now_ms: u64,
        now_secs: u64,
    ) -> Result<Option<Authenticated>, ReadError> {
        match self {
            Self::Key { digest } => authenticate_key(view, &digest, now_ms, now_secs),
            Self::TenantToken { tenant: id, extra, bound } => {
                let Some(tenant) = active_tenant(view, &id)? else { return Ok(None) };
                let guards = bound::guards(Some(&bound), view, tenant)?;
                let principal = Principal::Tenant { id, key_id: String::new(), extra, bound: Some(Arc::new(bound)) };
                Ok(guards.map(|compares| Authenticated { principal, compares }))
            }
            Self::Oidc { user, scope, .. } => {
                let principal = Principal::User(Box::new(user.identity(scope)));
                Ok(Some(Authenticated { principal, compares: Vec::new() }))
            }
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct TokenRecord {
    parent: Parent,
    /// The expiry in Unix seconds.
    pub(crate) expires_at: u64,
    expires_at_cluster_ms: u64,
}

/// Whether `text` has the form of a token.
#[must_use]
pub fn is_one(text: &str) -> bool {
    SecretKind::from_prefix(text) == Some(SecretKind::ConsoleToken)
}

/// Returns the key of a token's record, or `None` if `text` is not a console token.
pub(crate) fn record_key(text: &str) -> Option<Key> {
    if !is_one(text) {
        return None;
    }

    let group = text.get(text.len().checked_sub(GROUP_DIGITS)?..)?;
    tenant_range(CONSOLE_TOKENS, group, Digest::from_plain(text).as_str())
}

/// Whether `guard` is about the record of a console token.
///
/// A *guard* is a precondition that authentication adds to each write of a request: a record on which the credential
/// depends has not changed. So a request has such a guard on a token's record only if it was sent with that token.
pub(crate) fn is_guard(guard: &Compare) -> bool {
    guard.key.starts_with(ALL.bytes())
}

/// Reads the record of a token. Returns `None` if there is none, or if this release cannot parse it.
pub(crate) fn find(view: &View, key: &Key) -> Result<Option<(TokenRecord, Revision)>, ReadError> {
    let Some(stored) = view.get_cached(key)? else { return Ok(None) };
    let Ok(record) = serde_json::from_slice(&stored.value) else { return Ok(None) };

    Ok(Some((record, Revision::new(stored.mod_revision))))
}

pub(super) fn authenticate(
    view: &View,
    key: &Key,
    now_ms: u64,
    now_secs: u64,
) -> Result<Option<Authenticated>, ReadError> {
    let Some((record, revision)) = find(view, key)? else { return Ok(None) };
    if now_ms >= record.expires_at_cluster_ms || bound::has_passed(record.expires_at, now_secs) {
        return Ok(None);
    }

    let Some(mut authenticated) = record.parent.authenticate(view, now_ms, now_secs)? else { return Ok(None) };
    authenticated.compares.push(Compare::at(key, revision));
    Ok(Some(authenticated))
}

/// Prepares a new token without storing it. Returns the operations that store it, its text, and its expiry in Unix
/// seconds. `principal` is the owner of `parent`.
pub(crate) fn plan(
    replica: &Replica,
    view: &View,
    parent: &Parent,
    principal: &Principal,
) -> Result<(Vec<Op>, String, u64), ReadError> {
    let (group, bound) = match principal {
        Principal::Admin(key) => ("operators".to_owned(), &key.bound),
        Principal::Tenant { id, bound, .. } => (format!("tenant {id}"), bound),
        Principal::Limited(key) => (format!("tenant {}", key.tenant), &key.bound),
        Principal::User(identity) => (format!("user {:?} {}", identity.scope, identity.user), &identity.bound),
    };

    let digest = Digest::from_plain(&group);
    let group = &digest.as_str()[..GROUP_DIGITS];
    let text = format!("{}{group}", Secret::generate(SecretKind::ConsoleToken).plain());
    let place = record_key(&text).zip(KeyPrefix::namespace("", TENANT_RANGE_GROUP, CONSOLE_TOKENS, group).ok());
    let (key, prefix) = place.ok_or_else(|| ReadError::Storage("a digest cannot be in a key".into()))?;

    // Delete the oldest tokens that exceed the limit per parent or per group. The counts start at 1 for the new token.
    let mut ops = Vec::new();
    let mut parent_count = 1;
    let mut group_count = 1;
    for (key, other) in list(view, &prefix)?.into_iter().rev() {
        let is_own = other == *parent || matches!(parent, Parent::Oidc { .. });
        if group_count == TOKENS_PER_GROUP_MAX || is_own && parent_count == TOKENS_PER_PARENT_MAX {
            ops.push(Op::delete(&key));
        } else {
            group_count += 1;
            parent_count += usize::from(is_own);
        }
    }
    ops.truncate(DELETIONS_MAX);

    let now_ms = replica.cluster_time_ms();
    let ttl_secs = bound.as_ref().map_or(TTL_SECS, |bound| bound.limit_ttl(TTL_SECS, replica));
    let expires_at = replica.wall_ms() / 1000 + ttl_secs;
    let ttl_ms = ttl_secs * 1000;
    let record = TokenRecord { parent: parent.clone(), expires_at, expires_at_cluster_ms: now_ms + ttl_ms };
    ops.push(put_expiring_record(&key, &json!(record), ttl_ms.max(1)));

    Ok((ops, text, expires_at))
}

/// Returns the deletions of the tokens of OIDC users whose issuer's settings have changed or were removed, at most
/// `DELETIONS_MAX`. `current` has the digests of the settings of all issuers that allow logins to the console.
pub(crate) fn delete_outdated(view: &View, current: &[String]) -> Result<Vec<Op>, ReadError> {
    let mut all = list(view, &ALL)?;
    all.retain(|(_, parent)| matches!(parent, Parent::Oidc { configuration, .. } if !current.contains(configuration)));
    Ok(all.iter().take(DELETIONS_MAX).map(|(key, _)| Op::delete(key)).collect())
}

/// Lists the tokens under `prefix`, the oldest first.
fn list(view: &View, prefix: &KeyPrefix) -> Result<Vec<(Key, Parent)>, ReadError> {
    let all = read_oldest_first(view, prefix)?.into_iter();
    Ok(all
        .filter_map(|(key, stored)| Some((key, serde_json::from_slice::<TokenRecord>(&stored.value).ok()?.parent)))
        .collect())
}
