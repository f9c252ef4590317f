//! The roles of keys. [`KeyRecord`] is a stored API key or admin key, and [`LimitedKey`] is a tenant's API key with
//! less than all rights.
//!
//! *Cluster time* is the clock of the replicated state, which all replicas share. A credential that is created with a
//! short-lived credential inherits a *bound* from it: it expires and is revoked with its creator.

use std::collections::BTreeMap;
use std::sync::Arc;

use quilt_api_types::admin_keys::AdminRole;
pub use quilt_api_types::keys::Role;
use quilt_api_types::request_body;
use quilt_proto::Compare;
use quilt_raft::{ReadError, View};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::admin_key::AdminKey;
use super::bound::Bound;
use super::credential::{Principal, active_tenant};
use crate::access::identity::{AUTHENTICATED, Identity, IdentityKind, KEY_NAME, Scope};

/// The group of a limited key is this prefix and the name of its role. Each cluster binds such a group to the
/// ClusterRole of that name.
pub(super) const GROUP: &str = "quilt:keys:";

/// A key that has a role below [`Role::Owner`], or is limited to one cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitedKey {
    pub id: String,
    /// The name for display, which may be empty.
    pub name: String,
    pub tenant: String,
    pub role: Role,
    /// The only cluster that the key grants access to, if it is limited to one.
    pub cluster: Option<String>,
    pub bound: Option<Arc<Bound>>,
}

impl LimitedKey {
    /// Returns the key as a user of the Kubernetes API. RBAC bindings can give that user more rights than the key's
    /// role.
    pub fn identity(self, guards: Vec<Compare>) -> Identity {
        Identity {
            user: format!("quilt:key:{}", self.id),
            uid: self.id,
            groups: vec![format!("{GROUP}{}", self.role.name()), AUTHENTICATED.into()],
            extra: name_as_extra(self.name),
            scope: self.cluster.map_or(Scope::Tenant(self.tenant), Scope::Cluster),
            kind: IdentityKind::User,
            guards,
            bound: self.bound,
        }
    }
}

/// Returns the extra attributes of a user that show the name of its key, if the key has a name.
pub(super) fn name_as_extra(name: String) -> BTreeMap<String, Vec<String>> {
    if name.is_empty() {
        return BTreeMap::new();
    }
    BTreeMap::from([(KEY_NAME.to_owned(), vec![name])])
}

/// An API key or an admin key as it is stored, under the digest of its secret.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyRecord {
    pub kind: KeyKind,
    pub key_id: String,
    /// The tenant that owns the key. `None` for admin keys.
    pub tenant_id: Option<String>,
    pub name: Option<String>,
    /// The name of the role. It is not a [`Role`], since a later release may have more roles.
    pub role: Option<String>,
    pub cluster_id: Option<String>,
    /// The time of creation, in Unix seconds.
    pub created_at: u64,
    /// The expiry in Unix seconds.
    pub expires_at: Option<u64>,
    /// The expiry in the replicated cluster time. The key is refused after either expiry, and deleted only after this
    /// one.
    pub expires_at_cluster_ms: Option<u64>,
    /// The expiry and revocation of the short-lived credential that has created the key. The key expires no later.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bound: Option<Bound>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyKind {
    /// Grants everything, and never expires.
    Admin,
    /// An admin key with the role `view` or an expiry.
    LimitedAdmin,
    /// A revoked key of the kind `Admin`. Its record is not deleted, because the key may be the initial admin key from
    /// a replica's file `bootstrap.json`. A replica that finds no record for that key stores it again.
    Revoked,
    /// Grants everything of its tenant, and never expires.
    Tenant,
    /// A tenant's key with a role, an expiry or a single cluster.
    ///
    /// It is a separate kind so that quiltd 0.1.0 refuses the key: that release would ignore the limiting fields of a
    /// `Tenant` record and grant everything.
    Limited,
    /// Grants nothing.
    #[default]
    #[serde(other)]
    Unknown,
}

impl KeyRecord {
    #[must_use]
    pub fn to_json(&self) -> Value {
        request_body(self)
    }

