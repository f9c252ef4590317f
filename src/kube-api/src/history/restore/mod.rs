//! The routes `/quilt/restore` and `/quilt/export`.
//!
//! An undo of earlier writes, a restore from a backup and a copy of one cluster into another are all the same request,
//! with different *sources*: the cluster's history, or objects that the client sends. The request selects objects in
//! its source, and writes them at new revisions, with the same authorization and admission as if its caller had written
//! them. Decision 59 in `docs/decisions/` gives the reasons.
//!
//! Read the modules in the order of a request: `execute` parses it, `select` or `undo` chooses the objects, and `plan`
//! builds the transaction. A restore that is too large for one transaction is stored by `staged`, and the leader
//! completes it in `finish`.

mod adapt;
mod consequences;
mod draft;
mod execute;
mod export;
mod finish;
mod merge;
mod note;
mod owners;
mod plan;
mod replay;
mod rules;
mod select;
mod sets;
mod slot;
mod source;
mod staged;
mod turns;
mod undo;
mod waiting;

use std::sync::Arc;

use axum::body::Body;
use http::{Method, Response, StatusCode};
use quilt_api_types::restore::{Action, Counts, Restore, RestoreRequest, State};
use quilt_values::status::{Reason, Status};
use serde_json::json;

pub use self::export::export_cluster;
pub use self::finish::{Finisher, run};
pub(super) use self::rules::{is_restorable, is_side_effect, namespace_of, qualify};
use self::select::{CallerAccess, Scope};
use self::slot::{BYTES_MAX, ObjectsSize, RestoreSlot};
use self::staged::Receipt;
use super::revision_at;
use crate::access::authz::{self, Attributes};
use crate::access::limits::Permit;
use crate::http::negotiate::Encoding;
use crate::http::problem::Problem;
use crate::http::query::{DryRun, Query, ReadAt};
use crate::kubernetes::cluster_request::ClusterRequest;
use crate::kubernetes::render::{self, respond_value};
use crate::write::admission::reviews::InProgress;

/// The largest request body from a caller who lacks the permission to send objects as the source of a restore.
const SMALL_BYTES_MAX: usize = 64 << 10;
/// The most entries in the field `incomplete` of a restore's report, which lists what was not restored.
const INCOMPLETE_MAX: usize = 100;

pub(crate) async fn serve(
    request: ClusterRequest,
    method: &Method,
    body: Body,
    permit: &Permit,
) -> Result<Response<Body>, Problem> {
    match *method {
        Method::GET => show_report(&request).await,
        Method::POST => restore(request, body, permit).await,
        _ => request.refuse(Problem::method_not_allowed(None, method.as_str())).await,
    }
}

/// Answers `GET /quilt/restore?plan=ID` with the report of a restore that is running or done.
async fn show_report(request: &ClusterRequest) -> Result<Response<Body>, Problem> {
    let view = request.view(ReadAt::Latest).await?;
    let id = request.query.get("plan").unwrap_or_default();
    execute::parse_id(id)?;

    let receipt = Receipt::find(&view, request.cluster.id.as_str(), id)?;
    let receipt = receipt.ok_or_else(|| not_found("this restore has not begun, or ended more than an hour ago"))?;
    respond(&receipt.report)
}

fn respond(report: &Restore) -> Result<Response<Body>, Problem> {
    let status = if report.state == State::Running { StatusCode::ACCEPTED } else { StatusCode::OK };
    respond_value(status, Encoding::Json, report)
}

