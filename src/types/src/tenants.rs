//! Tenants and their tokens.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::words::words;

/// Default of a new token.
pub const TOKEN_TTL_SECS: i64 = 3600;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Tenants {
    pub tenants: Vec<Tenant>,
}

/// An owner of clusters.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("examples" = [{"tenant_id": "default", "name": "default", "disabled": false, "created_at": 1_767_866_400}]))]
pub struct Tenant {
    pub tenant_id: String,
    /// Unique.
    pub name: String,
    /// Whether all its credentials are refused. Its clusters and their agents continue.
    pub disabled: bool,
    /// Unix seconds.
    pub created_at: u64,
}

/// A tenant to create.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"name": "acme"}]))]
pub struct NewTenant {
    /// Unique.
    #[schemars(length(min = 1, max = 128))]
    pub name: String,
}

/// A new tenant with its first API key.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CreatedTenant {
    pub tenant_id: String,
    pub name: String,
    /// For revoking the key.
    pub key_id: String,
    /// The key itself. It is shown only here.
    pub api_key: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"disabled": true}]))]
pub struct TenantChange {
    /// Whether to refuse all its credentials.
    pub disabled: bool,
}

/// A token of a tenant to create.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"ttl_secs": 600}]))]
pub struct NewToken {
    /// Seconds until it expires.
    #[schemars(range(min = 60, max = 86_400), extend("default" = TOKEN_TTL_SECS))]
    pub ttl_secs: Option<i64>,
}

/// A JWT that grants what the API keys of the tenant grant.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Token {
    pub token: String,
    /// Unix seconds.
    pub expires_at: u64,
}

/// The value of a limit that does not apply.
pub const UNLIMITED: i64 = -1;
/// The largest integer that every JSON parser reads exactly.
pub const LIMIT_MAX: i64 = (1 << 53) - 1;

/// What a tenant may use, in all its clusters together. -1 is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"bytes": 2_147_483_648_i64, "pods": -1}]))]
pub struct Budget {
    /// Of its objects and their history.
    #[schemars(range(min = UNLIMITED, max = LIMIT_MAX))]
    pub bytes: Option<i64>,
    /// Of every kind, including Pods and Events.
    #[schemars(range(min = UNLIMITED, max = LIMIT_MAX))]
    pub objects: Option<i64>,
    #[schemars(range(min = UNLIMITED, max = LIMIT_MAX))]
    pub pods: Option<i64>,
    #[schemars(range(min = UNLIMITED, max = LIMIT_MAX))]
    pub clusters: Option<i64>,
    /// In a minute, of all its keys and of the users of its clusters.
    #[schemars(range(min = UNLIMITED, max = LIMIT_MAX))]
    pub requests: Option<i64>,
}

words! {
    /// A level of the Pod Security Standards. Each allows less than the one before.
    PodSecurityLevel {
        Privileged = "privileged",
        Baseline = "baseline",
        Restricted = "restricted",
    }
}
