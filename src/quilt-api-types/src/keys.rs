//! The API keys of tenants, and the keys that sign service-account tokens.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::words::words;

/// The longest lifetime of an expiring key: ten years.
pub const KEY_TTL_SECS_MAX: i64 = 315_360_000;

words! {
    /// What a key of a tenant may do. Each role includes the roles before it.
    Role {
        /// Read everything except Secrets.
        View = "view",
        /// Run workloads and apply manifests.
        Edit = "edit",
        /// Also manage nodes, and who may do what in the clusters.
        Admin = "admin",
        /// Also create and delete clusters and keys, as the tenant's first key can.
        Owner = "owner",
    }
}

const ROLES: &str = "`view` reads everything but Secrets, `edit` also runs workloads, `admin` also manages nodes and \
                     permissions, `owner` may do everything.";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Keys {
    pub keys: Vec<Key>,
}

/// An API key of a tenant, without its secret.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("examples" = [{
    "key_id": "0d9f7a1e-6f0c-4f0e-9c53-3a7f1c0f5a11", "name": "ci", "role": "edit", "cluster_id": null,
    "created_at": 1_767_866_400, "expires_at": 1_770_458_400
}]))]
pub struct Key {
    /// The id by which the key is revoked.
    pub key_id: String,
    /// Empty if the key has no name.
    pub name: String,
    #[schemars(with = "Role", description = ROLES)]
    pub role: String,
    /// The only cluster that the key grants access to. Null for all clusters of the tenant.
    pub cluster_id: Option<String>,
    /// Unix seconds.
    pub created_at: u64,
    /// Unix seconds. Null if it does not expire.
    pub expires_at: Option<u64>,
}

/// A new API key.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("examples" = [{
    "key_id": "0d9f7a1e-6f0c-4f0e-9c53-3a7f1c0f5a11", "name": "", "role": "owner", "cluster_id": null,
    "created_at": 1_767_866_400, "expires_at": null, "api_key": "qk_..."
}]))]
pub struct CreatedKey {
    #[serde(flatten)]
    pub key: Key,
    /// The key itself. It is shown only here.
    pub api_key: String,
}

/// An API key to create. Without a role it is `owner`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"name": "ci", "role": "edit", "ttl_secs": 2_592_000}]))]
pub struct NewKey {
    /// A name for people and for the audit log.
    #[schemars(length(min = 1, max = 128))]
    pub name: Option<String>,
    #[schemars(with = "Option<Role>", description = ROLES)]
    pub role: Option<String>,
    /// Limits the key to this cluster. A key with the role `owner` cannot be limited.
    pub cluster_id: Option<String>,
    /// Seconds until it expires. By default it does not.
    #[schemars(range(min = 60, max = KEY_TTL_SECS_MAX))]
    pub ttl_secs: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TokenKeys {
    pub keys: Vec<TokenKey>,
}

/// A key that signs service-account tokens, or has signed tokens that are still valid.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TokenKey {
    /// Tokens name it as `kid`.
    pub key_id: String,
    /// Unix seconds.
    pub created_at: u64,
    /// Whether new tokens are signed with it.
    pub signs: bool,
}