async fn restore(mut request: ClusterRequest, body: Body, permit: &Permit) -> Result<Response<Body>, Problem> {
    let (view, caller) = request.authorized_view(ReadAt::Latest).await?;
    let api = Arc::clone(&request.api);
    let audit_event = request.credentials.audit_event().clone();

    // A caller who sends objects chooses their uids, which no other write allows. So sending objects needs a separate
    // permission.
    let sending = Attributes::path("post", "/quilt/restore");
    let may_send = authz::check(&api.writer.authorizer, &view, &caller.cluster, &caller.identity, &sending).map(drop);
    let bytes = api.read_body(body, if may_send.is_ok() { BYTES_MAX } else { SMALL_BYTES_MAX }).await;
    let bytes = bytes.map_err(|error| may_send.clone().err().unwrap_or_else(|| error.into()))?;

    let slot = RestoreSlot::new(&api, &caller.cluster.tenant_id);
    slot.cover(ObjectsSize { sent: bytes.len(), ..ObjectsSize::default() })?;
    let in_progress = Arc::new(InProgress { seat: permit.begin().await?.into(), ..InProgress::default() });
    request.in_progress = Arc::downgrade(&in_progress);

    let place = api.store.parsers.place(Some(request.cluster.id.as_str()), usize::MAX);
    let response = place.run(Box::pin(async move {
        let mut body = parse_request(&bytes)?;
        drop(bytes);
        body.dry_run |= request.query.dry_run()? == DryRun::All;

        // The objects may be Secrets, so they are taken out before the request goes into the audit log.
        let objects = body.objects.take();
        audit_event.annotate("restore.quilt.sh/request", &format!("{:.1000}", json!(body).to_string()));
        if objects.is_some() {
            may_send.inspect_err(|_| audit_event.forbidden())?;
        }

        let report = execute::execute(request, RestoreRequest { objects, ..body }, slot).await?;
        audit_event.annotate("restore.quilt.sh/counts", &json!(report.counts).to_string());
        respond(&report)
    }));
    response.await.unwrap_or_else(|| Err(Problem::unknown_outcome()))
}

fn parse_request(bytes: &[u8]) -> Result<RestoreRequest, Problem> {
    serde_json::from_slice(bytes).map_err(|error| {
        let error = error.to_string();
        // `serde_json` has no public code for this error.
        if error.starts_with("unsupported nesting of RawValue") {
            return Problem::bad_request(quilt_values::document::describe_reserved_key());
        }

        Problem::bad_request(format!("the body is not a restore: {error:.300}"))
    })
}

pub(crate) fn find_export_permission(query: &Query) -> Attributes {
    read_export_scope(query).permission()
}

fn read_export_scope(query: &Query) -> Scope {
    Scope { namespace: query.get("namespace").map(str::to_owned), ..Scope::default() }
}

pub(crate) async fn export(request: ClusterRequest) -> Result<Response<Body>, Problem> {
    let scope = read_export_scope(&request.query);
    let (view, authorized) = request.authorized_view(ReadAt::Latest).await?;

    let place = request.api.store.parsers.place(Some(request.cluster.id.as_str()), usize::MAX);
    let response = place.run(async move {
        let api = &request.api;
        let cluster = &authorized.cluster;
        let at = request.query.get("at").map(|at| revision_at(&view, &cluster.id, at, api.replica.wall_ms()));
        let past = view.at(at.transpose()?.unwrap_or_else(|| view.revision()))?;

        let slot = RestoreSlot::new(api, &cluster.tenant_id);
        let reader =
            CallerAccess { authorizer: &api.writer.authorizer, view: &view, authorized: &authorized, slot: &slot };
        let body = export::render_export(&past, &api.store.root_key, cluster, &scope, reader)?;
        render::respond(StatusCode::OK, Encoding::Json, slot.hold_with(body))
    });
    response.await.unwrap_or_else(|| Err(Problem::unavailable("this replica is stopping")))
}

const fn count_of(counts: &mut Counts, action: Action) -> &mut usize {
    match action {
        Action::Create => &mut counts.create,
        Action::Update => &mut counts.update,
        Action::Replace => &mut counts.replace,
        Action::Delete => &mut counts.delete,
        Action::Keep => &mut counts.keep,
        Action::Skip => &mut counts.skip,
    }
}

/// Adds an entry to the `incomplete` of a report, its list of what was not restored. When the list is full, its last
/// entry says that there are more.
fn add_incomplete(incomplete: &mut Vec<String>, object: &str, why: &str) {
    if incomplete.len() < INCOMPLETE_MAX - 1 {
        incomplete.push(format!("{object}: {why:.600}"));
    } else if incomplete.len() < INCOMPLETE_MAX {
        incomplete.push("further objects are not listed".to_owned());
    }
}

fn conflict(message: &str) -> Problem {
    Status::new(Reason::Conflict, message).into()
}

fn not_found(message: &str) -> Problem {
    Status::new(Reason::NotFound, message).into()
}
