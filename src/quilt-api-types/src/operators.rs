//! The routes below `/api/admin` that manage the control plane itself. They are not in the OpenAPI document, and refuse
//! unknown fields.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewReplica {
    pub id: u64,
    pub address: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Promotion {
    pub timeout_secs: Option<u64>,
}

/// A replica that was added, promoted or demoted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChangedReplica {
    pub id: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    pub voter: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Transfer {
    pub to: Option<u64>,
    /// Also to a replica with less free disk space than the leader.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Transferred {
    pub leader: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewReplicaToken {
    pub ttl_secs: Option<u64>,
    pub max_uses: Option<u64>,
}

/// A replica token as it is stored and listed, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenInfo {
    /// Identifies the token when it is revoked.
    pub token_id: String,
    /// In seconds since the Unix epoch.
    pub created_at: u64,
    /// In seconds since the Unix epoch, for people. What counts is `expires_at_cluster_ms`.
    pub expires_at: u64,
    pub max_uses: u64,
    pub uses_left: u64,
    /// In cluster time.
    pub expires_at_cluster_ms: u64,
}

#[derive(Serialize, Deserialize)]
pub struct CreatedReplicaToken {
    #[serde(flatten)]
    pub info: TokenInfo,
    pub token: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaTokens {
    pub tokens: Vec<TokenInfo>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Revoked {
    /// Whether the cluster has issued any client certificates.
    pub revoked: bool,
}

/// A name for the certificates of all replicas.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewName {
    pub name: String,
    /// Whether kubeconfigs use it.
    #[serde(default)]
    pub is_endpoint: bool,
    /// By default that of the replica that answers.
    pub port: Option<NonZeroU16>,
}

/// The names that all replicas share.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Endpoint {
    /// The server of new kubeconfigs.
    pub url: Option<String>,
    /// The name in `url`.
    pub endpoint: Option<String>,
    pub names: BTreeSet<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vip: Option<Vip>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewVip {
    pub ip: String,
}

/// The floating address. Only administrators see more than `ip`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Vip {
    pub ip: String,
    pub holder: Option<u64>,
    /// Why replicas cannot hold it, by ID.
    pub problems: BTreeMap<u64, String>,
}

/// The limits that change; the others stay.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LimitChanges {
    pub enabled: Option<bool>,
    pub window_secs: Option<u32>,
    pub list: Option<u32>,
    pub get: Option<u32>,
    pub write: Option<u32>,
    pub delete: Option<u32>,
    pub nodes: Option<u32>,
    pub controllers: Option<u32>,
    pub watches: Option<u32>,
    pub queue: Option<u32>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NewRule {
    pub users: BTreeSet<String>,
    pub groups: BTreeSet<String>,
    pub namespaces: BTreeSet<String>,
    /// `None` for no limit.
    pub requests: Option<u32>,
}
