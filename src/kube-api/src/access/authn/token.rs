//! Join tokens and node tokens: the credentials of agents, looked up by digest among the records of their cluster. An
//! agent registers its node with a *join token*, and authenticates its later requests with the *node token* that it
//! then receives.
//!
//! A token is only looked up in the cluster that the path names, so a token of another cluster is unknown. An invalid
//! token is `None`, whatever is wrong with it. The expiry of a join token is stored twice: in wall time, and in
//! *cluster time*, the clock of the replicated state.

use http::HeaderMap;
use quilt_proto::{Compare, Key, Revision};
use quilt_raft::{ReadError, View};
use serde::Deserialize;
use serde_json::Value;

use super::bound::{self, Bound};
use super::console_token::CONSOLE_TOKENS;
use super::credential::active_tenant_of;
use super::issuer::{ISSUERS, SIGNING_KEYS};
use super::secret::Digest;
use crate::store::TENANT_RANGE_GROUP;

pub use quilt_values::well_known::INTERNAL_GROUP;

pub const JOIN_TOKEN_HEADER: &str = "x-quilt-join-token";
pub const NODE_TOKEN_HEADER: &str = "x-quilt-node-token";
/// The header with the SHA-256 of `ca.crt`, the file with the CA certificates by which an agent verifies the control
/// plane. In a heartbeat, it is the digest of the agent's copy. In the response, it is the digest of the current file.
pub const CA_HEADER: &str = "x-quilt-ca-sha256";

/// A valid join token.
#[derive(Clone, Debug)]
pub struct JoinToken {
    pub key: Key,
    /// The revision that was read. Using the token requires that its record has not changed since.
    pub revision: Revision,
    pub record: Value,
    /// How often the token can still be used, which is at least once.
    pub uses_left: u64,
    /// The expiry in cluster time.
    pub expires_at_ms: u64,
    /// The preconditions of using the token: the short-lived credential that has created it, if any, is not revoked.
    pub guards: Vec<Compare>,
}

#[derive(Clone, Debug)]
pub struct NodeToken {
    pub node_id: String,
    /// The name of the node's Node object.
    pub node_name: String,
    /// Precondition of a write with this token: it has not changed.
    pub compare: Compare,
}

/// Returns the key of one of the control plane's own records in `cluster`.
#[must_use]
pub fn internal(cluster: &str, resource: &str, name: &str) -> Option<Key> {
    Key::new(cluster, INTERNAL_GROUP, resource, "", name).ok()
}

/// The longest validity of a join token from quiltd 0.4.0 or earlier. Those releases stored no wall-time expiry, so the
/// expiry of such a token is taken to be this long after its creation.
const EARLIER_JOIN_TTL_SECS_MAX: u64 = 86_400;

const JOIN_TOKENS: &str = "jointokens";
/// Resource of the tokens by which replicas join.
pub(crate) const REPLICA_TOKENS: &str = "replicatokens";
/// Resource of the tokens that are exchanged for an admin key.
pub(crate) const LOGIN_TOKENS: &str = "logintokens";

/// Whether a restore from a backup must leave out the record with this key.
///
/// That applies to tokens that may have been used up or revoked since the backup. It also applies to the keys that sign
/// tenant tokens: such a token may have been revoked since the backup, and the restored record of its tenant would not
/// show that.
#[must_use]
pub fn spent_by_restore(key: &Key) -> bool {
    let parts = key.parts();
    matches!(
        (parts.group, parts.resource),
        (INTERNAL_GROUP, JOIN_TOKENS)
            | (TENANT_RANGE_GROUP, REPLICA_TOKENS | LOGIN_TOKENS | CONSOLE_TOKENS | ISSUERS | SIGNING_KEYS)
    )
}

/// Returns the digest of the token in `header`.
#[must_use]
pub fn presented(headers: &HeaderMap, header: &str) -> Option<Digest> {
    let text = headers.get(header)?.to_str().ok()?.trim();
    (!text.is_empty()).then(|| Digest::from_plain(text))
}

/// Returns the join token with `digest` in `cluster`, if it is valid both at cluster time `now_ms` and by wall time.
///
/// # Errors
/// When `view` cannot be read.
pub fn join_token(view: &View, cluster: &str, digest: &Digest, now_ms: u64) -> Result<Option<JoinToken>, ReadError> {
    let Some(key) = internal(cluster, JOIN_TOKENS, digest.as_str()) else { return Ok(None) };
    let Some(stored) = view.get(&key)? else { return Ok(None) };

    let record: Value = serde_json::from_slice(&stored.value).unwrap_or_default();
    let uses_left = record["uses_left"].as_u64().unwrap_or(0);
    let expires_at_ms = record["expires_at_ms"].as_u64().unwrap_or(0);
    if uses_left == 0 || expires_at_ms <= now_ms {
        return Ok(None);
    }

    let latest = record["created_at"].as_u64().map(|created_at| created_at + EARLIER_JOIN_TTL_SECS_MAX);
    if record["expires_at"].as_u64().or(latest).is_some_and(|end| bound::has_passed(end, view.wall_ms() / 1000)) {
        return Ok(None);
    }

    let guards = match record.get("bound") {
        Some(bound) => {
            let (Ok(bound), Some(tenant)) = (Bound::deserialize(bound), active_tenant_of(view, cluster)?) else {
                return Ok(None);
            };
            bound::guards(Some(&bound), view, tenant)?
        }
        None => Some(Vec::new()),
    };

    let revision = Revision::new(stored.mod_revision);
    Ok(guards.map(|guards| JoinToken { key, revision, record, uses_left, expires_at_ms, guards }))
}

/// Returns the node token with `digest` in `cluster`.
///
/// # Errors
/// When `view` cannot be read.
pub fn node_token(view: &View, cluster: &str, digest: &Digest) -> Result<Option<NodeToken>, ReadError> {
    let Some(key) = internal(cluster, "nodetokens", digest.as_str()) else { return Ok(None) };
    let Some(stored) = view.get(&key)? else { return Ok(None) };

    let record: Value = serde_json::from_slice(&stored.value).unwrap_or_default();
    let (Some(node_id), Some(node_name)) = (record["node_id"].as_str(), record["node_name"].as_str()) else {
        return Ok(None);
    };

    let compare = Compare::at(&key, Revision::new(stored.mod_revision));
    Ok(Some(NodeToken { node_id: node_id.into(), node_name: node_name.into(), compare }))
}
