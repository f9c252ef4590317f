//! The operator routes for backups. `/api/admin/snapshot` streams a new backup to the client. `/api/admin/backups`
//! manages the stored backups and their schedule, and exports single clusters from them.

use std::io::Read;

use axum::Json;
use axum::body::Body;
use axum::extract::{RawQuery, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use quilt_api_types::backups::{BackupClusters, BackupList, BackupQuery, Prune, Schedule, ScheduleChange};
use quilt_host::backup_files::catalog;
use quilt_host::backup_files::content::{Content, split_chunks};
use quilt_host::exit::{self, Failure};
use quilt_kube_api::history::restore::export_cluster;
use quilt_kube_api::http::problem::Problem;
use quilt_raft::{Feature, ReadError};

use super::Operator;
use super::body::AdminBody;
use super::refusal::Refusal;
use crate::backup::confirm_root_key;
use crate::backup::settings::{self, Settings};

/// How many chunks of a backup are read ahead of a slow client.
const CHUNKS_BUFFERED: usize = 16;
const NO_DELETION: &str = "299 - \"the store forbids deletion: let a lifecycle rule of the bucket delete old backups\"";

/// Streams a backup that contains every write acknowledged before the request. `?encrypt=true` has no effect while a
/// downgrade to a release that cannot read encrypted backups is still possible.
pub(super) async fn snapshot(
    State(operator): State<Operator>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, Refusal> {
    let view = operator.admin(&headers).await?;
    let replica = &operator.api.replica;
    let key = &operator.api.options.root_key;

    let encrypts = match query.iter().flat_map(|query| query.split('&')).find(|pair| pair.starts_with("encrypt")) {
        None | Some("encrypt=false") => false,
        Some("encrypt=true") => replica.is_active(Feature::EncryptedBackups),
        Some(other) => return Err(Refusal::invalid(format!("invalid query {other:?}"), "use encrypt=true")),
    };

    let root_key = confirm_root_key(&view, key)?;
    replica.admin().snapshot().await.map_err(|error| Refusal::unavailable(&error))?;
    let snapshot = operator
        .snapshots
        .newest()
        .ok_or_else(|| Refusal::unavailable(&"the state is empty: there is nothing to back up"))?;
    let revision = snapshot.manifest().revision;

    let content = Content { snapshot, root_key };
    let (length, bytes) =
        if encrypts { content.encrypt(key).map_err(|error| Refusal::unavailable(&error))? } else { content.read() };
    Ok(stream_backup(revision, length, bytes))
}

fn stream_backup(revision: u64, length: u64, bytes: Box<dyn Read + Send>) -> Response {
    let (sender, receiver) = tokio::sync::mpsc::channel(CHUNKS_BUFFERED);
    // When the response ends early, sending fails, which stops this task.
    tokio::task::spawn_blocking(move || split_chunks(bytes).try_for_each(|chunk| sender.blocking_send(chunk)));

    let mut response = Body::from_stream(tokio_stream::wrappers::ReceiverStream::new(receiver)).into_response();
    let fields = response.headers_mut();
    fields.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    fields.insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    fields.insert("x-quilt-revision", HeaderValue::from(revision));
    response
}

/// Lists the stored backups. This needs no leader, because backups are needed most when there is none.
pub(super) async fn list(State(operator): State<Operator>, headers: HeaderMap) -> Result<Json<BackupList>, Refusal> {
    operator.check_observer(&headers).await?;
    respond(operator.workers.backups.list().await)
}

pub(super) async fn take(State(operator): State<Operator>, headers: HeaderMap) -> Result<Json<BackupList>, Refusal> {
    operator.admin(&headers).await?;
    respond(operator.workers.backups.take_manual().await)
}

pub(super) async fn prune(
    State(operator): State<Operator>,
    AdminBody(body): AdminBody<Prune>,
) -> Result<Json<BackupList>, Refusal> {
    respond(operator.workers.backups.prune(body).await)
}

fn respond(result: anyhow::Result<BackupList>) -> Result<Json<BackupList>, Refusal> {
    result.map(Json).map_err(|error| Refusal::unavailable(&exit::first_line(&error)))
}

/// Lists the clusters in a stored backup.
pub(super) async fn list_clusters(
    State(operator): State<Operator>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Json<BackupClusters>, Refusal> {
    operator.admin(&headers).await?;
    let Some(BackupQuery { name, cluster: None, namespace: None }) = parse_query(query.as_deref()) else {
        return Err(Refusal::invalid("invalid query", "use name=BACKUP"));
    };

    let listed = operator.workers.backups.read(name, catalog::list_clusters).await;
    listed.map(Json).map_err(|error| explain_read_error(&error))
}

/// Exports the objects of one cluster, or of one of its namespaces, from a stored backup.
pub(super) async fn export(
    State(operator): State<Operator>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, Refusal> {
    operator.admin(&headers).await?;
    let Some(BackupQuery { name, cluster: Some(cluster), namespace }) = parse_query(query.as_deref()) else {
        return Err(Refusal::invalid("invalid query", "use name=BACKUP&cluster=ID, and optionally namespace=NAME"));
    };

    let key = operator.api.options.root_key.clone();
    let exported = operator.workers.backups.read(name, move |view| {
        let export = export_cluster(view, &key, &cluster, namespace.as_deref())?;
        tracing::info!(cluster, revision = export.revision, "exported a cluster from a backup");
        Ok(([(header::CACHE_CONTROL, "no-store")], Json(export)).into_response())
    });
    exported.await.map_err(|error| explain_read_error(&error))
}

fn parse_query(query: Option<&str>) -> Option<BackupQuery> {
    serde_urlencoded::from_str(query?).ok().filter(|query: &BackupQuery| !query.name.is_empty())
}

fn explain_read_error(error: &anyhow::Error) -> Refusal {
    let text = exit::first_line(error);
    match (error.downcast_ref::<Problem>().map(Problem::code), error.downcast_ref::<Failure>()) {
        (Some(404), _) => Refusal::not_found(text, "GET /api/admin/backups/clusters lists its clusters"),
        (_, Some(Failure::NotFound(_))) => Refusal::not_found(text, "quiltd backup list shows them"),
        _ if error.is::<ReadError>() || exit::is_temporary(error) => Refusal::unavailable(&text),
        _ => Refusal::invalid(text, "correct what the error names, or choose another backup"),
    }
}

pub(super) async fn show_schedule(
    State(operator): State<Operator>,
    headers: HeaderMap,
) -> Result<Json<Schedule>, Refusal> {
    let (view, _) = operator.viewer(&headers).await?;
    Ok(Json(Settings::read(&view)?.schedule))
}

pub(super) async fn change_schedule(
    State(operator): State<Operator>,
    AdminBody(change): AdminBody<ScheduleChange>,
) -> Result<(Option<[(HeaderName, &'static str); 1]>, Json<Schedule>), Refusal> {
    let api = &operator.api;
    let current = Settings::read(&api.replica.own_view())?;
    let change = current.check_change(change, &api.options.root_key).await.map_err(|error| {
        Refusal::invalid(exit::first_line(&error), "nothing was changed; see quiltd backup schedule --help")
    })?;

    let apply = |stored: Option<Settings>| change.apply(stored.unwrap_or_default());
    let changed = operator.roster.change_setting(settings::RESOURCE, apply).await?;

    let warning = if change.may_delete { None } else { Some([(header::WARNING, NO_DELETION)]) };
    Ok((warning, Json(changed.schedule)))
}