    /// Whether the key has expired at cluster time `now_ms`.
    #[must_use]
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.expires_at_cluster_ms.is_some_and(|end| end <= now_ms)
    }

    /// Whether the expiry in Unix seconds has passed at wall time `now_secs`.
    pub(crate) fn is_overdue(&self, now_secs: u64) -> bool {
        self.expires_at.is_some_and(|end| super::bound::has_passed(end, now_secs))
    }

    /// Whether the credential that has created the key was revoked. The keys of a disabled tenant do not count as
    /// revoked, since they become valid again if the tenant is enabled.
    ///
    /// # Errors
    /// When `view` cannot be read.
    pub fn is_revoked(&self, view: &View) -> Result<bool, ReadError> {
        let (Some(bound), Some(tenant)) = (&self.bound, &self.tenant_id) else { return Ok(false) };
        let Some(tenant) = active_tenant(view, tenant)? else { return Ok(false) };

        Ok(bound.guards(view, &tenant)?.is_none())
    }

    /// Returns the bound that credentials inherit when the key with this digest creates them, or `None` if the key
    /// never expires.
    fn own_bound(&self, digest: &str) -> Option<Arc<Bound>> {
        let expires_at_cluster_ms = self.expires_at_cluster_ms?;
        let mut inherited = self.bound.clone().unwrap_or_default();
        inherited.keys.push(digest.to_owned());
        Some(Arc::new(Bound { expires_at: self.expires_at.unwrap_or_default(), expires_at_cluster_ms, ..inherited }))
    }

    /// Returns the role of an admin key, or `None` for other keys and for roles that this release does not know.
    pub(crate) fn admin_role(&self) -> Option<AdminRole> {
        match self.kind {
            KeyKind::Admin => Some(AdminRole::Admin),
            KeyKind::LimitedAdmin => AdminRole::parse(self.role.as_deref()?),
            _ => None,
        }
    }

    /// Returns the owner of the key, or `None` if the key has expired or this release does not know what it grants.
    pub(super) fn principal(&self, digest: &str, now_ms: u64) -> Option<Principal> {
        if self.has_expired(now_ms) {
            return None;
        }

        let role = match self.kind {
            KeyKind::Admin | KeyKind::LimitedAdmin => {
                let id = self.key_id.clone();
                let name = self.name.clone();
                let bound = self.own_bound(digest);
                return Some(Principal::Admin(AdminKey { id, name, role: self.admin_role()?, bound }));
            }
            KeyKind::Tenant => Role::Owner,
            KeyKind::Limited => Role::parse(self.role.as_deref()?)?,
            KeyKind::Revoked | KeyKind::Unknown => return None,
        };

        let tenant = self.tenant_id.clone()?;
        let key_id = self.key_id.clone();
        let name = self.name.clone().unwrap_or_default();
        let bound = self.own_bound(digest);
        Some(match (role, &self.cluster_id) {
            (Role::Owner, None) => Principal::Tenant { id: tenant, key_id, extra: name_as_extra(name), bound },
            _ => Principal::Limited(Box::new(LimitedKey {
                id: key_id,
                name,
                tenant,
                role: role.min(Role::Admin),
                cluster: self.cluster_id.clone(),
                bound,
            })),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A key grants what its record says until it expires. A key with an unknown role or kind grants nothing.
    #[test]
    fn records_decide() {
        let stored = json!({"kind": "limited", "tenant_id": "t", "key_id": "k", "name": "ci", "role": "edit",
            "cluster_id": "c", "created_at": 1, "expires_at": 61, "expires_at_cluster_ms": 60_000});
        let record = KeyRecord::deserialize(&stored).expect("a record");
        assert_eq!(record.to_json(), stored);

        let Some(Principal::Limited(key)) = record.principal("d", 59_999) else { panic!("a key") };
        let identity = key.identity(Vec::new());
        assert_eq!(identity.user, "quilt:key:k");
        assert_eq!(identity.scope, Scope::Cluster("c".into()));
        assert_eq!(identity.groups, ["quilt:keys:edit", AUTHENTICATED]);
        assert_eq!(identity.extra["quilt.sh/key-name"], ["ci"]);
        assert_eq!(record.principal("d", 60_000), None);

        let owner = KeyRecord { role: Some("owner".into()), cluster_id: None, ..record };
        let Some(Principal::Tenant { id, key_id, extra, bound }) = owner.principal("d", 0) else { panic!("an owner") };
        assert_eq!(id, "t");
        assert_eq!(key_id, "k");
        assert_eq!(extra, identity.extra);
        let own = Bound { expires_at: 61, expires_at_cluster_ms: 60_000, token_epoch: None, keys: vec!["d".into()] };
        assert_eq!(bound.as_deref(), Some(&own));

        for field in ["role", "kind"] {
            let mut unknown = stored.clone();
            unknown[field] = json!("auditor");
            assert_eq!(KeyRecord::deserialize(unknown).expect("a record").principal("d", 0), None);
        }

        assert!(Role::NAMES.iter().all(|name| Role::parse(name).is_some_and(|role| role.name() == *name)));
    }
}
