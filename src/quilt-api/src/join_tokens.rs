//! `/api/clusters/{c}/join-tokens`: creates tokens with which agents register nodes.

use quilt_api_types::clusters::{JOIN_TOKEN_TTL_SECS, JOIN_TOKEN_USES, JoinToken, NewJoinToken};
use quilt_kube_api::access::authn::secret::{Secret, SecretKind, fresh_id};
use quilt_kube_api::access::authn::token::internal;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::put_expiring_record;
use quilt_proto::Compare;
use serde_json::{Map, Value, json};

use super::call::Call;
use super::fields::{self, in_range};
use super::refuse;
use super::reply::Reply;

pub(crate) async fn create(call: &Call<'_>, cluster: &str, body: &Map<String, Value>) -> Result<Reply, Problem> {
    call.check(|view| call.tenant(view)).await?;
    let NewJoinToken { ttl_secs, max_uses } = fields::read(body)?;
    let (ttl_secs, max_uses) = (ttl_secs.unwrap_or(JOIN_TOKEN_TTL_SECS), max_uses.unwrap_or(JOIN_TOKEN_USES));
    let (secret, token_id) = (Secret::generate(SecretKind::JoinToken), fresh_id());
    let written = call
        .write(|view| {
            let (tenant, entry) = call.tenant_cluster(view, cluster)?;
            let ttl_secs = in_range("ttl_secs", ttl_secs, 60, 86_400)?.unsigned_abs();
            let (bound, now_ms) = (tenant.bound, call.replica().cluster_time_ms());
            let created_at = call.replica().wall_ms() / 1000;
            let ttl_secs = bound.as_ref().map_or(ttl_secs, |bound| bound.limit_ttl(ttl_secs, call.replica()));
            let ttl_ms = (ttl_secs * 1000).max(1);
            let max_uses = in_range("max_uses", max_uses, 1, 1000)?.unsigned_abs();
            let key = internal(&entry.cluster.id, "jointokens", secret.digest().as_str())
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
            let answer = JoinToken {
                token_id: token_id.clone(),
                cluster_id: entry.cluster.id,
                join_token: secret.plain().to_owned(),
                expires_at,
                max_uses,
            };
            // The record expires together with the token.
            let plan = WritePlan::commit(compares, vec![put_expiring_record(&key, &record, ttl_ms)], answer);
            call.record_reply(plan, Reply::created)
        })
        .await?;
    Ok(Reply::created(&written.answer))
}
