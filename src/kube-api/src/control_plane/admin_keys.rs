//! Creates, lists and revokes admin keys, and the login tokens that are exchanged for an admin key. Only digests are
//! stored.
//!
//! A key that a short-lived key creates inherits that key's *bound*: it expires and is revoked with its creator.
//! *Cluster time* is a replicated clock on which all replicas agree.

use quilt_api_types::admin_keys::{AdminKey, AdminKeys, AdminRole, CreatedAdminKey, LoginToken, NewAdminKey};
use quilt_proto::{Compare, Key, KeyPrefix, Op, Revision};
use quilt_raft::View;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{HostConflict, Roster, RosterError};
use crate::access::authn::PresentedKeys;
use crate::access::authn::bound::{Bound, GENERATIONS_MAX, key_guards, limit_expiry};
use crate::access::authn::role::{KeyKind, KeyRecord};
use crate::access::authn::secret::{Digest, Secret, SecretKind, fresh_id};
use crate::access::authn::token::LOGIN_TOKENS;
use crate::store::commit::WritePlan;
use crate::store::{
    TENANT_RANGE_GROUP, put_expiring_record, put_record, read_oldest_first, tenant_range, typed_record,
};

const CREDENTIALS: &str = "credentials";
/// The name of the key with which the control plane was created.
const FIRST_NAME: &str = "first";

#[derive(Serialize, Deserialize)]
pub(super) struct LoginRecord {
    /// The record of the login token. The new key gets the token's role and bound.
    #[serde(flatten)]
    pub(super) token: KeyRecord,
    pub(super) key_ttl_secs: Option<u64>,
}

/// A valid admin key or login token, with the precondition that its record has not changed.
struct StoredKey {
    key: Key,
    record: KeyRecord,
    unchanged: Compare,
}

