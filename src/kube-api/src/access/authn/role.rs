//! [`KeyRecord`]: a stored key, and [`LimitedKey`], a tenant's API key that may do less than everything.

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
use super::credential::{ActiveTenant, Principal, active_tenant};
use crate::access::identity::{AUTHENTICATED, Identity, IdentityKind, KEY_NAME, Scope};

/// The group of such keys, before the name of the role. Each cluster binds these groups to the ClusterRole of that name.
pub(super) const GROUP: &str = "quilt:keys:";

/// A key with a role below [`Role::Owner`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitedKey {
    pub id: String,
    /// For people; may be empty.
    pub name: String,
    pub tenant: String,
    pub role: Role,
    /// The only cluster that it grants access to.
    pub cluster: Option<String>,
    pub bound: Option<Arc<Bound>>,
}

impl LimitedKey {
    /// The key as a user of the Kubernetes API. Bindings can give it more than its role.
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

pub(super) fn name_as_extra(name: String) -> BTreeMap<String, Vec<String>> {
    (!name.is_empty()).then(|| (KEY_NAME.to_owned(), vec![name])).into_iter().collect()
}

/// An API key or an admin key as it is stored, under the digest of its secret.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyRecord {
    pub kind: KeyKind,
    pub key_id: String,
    /// `None` for admin keys.
    pub tenant_id: Option<String>,
    pub name: Option<String>,
    /// Not a [`Role`], since a later release may have more.
    pub role: Option<String>,
    pub cluster_id: Option<String>,
    /// Unix seconds, like `expires_at`.
    pub created_at: u64,
    pub expires_at: Option<u64>,
    /// The same in cluster time. The key is refused after either, and deleted only after this one.
    pub expires_at_cluster_ms: Option<u64>,
    /// That of the credential that has created it. The key expires no later.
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
    /// Was of the kind `Admin`. The record stays, because a replica stores the key of its `bootstrap.json` if there is none.
    Revoked,
    /// Grants everything of its tenant, and never expires.
    Tenant,
    /// With a role, an expiry or a single cluster. Release 0.1.0 refuses this kind, where it would grant everything to
    /// a record that only has more fields.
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

    /// `now_ms` is cluster time.
    #[must_use]
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.expires_at_cluster_ms.is_some_and(|end| end <= now_ms)
    }

    /// Whether the printed expiry has passed at wall time `now_secs`.
    pub(crate) fn is_overdue(&self, now_secs: u64) -> bool {
        self.expires_at.is_some_and(|end| super::bound::has_passed(end, now_secs))
    }

    /// Whether the credential that has created the key was revoked. The keys of a disabled tenant may become valid again.
    ///
    /// # Errors
    /// When `view` cannot be read.
    pub fn is_revoked(&self, view: &View) -> Result<bool, ReadError> {
        let (Some(bound), Some(tenant)) = (&self.bound, &self.tenant_id) else { return Ok(false) };
        let is_revoked = |tenant: ActiveTenant| Ok(bound.guards(view, &tenant)?.is_none());
        active_tenant(view, tenant)?.map_or(Ok(false), is_revoked)
    }

    /// The bound of what the key with this digest creates; `None` if it never expires.
    fn own_bound(&self, digest: &str) -> Option<Arc<Bound>> {
        let expires_at_cluster_ms = self.expires_at_cluster_ms?;
        let mut inherited = self.bound.clone().unwrap_or_default();
        inherited.keys.push(digest.to_owned());
        Some(Arc::new(Bound { expires_at: self.expires_at.unwrap_or_default(), expires_at_cluster_ms, ..inherited }))
    }

    /// `None` unless it is an admin key with a role that this release knows.
    pub(crate) fn admin_role(&self) -> Option<AdminRole> {
        match self.kind {
            KeyKind::Admin => Some(AdminRole::Admin),
            KeyKind::LimitedAdmin => AdminRole::parse(self.role.as_deref()?),
            _ => None,
        }
    }

    /// Whom the key belongs to; `None` if it has expired, or if this release does not know what it grants.
    pub(super) fn principal(&self, digest: &str, now_ms: u64) -> Option<Principal> {
        let role = match self.kind {
            _ if self.has_expired(now_ms) => return None,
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

    /// A key grants what its record says until it expires. One with an unknown role or kind grants nothing.
    #[test]
    fn records_decide() {
        let stored = json!({"kind": "limited", "tenant_id": "t", "key_id": "k", "name": "ci", "role": "edit",
            "cluster_id": "c", "created_at": 1, "expires_at": 61, "expires_at_cluster_ms": 60_000});
        let record = KeyRecord::deserialize(&stored).expect("a record");
        assert_eq!(record.to_json(), stored);
        let Some(Principal::Limited(key)) = record.principal("d", 59_999) else { panic!("a key") };
        let identity = key.identity(Vec::new());
        assert_eq!((identity.user.as_str(), &identity.scope), ("quilt:key:k", &Scope::Cluster("c".into())));
        assert_eq!(identity.groups, ["quilt:keys:edit", AUTHENTICATED]);
        assert_eq!(identity.extra["quilt.sh/key-name"], ["ci"]);
        assert_eq!(record.principal("d", 60_000), None);
        let owner = KeyRecord { role: Some("owner".into()), cluster_id: None, ..record };
        let Some(Principal::Tenant { id, key_id, extra, bound }) = owner.principal("d", 0) else { panic!("an owner") };
        assert_eq!((id.as_str(), key_id.as_str(), extra), ("t", "k", identity.extra));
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
