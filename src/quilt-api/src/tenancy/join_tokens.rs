//! `/api/clusters/{c}/join-tokens`: creates, lists and revokes the tokens with which agents register nodes.
//!
//! A token has *ended* if no node can register with it any more, for example because the API key that created it was
//! revoked. Its record may still be stored.

use quilt_api_types::clusters::{
    JOIN_TOKEN_TTL_SECS, JOIN_TOKEN_USES, JoinToken, JoinTokenInfo, JoinTokens, NewJoinToken,
};
use quilt_kube_api::access::authn::role::KeyRecord;
use quilt_kube_api::access::authn::secret::{Digest, Secret, SecretKind, fresh_id};
use quilt_kube_api::access::authn::token::{INTERNAL_GROUP, internal};
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::directory::Cluster;
use quilt_kube_api::store::{parse_record, put_expiring_record, read_oldest_first, typed_record};
use quilt_proto::{Compare, Key, KeyPrefix, Op};
use quilt_raft::{Feature, ReadError, Replica, View};
use serde_json::{Map, Value, json};

use crate::request::call::Call;
use crate::request::fields::{self, in_range};
use crate::request::lookup::{CREDENTIALS, find_tenant, find_usable_join_token};
use crate::response::refuse;
use crate::response::reply::Reply;

const RESOURCE: &str = "jointokens";
/// The maximum number of join tokens of a cluster.
const TOKENS_MAX: usize = 1_000;
/// When a cluster has `TOKENS_MAX` tokens, creating another one deletes ended tokens to make room. It deletes at most
/// this many.
const ENDED_MAX: usize = 100;

pub(crate) async fn create(call: &Call<'_>, cluster: &str, body: &Map<String, Value>) -> Result<Reply, Problem> {
    call.check(|view| call.tenant(view)).await?;
    let NewJoinToken { ttl_secs, max_uses } = fields::read(body)?;
    let ttl_secs = ttl_secs.unwrap_or(JOIN_TOKEN_TTL_SECS);
    let max_uses = max_uses.unwrap_or(JOIN_TOKEN_USES);
    let secret = Secret::generate(SecretKind::JoinToken);
    let token_id = fresh_id();

    let written = call
        .write(|view| {
            let (tenant, entry) = call.tenant_cluster(view, cluster)?;

            let ttl_secs = in_range("ttl_secs", ttl_secs, 60, 86_400)?.unsigned_abs();
            let bound = tenant.bound;
            let now_ms = call.replica().cluster_time_ms();
            let created_at = call.replica().wall_ms() / 1000;
            let ttl_secs = bound.as_ref().map_or(ttl_secs, |bound| bound.limit_ttl(ttl_secs, call.replica()));
            let ttl_ms = (ttl_secs * 1000).max(1);
            let max_uses = in_range("max_uses", max_uses, 1, 1000)?.unsigned_abs();

            let key = internal(&entry.cluster.id, RESOURCE, secret.digest().as_str())
                .ok_or_else(|| refuse::internal("token key"))?;
            let mut compares = tenant.compares;
            compares.push(Compare::absent(&key));

            let expires_at = created_at + ttl_secs;
            let mut record = json!({
                "token_id": token_id, "max_uses": max_uses, "uses_left": max_uses,
                "expires_at_ms": now_ms + ttl_ms, "expires_at": expires_at, "created_at": created_at,
            });
            if let Some(bound) = bound {
                record["bound"] = json!(bound);
            }
            // Record the API key that creates the token, so that the token ends when that key is revoked. A replica
            // that runs quiltd 0.4.0 preserves these fields, and ignores them.
            if let Some((digest, creator)) = find_creator(view, &compares)? {
                record["key_digest"] = json!(digest);
                record["key_id"] = json!(creator.key_id);
            }

            let mut ops = make_room(call.replica(), view, &entry.cluster)?;
            // The record expires together with the token.
            ops.push(put_expiring_record(&key, &record, ttl_ms));
            let answer = JoinToken {
                token_id: token_id.clone(),
                cluster_id: entry.cluster.id,
                join_token: secret.plain().to_owned(),
                expires_at,
                max_uses,
            };
            call.record_reply(WritePlan::commit(compares, ops, answer), Reply::created)
        })
        .await?;

    Ok(Reply::created(&written.answer))
}

