//! Tenants, their tokens and their budgets.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::words::words;

/// The default lifetime of a new token.
pub const TOKEN_TTL_SECS: i64 = 3600;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Tenants {
    pub tenants: Vec<Tenant>,
    /// Whether their budgets are enforced.
    pub budgets_enforced: Option<bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct OwnTenant {
    pub tenant: Tenant,
    /// Whether its budget is enforced.
    pub budgets_enforced: bool,
}

/// An owner of clusters.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("examples" = [{
    "tenant_id": "default", "name": "default", "disabled": false, "created_at": 1_767_866_400,
    "budget": {"bytes": 2_147_483_648_i64, "objects": 1_000_000, "pods": 200_000, "clusters": 1_000, "requests": -1,
        "backup_bytes": -1},
    "usage": {"bytes": 412_000, "history_bytes": 96_000, "objects": 140, "pods": 12, "clusters": 1, "backup_bytes": 0},
    "pod_security_floor": "privileged"
}]))]
pub struct Tenant {
    pub tenant_id: String,
    /// Unique among the tenants.
    pub name: String,
    /// Whether its users and programs are refused. The controllers of its clusters pause; their nodes and Pods continue.
    pub disabled: bool,
    /// Unix seconds.
    pub created_at: u64,
    pub budget: Budget,
    /// Null while a replica that has just started is still counting.
    pub usage: Option<Usage>,
    /// The Pod Security level that all its new Pods must meet.
    #[schemars(with = "PodSecurityLevel")]
    pub pod_security_floor: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DeletedTenants {
    pub tenants: Vec<DeletedTenant>,
    /// How long a tenant that is deleted now is kept.
    pub kept_secs: u64,
}

/// A deleted tenant that can be undeleted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DeletedTenant {
    pub tenant_id: String,
    /// Other tenants may have the same name.
    pub name: String,
    /// The number of clusters that come back with the tenant.
    pub clusters: u64,
    /// The size of the objects in all its clusters that are still kept after their deletion, and of their history.
    pub bytes: i64,
    /// Unix seconds.
    pub deleted_at: u64,
    /// When it is deleted for good, in Unix seconds.
    pub kept_until: u64,
}

/// A tenant to create.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"name": "acme"}]))]
pub struct NewTenant {
    /// Unique among the tenants.
    #[schemars(length(min = 1, max = 128))]
    pub name: String,
}

/// A new tenant with its first API key.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CreatedTenant {
    pub tenant_id: String,
    pub name: String,
    /// The id by which the key is revoked.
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
    /// The size of its objects and their history.
    #[schemars(range(min = UNLIMITED, max = LIMIT_MAX))]
    pub bytes: Option<i64>,
    /// The number of objects of every kind, including Pods and Events.
    #[schemars(range(min = UNLIMITED, max = LIMIT_MAX))]
    pub objects: Option<i64>,
    #[schemars(range(min = UNLIMITED, max = LIMIT_MAX))]
    pub pods: Option<i64>,
    #[schemars(range(min = UNLIMITED, max = LIMIT_MAX))]
    pub clusters: Option<i64>,
    /// Requests in a minute, by all its keys and the users of its clusters.
    #[schemars(range(min = UNLIMITED, max = LIMIT_MAX))]
    pub requests: Option<i64>,
    /// The size of the backups of its volumes in the S3 bucket of the control plane.
    #[schemars(range(min = UNLIMITED, max = LIMIT_MAX))]
    pub backup_bytes: Option<i64>,
}

impl Budget {
    /// Returns each limit with the name of its field.
    #[must_use]
    pub const fn limits(&self) -> [(&'static str, Option<i64>); 6] {
        let Self { bytes, objects, pods, clusters, requests, backup_bytes } = *self;
        [
            ("bytes", bytes),
            ("objects", objects),
            ("pods", pods),
            ("clusters", clusters),
            ("requests", requests),
            ("backup_bytes", backup_bytes),
        ]
    }
}

/// What a tenant uses of its budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Usage {
    /// The size of its objects and their history.
    pub bytes: i64,
    /// The part of `bytes` that is history.
    pub history_bytes: i64,
    pub objects: i64,
    pub pods: i64,
    pub clusters: i64,
    /// The size of the backups of its volumes, including deleted ones that are still kept.
    pub backup_bytes: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"enforced": true}]))]
pub struct Enforcement {
    /// Whether to refuse what goes beyond the budget of a tenant.
    pub enforced: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"floor": "baseline"}]))]
pub struct PodSecurityFloor {
    /// The level that all new Pods of the tenant must meet, whatever their namespaces say.
    #[schemars(with = "PodSecurityLevel")]
    pub floor: String,
}

words! {
    /// A level of the Pod Security Standards. Each allows less than the one before.
    PodSecurityLevel {
        Privileged = "privileged",
        Baseline = "baseline",
        Restricted = "restricted",
    }
}
