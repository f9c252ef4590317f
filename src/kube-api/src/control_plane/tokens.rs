//! Replica tokens: each lets a limited number of replicas join before it expires. Only their digests are stored. Their
//! records expire by the clock of the replicated state, so all replicas agree on whether a token is valid.
//!
//! The *roster* is the list of all replicas that ever joined.

use std::collections::BTreeMap;

use quilt_api_types::operators::TokenInfo;
use quilt_proto::{Compare, KeyPrefix, Op, ReplicaId, Revision};
use quilt_raft::View;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Entry, JoinedBy, Roster, RosterError, Standing, key, next_id, put, stored};
use crate::access::authn::bound::{Bound, has_passed, key_guards};
use crate::access::authn::secret::{Digest, Secret, SecretKind, fresh_id};
use crate::access::authn::token::REPLICA_TOKENS;
use crate::store::commit::WritePlan;
use crate::store::put_expiring_record;
use crate::store::{TENANT_RANGE_GROUP, read_oldest_first, tenant_range};

#[derive(Debug)]
pub struct NewToken {
    /// The text of the token. It is not stored, so it cannot be shown again.
    pub secret: Secret,
    pub info: TokenInfo,
}

#[derive(Serialize, Deserialize)]
struct TokenRecord {
    #[serde(flatten)]
    info: TokenInfo,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    bound: Option<Bound>,
    /// The host whose replica joins with the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    host: Option<String>,
}

