//! `/api/admin/tenants` and `/api/admin/tenants/{t}`: creates, lists and disables tenants. `/api/tenant` shows a tenant
//! to itself.

use quilt_api_types::tenants::{CreatedTenant, NewTenant, OwnTenant, Tenant, TenantChange, Tenants, Usage};
use quilt_kube_api::access::authn::credential::TenantRecord;
use quilt_kube_api::access::authn::secret::{Secret, SecretKind, fresh_id};
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::tenant_policy::{TenantPolicy, are_budgets_enforced};
use quilt_kube_api::store::{parse_record, put_record, read_oldest_first, tenant_range};
use quilt_proto::{Compare, Key, KeyPrefix, Revision};
use quilt_raft::View;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::keys::first_key;
use crate::request::call::Call;
use crate::request::fields::{self, check_length};
use crate::request::lookup::find_tenant;
use crate::response::refuse::{self, clip};
use crate::response::reply::Reply;

pub(super) fn render(call: &Call<'_>, view: &View, record: TenantRecord) -> Result<Tenant, Problem> {
    let policy = TenantPolicy::read(view, &record.id)?;
    let usage = call.api.budgets.usage(&record.id);
    Ok(render_with(record, &policy, usage))
}

pub(crate) fn render_with(record: TenantRecord, policy: &TenantPolicy, usage: Option<Usage>) -> Tenant {
    let TenantRecord { id, name, disabled, created_at, .. } = record;
    let budget = policy.budget_of(&id);
    let pod_security_floor = policy.pod_security_floor.to_string();
    Tenant { tenant_id: id, name, disabled, created_at, budget, usage, pod_security_floor }
}

/// Checks that no tenant has this name, and returns the key of the record that would reserve it.
pub(crate) fn name_is_free(view: &View, name: &str, hint: &str) -> Result<Key, Problem> {
    let key = tenant_range("tenantnames", "", name)
        .ok_or_else(|| refuse::invalid("name", "name is too long", &["1 to 128 characters"], clip(name)))?;
    if view.get(&key)?.is_some() { Err(refuse::name_taken("tenant", name, hint)) } else { Ok(key) }
}

/// Returns all records of `resource` in the tenant range (the keys outside of any cluster), the oldest first.
pub(crate) fn all<T: DeserializeOwned>(view: &View, resource: &str) -> Result<Vec<(Key, T, Revision)>, Problem> {
    let mut found = Vec::new();
    let prefix = KeyPrefix::resource("", "quilt.sh", resource).map_err(refuse::internal)?;
    for (key, record) in read_oldest_first(view, &prefix)? {
        let (value, revision) = parse_record(&key, &record)?;
        found.push((key, value, revision));
    }
    Ok(found)
}

pub(crate) async fn list(call: &Call<'_>) -> Result<Reply, Problem> {
    call.api.budgets.wait_for_count().await;
    call.read(|view| {
        call.operator(view)?;

        let tenants = all(view, "tenants")?.into_iter().map(|(_, tenant, _)| render(call, view, tenant));
        let tenants = tenants.collect::<Result<Vec<_>, _>>()?;
        Ok(Reply::ok(&Tenants { tenants, budgets_enforced: Some(are_budgets_enforced(view)?) }))
    })
    .await
}

/// Shows a tenant to itself, with its *budget* (the limits on what it may store) and its usage. An API key of any role
/// may ask. The reason is that a used-up budget blocks the writes of all the tenant's keys, and each user has to be
/// able to find that out.
pub(crate) async fn show_own(call: &Call<'_>) -> Result<Reply, Problem> {
    call.check(|view| call.tenant(view)).await?;
    call.api.budgets.wait_for_count().await;

    call.read(|view| {
        let (record, ..) = find_tenant(view, &call.tenant(view)?.id)?;
        Ok(Reply::ok(&OwnTenant { tenant: render(call, view, record)?, budgets_enforced: are_budgets_enforced(view)? }))
    })
    .await
}

pub(crate) async fn create(call: &Call<'_>, body: &Map<String, Value>) -> Result<Reply, Problem> {
    call.check(|view| call.operator(view)).await?;
    let NewTenant { name } = fields::read(body)?;
    check_length("name", &name, 128)?;

    let id = fresh_id();
    let key_id = fresh_id();
    let secret = Secret::generate(SecretKind::ApiKey);
    let created_at = call.replica().wall_ms() / 1000;

    let written = call
        .write(|view| {
            let mut compares = call.operator(view)?;
            let key =
                |resource: &str, name: &str| tenant_range(resource, "", name).ok_or_else(|| refuse::internal("a key"));
            let name_key = name_is_free(view, &name, "choose another name")?;
            let tenant_key = key("tenants", &id)?;
            let credential_key = key("credentials", secret.digest().as_str())?;
            compares.extend([&name_key, &tenant_key, &credential_key].map(Compare::absent));

            let tenant = TenantRecord { id: id.clone(), name: name.clone(), created_at, ..TenantRecord::default() };
            let ops = vec![
                put_record(&tenant_key, &json!(tenant)),
                put_record(&name_key, &json!({"tenant_id": id})),
                put_record(&credential_key, &first_key(call, view, &id, &key_id)?),
            ];

            let api_key = secret.plain().to_owned();
            let answer = CreatedTenant { tenant_id: tenant.id, name: tenant.name, key_id: key_id.clone(), api_key };
            call.record_reply(WritePlan::commit(compares, ops, answer), Reply::created)
        })
        .await?;

    Ok(Reply::created(&written.answer))
}

pub(crate) async fn set(call: &Call<'_>, tenant: &str, body: &Map<String, Value>) -> Result<Reply, Problem> {
    call.check(|view| call.operator(view)).await?;
    let TenantChange { disabled } = fields::read(body)?;

    let written = call
        .write(|view| {
            let mut compares = call.operator(view)?;
            let (mut record, key, revision) = find_tenant(view, tenant)?;
            if record.disabled == disabled {
                return Ok(WritePlan::Unchanged(render(call, view, record)?));
            }

            record.disabled = disabled;
            compares.push(Compare::at(&key, revision));
            Ok(WritePlan::commit(compares, vec![put_record(&key, &json!(record))], render(call, view, record)?))
        })
        .await?;

    Ok(Reply::ok(&written.answer))
}