pub(crate) async fn list(call: &Call<'_>, cluster: &str) -> Result<Reply, Problem> {
    call.read(|view| {
        let (_, entry) = call.tenant_cluster(view, cluster)?;

        let mut join_tokens = Vec::new();
        for (key, token) in read_all(call.replica(), view, cluster)? {
            if !has_ended(call.replica(), view, &entry.cluster, &key)? {
                join_tokens.push(token);
            }
        }
        Ok(Reply::ok(&JoinTokens { join_tokens }))
    })
    .await
}

pub(crate) async fn revoke(call: &Call<'_>, cluster: &str, token_id: &str) -> Result<Reply, Problem> {
    call.write(|view| {
        let mut compares = call.tenant_cluster(view, cluster)?.0.compares;
        let found = read_all(call.replica(), view, cluster)?.into_iter().find(|(_, token)| token.token_id == token_id);
        let (key, _) = found.ok_or_else(|| refuse::not_found("join token"))?;

        // Require only that the token exists, at any revision. Each join changes the token's record, so a precondition
        // on its revision could fail again and again while nodes keep joining.
        compares.push(Compare::exists(&key));
        Ok(WritePlan::commit(compares, vec![Op::delete(&key)], ()))
    })
    .await?;
    Ok(Reply::success())
}

/// Returns the digest and the record of the API key that has sent a request, directly or through a login to the web
/// console. Authentication has added a precondition on that record to `compares`, so this takes the first API key found
/// there.
fn find_creator(view: &View, compares: &[Compare]) -> Result<Option<(String, KeyRecord)>, ReadError> {
    let mut keys = compares.iter().filter_map(|compare| Key::from_bytes(compare.key.clone()).ok());
    let Some(key) = keys.find(|key| key.parts().resource == CREDENTIALS) else { return Ok(None) };
    Ok(typed_record(view, &key)?.map(|(record, _)| (key.parts().name.to_owned(), record)))
}

/// Whether a stored token has ended. The tokens of a disabled tenant have not, because they may work again once the
/// tenant is enabled.
fn has_ended(replica: &Replica, view: &View, cluster: &Cluster, key: &Key) -> Result<bool, Problem> {
    let digest = Digest::from_hex(key.parts().name).ok_or_else(|| refuse::internal("the digest of a join token"))?;
    if find_usable_join_token(replica, view, cluster, &digest)?.is_some() {
        return Ok(false);
    }

    let (tenant, ..) = find_tenant(view, &cluster.tenant_id)?;
    Ok(!tenant.disabled)
}

/// If the cluster has `TOKENS_MAX` tokens, returns operations that delete ended tokens, to make room for a new one.
fn make_room(replica: &Replica, view: &View, cluster: &Cluster) -> Result<Vec<Op>, Problem> {
    let stored = view.revisions(&build_prefix(&cluster.id)?)?;
    if stored.len() < TOKENS_MAX || !replica.is_active(Feature::RevocableJoinTokens) {
        return Ok(Vec::new());
    }

    let mut deletions = Vec::new();
    for (key, _) in &stored {
        if has_ended(replica, view, cluster, key)? {
            deletions.push(Op::delete(key));
        }
    }
    if stored.len() - deletions.len() >= TOKENS_MAX {
        let message = format!("the cluster has {TOKENS_MAX} join tokens already");
        return Err(
            refuse::with(Code::UnprocessableEntity, message).hint("revoke some, or use one token for many nodes")
        );
    }

    deletions.truncate(ENDED_MAX);
    Ok(deletions)
}

/// Reads the stored tokens of a cluster, the oldest first.
fn read_all(replica: &Replica, view: &View, cluster: &str) -> Result<Vec<(Key, JoinTokenInfo)>, Problem> {
    let mut tokens = Vec::new();
    for (key, record) in read_oldest_first(view, &build_prefix(cluster)?)? {
        let (mut token, _) = parse_record::<JoinTokenInfo>(&key, &record)?;
        // Compute the expiry in Unix time if it is missing. quiltd 0.4.0 stored it only in cluster time, the clock that
        // leaders stamp on log entries.
        if token.expires_at == 0 {
            let left_ms = record.expires_at_ms.saturating_sub(replica.cluster_time_ms());
            token.expires_at = (replica.wall_ms() + left_ms) / 1000;
        }
        tokens.push((key, token));
    }
    Ok(tokens)
}

fn build_prefix(cluster: &str) -> Result<KeyPrefix, Problem> {
    KeyPrefix::resource(cluster, INTERNAL_GROUP, RESOURCE).map_err(refuse::internal)
}
