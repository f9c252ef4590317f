//! Applies a *manifest* (a text with Kubernetes objects) in one transaction, or shows what that would do. The *plan* of
//! an apply is that transaction, and its *report* lists the changes, warnings and errors. The report is stored and can
//! be read for a day, also if the apply failed or was a dry run.

use std::time::Duration;

use quilt_api_types::manifests::{Apply, ApplyStatus};
use quilt_kube_api::access::authn::secret::fresh_id;
use quilt_kube_api::access::authn::token::internal;
use quilt_kube_api::http::problem::{Problem, Refusal};
use quilt_kube_api::http::query::{DryRun, Query};
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::{put_expiring_record, record};
use quilt_proto::{Key, Op};
use quilt_raft::{ProposeError, ReadError, View};
use serde_json::json;

use super::plan::plan;
use super::report::Report;
use super::{Body, ClusterManifest, Purpose, cluster_id};
use crate::request::call::Call;
use crate::response::refuse;
use crate::response::reply::Reply;

/// The resource under which the reports are stored.
const REPORTS: &str = "applies";
const KEPT_FOR: Duration = Duration::from_secs(24 * 3600);

pub(super) async fn diff(call: &Call<'_>, body: &Body) -> Result<Reply, Problem> {
    let ClusterManifest { cluster, settings, documents, .. } = ClusterManifest::read(call, body, Purpose::Diff).await?;
    let compare = |view: &View| -> Result<Reply, Problem> {
        let (tenant, entry) = call.tenant_cluster(view, &cluster)?;
        let planned = plan(call.api, &tenant.authorized(entry), view, &settings, &documents, call.attempts)?;
        Ok(Reply::ok(&planned.report.render(&cluster, &settings.application)))
    };
    call.attempts.run(|| call.read(compare)).await
}

/// Why an apply does not commit its plan.
enum ApplyError {
    Refused(Problem),
    /// Objects of the manifest are wrong.
    Failed(Box<Report>),
}

impl From<Problem> for ApplyError {
    fn from(problem: Problem) -> Self {
        Self::Refused(problem)
    }
}

impl From<ReadError> for ApplyError {
    fn from(error: ReadError) -> Self {
        Self::Refused(error.into())
    }
}

impl From<ProposeError> for ApplyError {
    fn from(error: ProposeError) -> Self {
        Self::Refused(error.into())
    }
}

impl Refusal for ApplyError {
    fn rests_on_state(&self) -> bool {
        match self {
            Self::Refused(problem) => problem.rests_on_state(),
            Self::Failed(_) => true,
        }
    }
}

pub(super) async fn apply(call: &Call<'_>, body: &Body) -> Result<Reply, Problem> {
    let ClusterManifest { cluster, settings, documents, dry_run } =
        ClusterManifest::read(call, body, Purpose::Apply).await?;
    if let Some(request) = &call.idempotency {
        call.read(|view| request.must_be_unused_elsewhere(view, &call.tenant(view)?.id, &cluster)).await?;
    }

    let id = fresh_id();
    let key = report_key(&cluster, &id).ok_or_else(|| refuse::not_found("cluster"))?;
    let show = |report: &Report, status| {
        let differences = report.render(&cluster, &settings.application);
        Apply { operation_id: id.clone(), status, dry_run, differences }
    };

    let commit = |view: &View| -> Result<WritePlan<Apply>, ApplyError> {
        if let Some(request) = &call.idempotency {
            request.must_be_first(view)?;
        }

        let (tenant, entry) = call.tenant_cluster(view, &cluster)?;
        let authorized = tenant.authorized(entry);
        let planned = plan(call.api, &authorized, view, &settings, &documents, call.attempts)?;
        if !planned.report.errors.is_empty() {
            return Err(ApplyError::Failed(Box::new(planned.report)));
        }

        // A dry run commits only its report, with the same preconditions as a real apply.
        let mut ops = if dry_run { Vec::new() } else { planned.ops };
        let shown = show(&planned.report, ApplyStatus::Succeeded);
        ops.push(put_report(&key, &shown));
        let plan = WritePlan::commit(planned.compares, ops, shown).with_compares(authorized.identity.guards);
        Ok(call.record_reply(plan, Reply::accepted)?)
    };

    let why = "others kept changing objects of the manifest before it could be applied; nothing was changed";
    let contended = || ApplyError::Refused(Problem::unavailable(why));
    match call.attempts.commit(call.deadline, DryRun::Off, commit, contended).await {
        Ok(committed) => Ok(Reply::accepted(&committed.answer)),
        Err(ApplyError::Refused(problem)) => Err(problem),
        Err(ApplyError::Failed(report)) => {
            // Nothing is applied, but the report with the errors is stored.
            let shown = show(&report, ApplyStatus::Failed);
            let recorded = call.write(|view| {
                let (tenant, _) = call.tenant_cluster(view, &cluster)?;
                let plan = WritePlan::commit(tenant.compares, vec![put_report(&key, &shown)], ());
                call.record_reply(plan, |()| Reply::accepted(&shown))
            });
            recorded.await?;
            Ok(Reply::accepted(&shown))
        }
    }
}

fn report_key(cluster: &str, id: &str) -> Option<Key> {
    internal(cluster, REPORTS, id)
}

fn put_report(key: &Key, shown: &Apply) -> Op {
    put_expiring_record(key, &json!(shown), u64::try_from(KEPT_FOR.as_millis()).unwrap_or(u64::MAX))
}

/// Returns the stored report of an earlier apply.
pub(super) async fn get(call: &Call<'_>, query: &Query, id: &str) -> Result<Reply, Problem> {
    let cluster = cluster_id(query)?;
    call.read(|view| {
        call.tenant_cluster(view, cluster)?;
        let found = report_key(cluster, id).map(|key| record(view, &key)).transpose()?.flatten();
        let (shown, _) = found.ok_or_else(|| refuse::not_found("apply"))?;
        Ok(Reply::ok(&shown))
    })
    .await
}
