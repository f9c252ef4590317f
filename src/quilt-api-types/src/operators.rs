//! The routes below `/api/admin` that manage the control plane itself. They refuse unknown fields.
//!
//! A *replica token* is the secret with which a new replica joins the control plane.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewReplica {
    pub id: u64,
    pub address: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Promotion {
    pub timeout_secs: Option<u64>,
}

/// A replica that was added, promoted or demoted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ChangedReplica {
    pub id: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    pub voter: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Transfer {
    pub to: Option<u64>,
    /// Allows a transfer to a replica with less free disk space than the leader.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Transferred {
    pub leader: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewReplicaToken {
    pub ttl_secs: Option<u64>,
    pub max_uses: Option<u64>,
    /// The name of a host. A replica that joins with the token becomes a part of that host, and stays a learner until
    /// it is promoted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
}

/// A replica token as it is stored and listed, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TokenInfo {
    /// Identifies the token when it is revoked.
    pub token_id: String,
    /// In seconds since the Unix epoch.
    pub created_at: u64,
    /// In seconds since the Unix epoch. The token ends then, or at `expires_at_cluster_ms` if that comes first.
    pub expires_at: u64,
    pub max_uses: u64,
    pub uses_left: u64,
    /// When the token ends, in milliseconds of cluster time: a monotonic clock that each leader continues from the
    /// previous one.
    pub expires_at_cluster_ms: u64,
}

/// A replica token with its secret, which is shown only here.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct CreatedReplicaToken {
    #[serde(flatten)]
    pub info: TokenInfo,
    pub token: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ReplicaTokens {
    pub tokens: Vec<TokenInfo>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Revoked {
    /// False if there was nothing to revoke, because the cluster has never issued a client certificate.
    pub revoked: bool,
}

/// A name to add to the serving certificates of all replicas.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewName {
    pub name: String,
    /// Whether kubeconfigs use the name.
    #[serde(default)]
    pub is_endpoint: bool,
    /// The port to use with the name. By default it is the port of the replica that answers.
    pub port: Option<NonZeroU16>,
}

/// The names that the serving certificates of all replicas have.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "SharedNames")]
pub struct Endpoint {
    /// The server of new kubeconfigs.
    pub url: Option<String>,
    /// The name in `url`.
    pub endpoint: Option<String>,
    pub names: BTreeSet<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vip: Option<Vip>,
    /// Who serves the certificate for `url`, if that is not a certificate of the control plane's CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_certificate: Option<PublicCertificate>,
}

/// `replica` for a name of `--tls-sni-cert-key`, and `proxy` for one of `--proxy-name`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PublicCertificate {
    Replica,
    Proxy,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewVip {
    pub ip: String,
}

/// The floating address: an IP address of the API that one replica at a time, the `holder`, has on its network
/// interface. Only administrators see more than `ip`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Vip {
    pub ip: String,
    pub holder: Option<u64>,
    /// Why replicas cannot hold the address, by replica ID.
    #[schemars(with = "crate::Strings")]
    pub problems: BTreeMap<u64, String>,
}

/// The rate limits of users to change. An absent field keeps its value.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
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

/// A rate limit that counts lists, reads, writes and deletions together. It applies to a request that matches `users`,
/// `groups` and `namespaces`. An empty list matches every request.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NewRule {
    pub users: BTreeSet<String>,
    pub groups: BTreeSet<String>,
    pub namespaces: BTreeSet<String>,
    /// Null for no limit.
    pub requests: Option<u32>,
}

/// What a new replica asks for.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct JoinRequest {
    /// Certificate signing request for the certificate that clients see, PEM (RFC 2986).
    pub serving_csr: String,
    /// Certificate signing request for the certificate that other replicas see.
    pub peer_csr: String,
    /// Address at which other replicas reach this one, `HOST:PORT`.
    pub address: String,
    /// Names and IP addresses by which clients reach it.
    pub names: Vec<String>,
}

/// All that a new replica needs in its data directory.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Joined {
    pub id: u64,
    /// ID of the control plane.
    pub control_plane: String,
    pub epoch: u64,
    pub serving_certificate: String,
    pub peer_certificate: String,
    pub serving_ca: String,
    pub peer_ca: String,
    /// The text of the file `root.key`, with the key that encrypts Secrets, private keys and backups.
    pub root_key: String,
    /// The digest of the admin key with which the control plane was set up. The new replica stores it in its file
    /// `bootstrap.json`, although a replica that has joined never sets up a control plane.
    pub admin_key_sha256: String,
    /// The names that the serving certificate has only because all replicas share them.
    #[serde(default)]
    pub shared_names: BTreeSet<String>,
}
