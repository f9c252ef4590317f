//! `/api/admin/tenants/{t}/tokens`: issues short-lived JWTs of a tenant, and revokes all of them.

use quilt_api_types::tenants::{NewToken, TOKEN_TTL_SECS, Token};
use quilt_kube_api::access::authn::issuer::TENANT_TOKENS;
use quilt_kube_api::access::authn::tenant_token::{NewTenantToken, TTL_SECS_MAX};
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::put_record;
use quilt_proto::Compare;
use serde_json::{Map, Value, json};

use crate::request::call::Call;
use crate::request::fields::{self, in_range};
use crate::request::lookup::find_tenant;
use crate::response::refuse;
use crate::response::reply::Reply;

pub(crate) async fn create(call: &Call<'_>, tenant: &str, body: &Map<String, Value>) -> Result<Reply, Problem> {
    call.check(|view| call.operator(view)).await?;
    let NewToken { ttl_secs } = fields::read(body)?;
    let ttl_secs = ttl_secs.unwrap_or(TOKEN_TTL_SECS);

    let replica = call.replica();
    call.api.store.wait_for_first_level().await;
    // The issuer is the id of the control plane. It never changes, so it can be read before the write.
    let issuer = replica.status().cluster;

    let written = call
        .write(|view| {
            let (sender, mut compares) = call.admin_key(view)?;
            let (record, tenant_key, revision) = find_tenant(view, tenant)?;
            let ttl_secs = in_range("ttl_secs", ttl_secs, 60, TTL_SECS_MAX.cast_signed())?.unsigned_abs();

            let wall_ms = replica.wall_ms();
            let cluster_ms = replica.cluster_time_ms();
            let bound = sender.bound.as_deref();
            let signer = TENANT_TOKENS.signer(view, &call.api.options.root_key, &issuer, wall_ms / 1000)?;
            let new = NewTenantToken {
                tenant,
                token_epoch: record.token_epoch,
                ttl_secs: bound.map_or(ttl_secs, |bound| bound.limit_ttl(ttl_secs, replica)),
                wall_ms,
                cluster_ms,
                keys: bound.map(|bound| bound.keys.as_slice()).unwrap_or_default(),
            };
            let token = new.sign(&signer).map_err(refuse::internal)?;
            let answer = Token { token, expires_at: new.expires_at() };

            // The token is not stored. A transaction is needed only to store a new signing key, or the reply to a
            // request with an idempotency key.
            let plan = if signer.ops.is_empty() && call.idempotency.is_none() {
                WritePlan::Unchanged(answer)
            } else {
                compares.push(Compare::at(&tenant_key, revision));
                compares.extend(signer.compares);
                WritePlan::commit(compares, signer.ops, answer)
            };
            call.record_reply(plan, Reply::created)
        })
        .await?;

    Ok(Reply::created(&written.answer))
}

/// Increments the tenant's token epoch, a counter that each token carries. Tokens of earlier epochs are refused.
pub(crate) async fn revoke_all(call: &Call<'_>, tenant: &str) -> Result<Reply, Problem> {
    call.write(|view| {
        let mut compares = call.operator(view)?;
        let (mut record, key, revision) = find_tenant(view, tenant)?;

        record.token_epoch += 1;
        compares.push(Compare::at(&key, revision));
        Ok(WritePlan::commit(compares, vec![put_record(&key, &json!(record))], ()))
    })
    .await?;

    Ok(Reply::success())
}
