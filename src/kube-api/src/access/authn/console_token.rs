//! The tokens of the web console (decision 61). One stands for the credential with which its user has logged in: that is
//! checked again with every request, so a token has its rights and its name, and ends with it.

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
/// A login beyond these numbers ends the oldest token: of its credential, and of its group.
const OF_PARENT_MAX: usize = 64;
const OF_GROUP_MAX: usize = 1_024;
/// In one transaction.
const DELETIONS_MAX: usize = 100;
/// A token ends with the name of its group: a tenant, all operators, or a user of an issuer. The records of a group are
/// one range of keys, so that a login can count them.
const GROUP_DIGITS: usize = 16;

static ALL: LazyLock<KeyPrefix> = LazyLock::new(|| {
    KeyPrefix::resource("", TENANT_RANGE_GROUP, CONSOLE_TOKENS).expect("constants without a zero byte")
});

/// What a token stands for.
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
    /// `configuration` is the digest of the issuer's entry, which has made a user of the claims.
    Oidc {
        configuration: String,
        user: User,
        scope: Scope,
    },
}

impl Parent {
    /// Of a credential with this text. `None` if no token can stand for it. So a token cannot be used to get a later one.
    pub(crate) fn of(text: &str, principal: &Principal) -> Option<Self> {
        match principal {
            _ if is_one(text) => None,
            Principal::User(_) => None,
            Principal::Tenant { id, key_id, extra, bound: Some(bound) } if key_id.is_empty() => {
                Some(Self::TenantToken { tenant: id.clone(), extra: extra.clone(), bound: Bound::clone(bound) })
            }
            _ => Some(Self::Key { digest: Digest::of(text).as_str().to_owned() }),
        }
    }

    /// `now_ms` is cluster time, `now_secs` wall time.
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
    /// Unix seconds.
    pub(crate) expires_at: u64,
    expires_at_cluster_ms: u64,
}

/// Whether `text` has the form of a token.
#[must_use]
pub fn is_one(text: &str) -> bool {
    SecretKind::of(text) == Some(SecretKind::ConsoleToken)
}

/// Where the record of a token is. `None` if `text` has another form.
pub(crate) fn record_key(text: &str) -> Option<Key> {
    let group = text.get(text.len().checked_sub(GROUP_DIGITS)?..).filter(|_| is_one(text))?;
    tenant_range(CONSOLE_TOKENS, group, Digest::of(text).as_str())
}

/// Whether a guard of an identity is that of a token.
pub(crate) fn is_guard(guard: &Compare) -> bool {
    guard.key.starts_with(ALL.bytes())
}

/// `None` also for a record that this release cannot read.
pub(crate) fn find(view: &View, key: &Key) -> Result<Option<(TokenRecord, Revision)>, ReadError> {
    let stored = view.get_cached(key)?;
    Ok(stored
        .and_then(|stored| Some((serde_json::from_slice(&stored.value).ok()?, Revision::new(stored.mod_revision)))))
}

pub(super) fn authenticate(
    view: &View,
    key: &Key,
    now_ms: u64,
    now_secs: u64,
) -> Result<Option<Authenticated>, ReadError> {
    let valid = find(view, key)?.filter(|(record, _)| now_ms < record.expires_at_cluster_ms);
    let valid = valid.filter(|(record, _)| !bound::has_passed(record.expires_at, now_secs));
    let Some((record, revision)) = valid else { return Ok(None) };
    Ok(record.parent.authenticate(view, now_ms, now_secs)?.map(|mut found| {
        found.compares.push(Compare::at(key, revision));
        found
    }))
}

/// The operations that store a new token, its text, and when it expires. `principal` is that of `parent`.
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
    let digest = Digest::of(&group);
    let group = &digest.as_str()[..GROUP_DIGITS];
    let text = format!("{}{group}", Secret::generate(SecretKind::ConsoleToken).plain());
    let place = record_key(&text).zip(KeyPrefix::namespace("", TENANT_RANGE_GROUP, CONSOLE_TOKENS, group).ok());
    let (key, prefix) = place.ok_or_else(|| ReadError::Storage("a digest cannot be in a key".into()))?;

    let mut ops = Vec::new();
    let mut of_parent = 1;
    let mut of_group = 1;
    for (key, other) in list(view, &prefix)?.into_iter().rev() {
        let is_own = other == *parent || matches!(parent, Parent::Oidc { .. });
        if of_group == OF_GROUP_MAX || is_own && of_parent == OF_PARENT_MAX {
            ops.push(Op::delete(&key));
        } else {
            of_group += 1;
            of_parent += usize::from(is_own);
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

/// Deletions of tokens whose issuer has none of these configurations any more.
pub(crate) fn delete_outdated(view: &View, current: &[String]) -> Result<Vec<Op>, ReadError> {
    let mut all = list(view, &ALL)?;
    all.retain(|(_, parent)| matches!(parent, Parent::Oidc { configuration, .. } if !current.contains(configuration)));
    Ok(all.iter().take(DELETIONS_MAX).map(|(key, _)| Op::delete(key)).collect())
}

/// The oldest first.
fn list(view: &View, prefix: &KeyPrefix) -> Result<Vec<(Key, Parent)>, ReadError> {
    let all = read_oldest_first(view, prefix)?.into_iter();
    Ok(all
        .filter_map(|(key, stored)| Some((key, serde_json::from_slice::<TokenRecord>(&stored.value).ok()?.parent)))
        .collect())
}