impl Roster {
    /// Returns the digest of a permanent admin key in hexadecimal. A *permanent* key has the role `admin` and never
    /// expires. A replica needs the digest when it is restored from a backup, and when it joins.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub fn admin_key(view: &View) -> Result<Option<String>, RosterError> {
        let permanent = list_valid(view, CREDENTIALS, 0)?.into_iter().find(|found| found.record.kind == KeyKind::Admin);
        Ok(permanent.map(|found| found.key.parts().name.to_owned()))
    }

    /// # Errors
    /// See [`RosterError`].
    pub fn list_admin_keys(&self, view: &View, own_id: String) -> Result<AdminKeys, RosterError> {
        let list = |resource| {
            let valid = list_valid(view, resource, self.replica.cluster_time_ms())?;
            Ok::<_, RosterError>(valid.into_iter().map(|found| describe(found.record)).collect())
        };
        Ok(AdminKeys { keys: list(CREDENTIALS)?, login_tokens: list(LOGIN_TOKENS)?, own_id })
    }

    /// # Errors
    /// See [`RosterError`].
    pub async fn create_admin_key(
        &self,
        sender: &PresentedKeys,
        new: &NewAdminKey,
    ) -> Result<CreatedAdminKey, RosterError> {
        self.write(|view| {
            let (bound, guards) = authorize(view, sender)?;
            Ok(self.plan_key(new, bound)?.with_compares(guards))
        })
        .await
    }

    /// Revokes the key or login token with this ID.
    ///
    /// # Errors
    /// See [`RosterError`]; [`RosterError::NoAdminKey`], [`RosterError::LastAdminKey`].
    pub async fn revoke_admin_key(&self, sender: &PresentedKeys, id: &str) -> Result<(), RosterError> {
        self.write(|view| {
            let (_, mut compares) = authorize(view, sender)?;
            let now_ms = self.replica.cluster_time_ms();
            let mut all = list_valid(view, CREDENTIALS, now_ms)?;
            all.extend(list_valid(view, LOGIN_TOKENS, now_ms)?);

            let at = all.iter().position(|found| found.record.key_id == id);
            let StoredKey { key, record, unchanged } =
                all.remove(at.ok_or_else(|| RosterError::NoAdminKey(id.into()))?);
            compares.push(unchanged);

            if record.kind != KeyKind::Admin {
                return Ok(WritePlan::commit(compares, vec![Op::delete(&key)], ()));
            }

            // A permanent key may only be revoked while another permanent key remains. The record of the revoked key is
            // not deleted, but marked as revoked: the key may be the initial admin key, which a replica stores again if
            // it finds no record of it.
            let remaining = all.into_iter().find(|other| other.record.kind == KeyKind::Admin);
            compares.push(remaining.ok_or(RosterError::LastAdminKey)?.unchanged);
            let revoked = KeyRecord { kind: KeyKind::Revoked, ..record };
            Ok(WritePlan::commit(compares, vec![put_record(&key, &revoked.to_json())], ()))
        })
        .await
    }

    /// # Errors
    /// See [`RosterError`].
    pub async fn create_login_token(
        &self,
        sender: &PresentedKeys,
        ttl_secs: u64,
        role: Option<AdminRole>,
        key_ttl_secs: Option<u64>,
    ) -> Result<LoginToken, RosterError> {
        let secret = Secret::generate(SecretKind::LoginToken);
        let key = record_key(LOGIN_TOKENS, &secret.digest())?;

        self.write(|view| {
            let (bound, guards) = authorize(view, sender)?;
            let token = self.new_record(&NewAdminKey { name: String::new(), role, ttl_secs: Some(ttl_secs) }, bound)?;
            let id = token.key_id.clone();
            let expires_at = token.expires_at.unwrap_or_default();
            let ttl_ms = self.ttl_ms(&token);
            let put = put_expiring_record(&key, &json!(LoginRecord { token, key_ttl_secs }), ttl_ms);
            Ok(WritePlan::commit(guards, vec![put], LoginToken { id, token: secret.plain().to_owned(), expires_at }))
        })
        .await
    }

    /// # Errors
    /// [`RosterError::LoginToken`] unless the token can be used.
    pub fn check_login_token(&self, view: &View, token: &Digest) -> Result<(), RosterError> {
        self.plan_spending(view, token).map(drop)
    }

    /// Deletes the login token, and creates an admin key in the same transaction.
    ///
    /// # Errors
    /// See [`RosterError`]; [`RosterError::LoginToken`].
    pub async fn log_in(&self, token: &Digest, name: &str) -> Result<CreatedAdminKey, RosterError> {
        self.write(|view| {
            let (LoginRecord { token, key_ttl_secs }, guards, spend) = self.plan_spending(view, token)?;
            let role = token.admin_role().ok_or(RosterError::LoginToken)?;
            let new = NewAdminKey { name: name.to_owned(), role: Some(role), ttl_secs: key_ttl_secs };
            Ok(self.plan_key(&new, token.bound)?.with_compares(guards).with_ops(vec![spend]))
        })
        .await
    }

    /// Returns a valid login token, the preconditions that it stays valid, and the operation that uses it up.
    pub(super) fn plan_spending(
        &self,
        view: &View,
        token: &Digest,
    ) -> Result<(LoginRecord, Vec<Compare>, Op), RosterError> {
        let key = record_key(LOGIN_TOKENS, token)?;
        let (login, revision) = typed_record::<LoginRecord>(view, &key)?
            .filter(|(login, _)| !login.token.has_expired(self.replica.cluster_time_ms()))
            .filter(|(login, _)| !login.token.is_overdue(self.now_secs()))
            .ok_or(RosterError::LoginToken)?;

        let mut guards = key_guards(login.token.bound.as_ref(), view)?.ok_or(RosterError::LoginToken)?;
        guards.push(Compare::at(&key, revision));
        Ok((login, guards, Op::delete(&key)))
    }

    /// Plans to store a key whose secret its holder has generated. Returns its ID, the precondition and the operation.
    pub(super) fn plan_given_key(
        &self,
        view: &View,
        digest: &Digest,
        new: &NewAdminKey,
        bound: Option<Bound>,
    ) -> Result<(String, Compare, Op), RosterError> {
        let key = record_key(CREDENTIALS, digest)?;
        if view.get(&key)?.is_some() {
            return Err(HostConflict::UsedKey.into());
        }

        let record = self.new_record(new, bound)?;
        let put = put_expiring_record(&key, &record.to_json(), self.ttl_ms(&record));
        Ok((record.key_id, Compare::absent(&key), put))
    }

    fn plan_key(&self, new: &NewAdminKey, bound: Option<Bound>) -> Result<WritePlan<CreatedAdminKey>, RosterError> {
        let secret = Secret::generate(SecretKind::AdminKey);
        let record = self.new_record(new, bound)?;
        let key = record_key(CREDENTIALS, &secret.digest())?;
        let put = put_expiring_record(&key, &record.to_json(), self.ttl_ms(&record));

        let AdminKey { id, name, role, expires_at, .. } = describe(record);
        let created = CreatedAdminKey { id, name, key: secret.plain().to_owned(), role, expires_at };
        Ok(WritePlan::commit(vec![Compare::absent(&key)], vec![put], created))
    }

    fn new_record(&self, new: &NewAdminKey, bound: Option<Bound>) -> Result<KeyRecord, RosterError> {
        if bound.as_ref().is_some_and(|bound| bound.keys.len() >= GENERATIONS_MAX) {
            return Err(RosterError::Generations);
        }

        let created_at = self.now_secs();
        let role = new.role.unwrap_or_default();
        let asked = new.ttl_secs.map(|secs| (self.replica.cluster_time_ms() + secs * 1000, created_at + secs));
        let (expires_at_cluster_ms, expires_at) = limit_expiry(asked, bound.as_ref()).unzip();

        Ok(KeyRecord {
            kind: if role == AdminRole::Admin && expires_at.is_none() { KeyKind::Admin } else { KeyKind::LimitedAdmin },
            key_id: fresh_id(),
            name: Some(new.name.clone()),
            role: Some(role.to_string()),
            created_at,
            expires_at,
            expires_at_cluster_ms,
            bound,
            ..KeyRecord::default()
        })
    }

    /// Returns the time to live of a stored record, after which it is deleted. 0 means for ever.
    fn ttl_ms(&self, record: &KeyRecord) -> u64 {
        record.expires_at_cluster_ms.map_or(0, |end| end.saturating_sub(self.replica.cluster_time_ms()).max(1))
    }
}