impl Roster {
    /// Creates a token that lets `max_uses` replicas join within `ttl_secs`. `bound` is set if a short-lived credential
    /// creates the token, which then expires and is revoked with that credential. With `host`, the replica becomes a part
    /// of that host, and the leader does not promote it by itself.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub async fn create_token(
        &self,
        ttl_secs: u64,
        max_uses: u64,
        bound: Option<&Bound>,
        host: Option<String>,
    ) -> Result<NewToken, RosterError> {
        let secret = Secret::generate(SecretKind::ReplicaToken);
        let key = token_key(&secret.digest())?;

        let created_at = self.now_secs();
        let ttl_secs = bound.map_or(ttl_secs, |bound| bound.limit_ttl(ttl_secs, &self.replica));
        let ttl_ms = ttl_secs.saturating_mul(1000).max(1);
        let info = TokenInfo {
            token_id: fresh_id(),
            created_at,
            expires_at: created_at + ttl_secs,
            max_uses,
            uses_left: max_uses,
            expires_at_cluster_ms: self.replica.cluster_time_ms() + ttl_ms,
        };

        let record = json!(TokenRecord { info: info.clone(), bound: bound.cloned(), host });
        self.write_membership(|_| {
            let op = put_expiring_record(&key, &record, ttl_ms);
            Ok(WritePlan::commit(vec![Compare::absent(&key)], vec![op], ()))
        })
        .await?;

        Ok(NewToken { secret, info })
    }

    /// Returns all stored tokens, except those that are revoked because the key that created them was revoked.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub fn tokens(view: &View) -> Result<Vec<TokenInfo>, RosterError> {
        Ok(stored_tokens(view)?.into_iter().map(|(_, _, info)| info).collect())
    }

    /// Whether `token` is valid, or was used by a replica in the roster. A token that is used up still counts, because
    /// that replica may repeat its request to join.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub fn knows_token(view: &View, token: &Digest) -> Result<bool, RosterError> {
        if let Some(record) = view.get(&token_key(token)?)?
            && !has_passed(parse_token(&record.value)?.info.expires_at, view.wall_ms() / 1000)
        {
            return Ok(true);
        }

        let used = |entry: &Entry| entry.joined_by.as_ref().is_some_and(|by| by.token == token.as_str());
        Ok(stored(view)?.iter().any(|(_, _, entry)| used(entry)))
    }

    /// # Errors
    /// See [`RosterError`]; [`RosterError::NoToken`].
    pub async fn revoke_token(&self, token_id: &str) -> Result<(), RosterError> {
        self.write_membership(|view| {
            let found = stored_tokens(view)?.into_iter().find(|(_, _, info)| info.token_id == token_id);
            let (key, revision, _) = found.ok_or_else(|| RosterError::NoToken(token_id.to_owned()))?;
            Ok(WritePlan::commit(vec![Compare::at(&key, revision)], vec![Op::delete(&key)], ()))
        })
        .await
    }

    /// Adds the replica with this public key and address to the roster and returns its id. The same transaction deducts
    /// one use from the token. A repeated request with the same token and key gets the same id, even if the token is
    /// used up by then. `members` are the ids and addresses that Raft knows.
    ///
    /// # Errors
    /// See [`RosterError`]; [`RosterError::Token`], [`RosterError::AddressTaken`].
    pub async fn join(
        &self,
        token: &Digest,
        public_key: &Digest,
        address: &str,
        members: &BTreeMap<u64, String>,
    ) -> Result<ReplicaId, RosterError> {
        let joined_by = JoinedBy { token: token.as_str().to_owned(), key: public_key.as_str().to_owned() };
        let since = self.now_secs();
        self.write_membership(|view| {
            let all = stored(view)?;
            let again = all.iter().find(|(_, _, entry)| entry.joined_by.as_ref() == Some(&joined_by));
            match again {
                Some((_, _, entry)) if entry.standing == Standing::Removed => {
                    return Err(RosterError::NumberUsed { id: entry.id, next: next_id(&all, members.keys().copied()) });
                }
                Some((_, _, entry)) if entry.address == address => {
                    return Ok(WritePlan::Unchanged(ReplicaId(entry.id)));
                }
                _ => {}
            }

            let token_key = token_key(token)?;
            let Some(record) = view.get(&token_key)? else { return Err(RosterError::Token) };
            let TokenRecord { mut info, bound, host } = parse_token(&record.value)?;
            let guards = key_guards(bound.as_ref(), view)?.ok_or(RosterError::Token)?;
            let left_ms = info.expires_at_cluster_ms.saturating_sub(self.replica.cluster_time_ms());
            if info.uses_left == 0 || left_ms == 0 || has_passed(info.expires_at, since) {
                return Err(RosterError::Token);
            }

            let listed = all.iter().filter(|(_, _, entry)| entry.standing != Standing::Removed);
            let listed = listed.map(|(_, _, entry)| (&entry.id, &entry.address));
            if let Some((id, address)) = listed.chain(members).find(|(_, taken)| *taken == address) {
                return Err(RosterError::AddressTaken { id: *id, address: address.clone() });
            }

            info.uses_left -= 1;
            let spent = match info.uses_left {
                0 => Op::delete(&token_key),
                _ => put_expiring_record(&token_key, &json!(TokenRecord { info, bound, host: host.clone() }), left_ms),
            };

            let id = next_id(&all, members.keys().copied());
            let key = key(id)?;
            let joined_by = Some(joined_by.clone());
            // The replica of a host stays out of the queue, from which the leader would make it a voter.
            let standing = if host.is_some() { Standing::Member } else { Standing::Joining };
            let entry = Entry { id, address: address.to_owned(), standing, since, joined_by };

            let mut compares = vec![Compare::at(&token_key, Revision::new(record.mod_revision)), Compare::absent(&key)];
            let mut ops = vec![spent, put(&key, &entry)];
            if let Some(host) = &host {
                let (unchanged, update) = self.plan_host_replica(view, host, id)?;
                compares.push(unchanged);
                ops.push(update);
            }
            Ok(WritePlan::commit(compares, ops, ReplicaId(id)).with_compares(guards))
        })
        .await
    }
}

fn token_key(digest: &Digest) -> Result<quilt_proto::Key, RosterError> {
    tenant_range(REPLICA_TOKENS, "", digest.as_str())
        .ok_or_else(|| RosterError::Stored("a token digest cannot be in a key".into()))
}

fn parse_token(value: &[u8]) -> Result<TokenRecord, RosterError> {
    serde_json::from_slice(value).map_err(|error| RosterError::Stored(format!("a replica token is corrupt: {error}")))
}

fn stored_tokens(view: &View) -> Result<Vec<(quilt_proto::Key, Revision, TokenInfo)>, RosterError> {
    let prefix = KeyPrefix::resource("", TENANT_RANGE_GROUP, REPLICA_TOKENS)
        .map_err(|error| RosterError::Stored(error.to_string()))?;

    let mut valid = Vec::new();
    for (key, record) in read_oldest_first(view, &prefix)? {
        let TokenRecord { info, bound, .. } = parse_token(&record.value)?;
        if key_guards(bound.as_ref(), view)?.is_some() {
            valid.push((key, Revision::new(record.mod_revision), info));
        }
    }
    Ok(valid)
}
