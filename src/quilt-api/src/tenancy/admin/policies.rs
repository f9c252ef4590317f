//! The routes for a tenant's *policy*, which only an operator can change: its *budget* (the limits on what it may
//! store), and its Pod Security *floor* (the level that all its new Pods must meet). Also the route that turns the
//! enforcement of all tenants' budgets on or off.

use quilt_api_types::tenants::{Budget, Enforcement, LIMIT_MAX, PodSecurityFloor, PodSecurityLevel, UNLIMITED};
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::directory::Cluster;
use quilt_kube_api::store::put_record;
use quilt_kube_api::store::tenant_policy::{TenantPolicy, are_budgets_enforced, enforcement_key, overlay};
use quilt_proto::{Compare, Op, Revision};
use quilt_raft::{Feature, View};
use serde_json::{Map, Value, json};

use super::tenants::{all, render};
use crate::request::call::Call;
use crate::request::fields::{self, in_range};
use crate::request::lookup::find_tenant;
use crate::response::refuse;
use crate::response::reply::Reply;

/// The maximum number of clusters whose floor one transaction changes.
const CLUSTERS_AT_ONCE: usize = 500;

/// Returns the policy of a tenant, and the precondition that it has not changed.
pub(crate) fn read(view: &View, tenant: &str) -> Result<(TenantPolicy, Compare), Problem> {
    let key = TenantPolicy::key(tenant).ok_or_else(|| refuse::not_found("tenant"))?;
    let policy = TenantPolicy::read(view, tenant)?;
    let revision = view.revision_of(&key)?.unwrap_or(Revision::ZERO);
    Ok((policy, Compare::at(&key, revision)))
}

/// Fails with 503 unless all replicas support `feature`.
pub(crate) async fn require_feature(call: &Call<'_>, feature: Feature, what: &str) -> Result<(), Problem> {
    if call.has_feature(feature).await {
        return Ok(());
    }
    Err(Problem::unavailable(format!("a replica of an earlier release would not enforce {what}"))
        .hint("upgrade all replicas; quiltd status shows their releases"))
}

/// Changes the policy of a tenant. The record of each of the tenant's clusters has a copy of the floor, which is
/// updated too.
async fn change(call: &Call<'_>, tenant: &str, edit: impl Fn(&mut TenantPolicy)) -> Result<Reply, Problem> {
    let plan = |view: &View| {
        let mut compares = call.operator(view)?;
        let (record, key, _) = find_tenant(view, tenant)?;
        let (before, unchanged) = read(view, tenant)?;
        compares.extend([Compare::exists(&key), unchanged]);

        let mut policy = before;
        edit(&mut policy);
        let mut ops = Vec::new();
        if policy != before
            && let Some(key) = TenantPolicy::key(tenant)
        {
            ops.push(put_record(&key, &json!(policy)));
        }

        let floor = policy.pod_security_floor;
        let mut clusters = all::<Cluster>(view, "clusters")?;
        clusters.retain(|(_, cluster, _)| cluster.tenant_id == tenant && cluster.pod_security_floor != floor);
        for (key, cluster, revision) in clusters.into_iter().take(CLUSTERS_AT_ONCE) {
            compares.push(Compare::at(&key, revision));
            ops.push(put_record(&key, &json!(Cluster { pod_security_floor: floor, ..cluster })));
        }

        Ok(if ops.is_empty() {
            WritePlan::Unchanged(Some(render(call, view, record)?))
        } else {
            WritePlan::commit(compares, ops, None)
        })
    };

    call.api.budgets.wait_for_count().await;
    // Repeat the write until it finds nothing to change. One transaction changes at most `CLUSTERS_AT_ONCE` clusters,
    // and it misses a cluster that is created with the old floor after `plan` has read the clusters.
    loop {
        if let Some(tenant) = call.write(&plan).await?.answer {
            return Ok(Reply::ok(&tenant));
        }
    }
}

pub(crate) async fn set_budget(call: &Call<'_>, tenant: &str, body: &Map<String, Value>) -> Result<Reply, Problem> {
    call.check(|view| call.operator(view)).await?;
    let budget: Budget = fields::read(body)?;

    call.check(|view| find_tenant(view, tenant)).await?;
    for (name, limit) in budget.limits() {
        if let Some(limit) = limit {
            in_range(name, limit, UNLIMITED, LIMIT_MAX)?;
        }
    }

    if budget.backup_bytes.is_some() {
        require_feature(call, Feature::BackupBudgets, "a budget for backups").await?;
    }
    change(call, tenant, |policy| policy.budget = overlay(budget, policy.budget)).await
}

pub(crate) async fn reset_budget(call: &Call<'_>, tenant: &str) -> Result<Reply, Problem> {
    change(call, tenant, |policy| policy.budget = Budget::default()).await
}

pub(crate) async fn set_floor(call: &Call<'_>, tenant: &str, body: &Map<String, Value>) -> Result<Reply, Problem> {
    call.check(|view| call.operator(view)).await?;
    let PodSecurityFloor { floor } = fields::read(body)?;

    call.check(|view| find_tenant(view, tenant)).await?;
    let floor = PodSecurityLevel::parse(&floor)
        .ok_or_else(|| refuse::unknown_word("floor", PodSecurityLevel::NAMES, &floor))?;

    change(call, tenant, |policy| policy.pod_security_floor = floor).await
}

pub(crate) async fn enforce(call: &Call<'_>, body: &Map<String, Value>) -> Result<Reply, Problem> {
    call.check(|view| call.operator(view)).await?;
    let Enforcement { enforced } = fields::read(body)?;

    let key = enforcement_key().ok_or_else(|| refuse::internal("the key of the setting"))?;
    call.write(|view| {
        let compares = call.operator(view)?;
        if are_budgets_enforced(view)? == enforced {
            return Ok(WritePlan::Unchanged(()));
        }

        let op = if enforced { put_record(&key, &json!({})) } else { Op::delete(&key) };
        Ok(WritePlan::commit(compares, vec![op], ()))
    })
    .await?;

    Ok(Reply::success())
}