/// Authenticates the sender as an admin. Returns the bound of its key, and the preconditions that the key is not
/// revoked: a request that began before a revocation must create nothing after it.
fn authorize(view: &View, sender: &PresentedKeys) -> Result<(Option<Bound>, Vec<Compare>), RosterError> {
    let found = sender.authenticate_admin(view)?.filter(|(key, _)| key.role == AdminRole::Admin);
    let (key, guards) = found.ok_or(RosterError::AdminKey)?;
    Ok((key.bound.as_deref().cloned(), guards))
}

fn record_key(resource: &str, digest: &Digest) -> Result<Key, RosterError> {
    tenant_range(resource, "", digest.as_str()).ok_or_else(|| RosterError::Stored("a digest cannot be in a key".into()))
}

/// Returns the admin keys or login tokens that are valid at cluster time `now_ms`, the oldest first.
fn list_valid(view: &View, resource: &str, now_ms: u64) -> Result<Vec<StoredKey>, RosterError> {
    let Ok(prefix) = KeyPrefix::resource("", TENANT_RANGE_GROUP, resource) else { return Ok(Vec::new()) };
    let mut all = Vec::new();
    for (key, stored) in read_oldest_first(view, &prefix)? {
        let record: KeyRecord = serde_json::from_slice(&stored.value).unwrap_or_default();
        if record.admin_role().is_some()
            && !record.has_expired(now_ms)
            && key_guards(record.bound.as_ref(), view)?.is_some()
        {
            let unchanged = Compare::at(&key, Revision::new(stored.mod_revision));
            all.push(StoredKey { key, record, unchanged });
        }
    }

    Ok(all)
}

fn describe(record: KeyRecord) -> AdminKey {
    AdminKey {
        role: record.admin_role().unwrap_or_default(),
        id: record.key_id,
        name: record.name.unwrap_or_else(|| FIRST_NAME.to_owned()),
        created_at: record.created_at,
        expires_at: record.expires_at,
    }
}
