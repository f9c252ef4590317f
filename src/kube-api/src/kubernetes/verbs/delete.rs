//! The verbs `delete` and `deletecollection`.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures::TryStreamExt;
use http::{Response, StatusCode};
use quilt_objects::kinds::Kind;
use quilt_values::field;
use quilt_values::status::{Details, Status};
use quilt_values::stored::mark_deleted;
use quilt_values::timestamp::Timestamp;
use serde_json::{Value, json};

use crate::http::negotiate::{Form, Shapes, accept, names_media_type};
use crate::http::problem::Problem;
use crate::http::query::{ListOptions, ReadAt};
use crate::kubernetes::body;
use crate::kubernetes::cluster_request::ClusterRequest;
use crate::kubernetes::render::{Renderer, include, respond_value};
use crate::kubernetes::request::KubeRequest;
use crate::kubernetes::selection::Selection;
use crate::kubernetes::verbs::list;
use crate::kubernetes::verbs::update::respond_with_object;
use crate::store::commit::WriteOutcome;
use crate::store::{PAGE, records};
use crate::write::delete::{DeleteOptions, Deleted, plan};
use crate::write::delete_options::add_query;
use crate::write::lifecycle;

/// The most objects of one collection that are deleted at the same time.
const CONCURRENT_DELETIONS: usize = 16;

pub(crate) async fn delete(request: &KubeRequest, bytes: Bytes) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All)?;
    let selectors = ["labelSelector", "fieldSelector"];
    if let Some(selector) = selectors.into_iter().find(|name| request.query.get(name).is_some()) {
        return Err(Problem::bad_request(format!(
            "query parameter {selector} chooses objects of a collection and cannot limit the deletion of one object by name"
        )));
    }

    let options = parse_options(request, Some(&request.kind), &bytes)?;
    let WriteOutcome { answer, first, last } =
        request.write(options.dry_run(), |write, view| plan(write, view, &options)).await?;

    let returns_object = request.kind.returns_deleted && names_media_type(&request.headers, Shapes::All);
    // If the object would need its conversion webhook, answer with a Status instead. The client may be deleting the
    // object precisely because that webhook is gone.
    let is_unconverted = |object: &Value| records::is_unconverted(&request.kind, object);
    let object = match answer {
        Deleted::Removed(object) | Deleted::Marked(object) if is_unconverted(&object) => {
            return respond_with_status(request, form, &object);
        }
        Deleted::Removed(object) if !returns_object => return respond_with_status(request, form, &object),
        // In Kubernetes a Pod is always marked as deleted before it is removed, so the answer shows it marked.
        Deleted::Removed(mut pod) if request.kind.kind == "Pod" && !crate::write::metadata::is_deleting(&pod) => {
            mark_deleted(&mut pod, Timestamp(request.api.replica.wall_ms()), 0);
            pod
        }
        Deleted::Removed(object) | Deleted::Marked(object) => object,
    };
    respond_with_object(request, form, StatusCode::OK, WriteOutcome { answer: object, first, last }, &[])
}

/// Answers a deletion with a Status instead of the object.
fn respond_with_status(request: &KubeRequest, form: Form, object: &Value) -> Result<Response<Body>, Problem> {
    let removed_kind = lifecycle::for_kind(&request.kind).removed_kind;
    let kind = if removed_kind.is_empty() { &*request.kind.plural } else { removed_kind };
    let uid = field::text_or_empty(object, &["metadata", "uid"]);
    let status = Status::deleted((&*request.kind).into(), kind, &request.name, uid);
    respond_value(StatusCode::OK, form.encoding, &status)
}

/// Deletes every object that the selectors match, each in a transaction of its own.
///
/// The response lists the objects as they were before. It is a Status instead if the client names no media type, if the
/// kind has a conversion webhook, or if the state from before the deletions has been compacted.
pub(crate) async fn delete_collection(request: &KubeRequest, bytes: Bytes) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All).unwrap_or(Form::JSON);
    let include_object = include(request.query.get("includeObject"))?;
    let options = parse_options(request, Some(&request.kind), &bytes)?;

    let mut list = ListOptions::for_list(&request.query)?;
    if list.read_at == ReadAt::Any {
        // Read the latest state even if the client accepts any, because an older state may lack some of the objects to
        // delete.
        list.read_at = ReadAt::Latest;
    }

    let selection = Selection::parse(&request.kind, &list)?;
    let start = list::start(request, &list).await?;
    let mut candidates = selection.candidates(request, start.view.clone(), selection.prefix(request)?);
    let mut after = start.after.clone();
    let mut left = if list.limit == 0 { u64::MAX } else { list.limit };

    loop {
        let mut page = candidates.page(after.as_ref(), PAGE).await?;
        if let Some(hook) = request.conversion_hook()
            && selection.needs_document()
        {
            Box::pin(hook.records(&mut page.records)).await?;
        }

        let mut matching = Vec::new();
        for (key, record) in &page.records {
            if left > 0 && selection.matches(key, record)? {
                left -= 1;
                let parts = key.parts();
                let namespace = parts.namespace.to_owned();
                let name = parts.name.to_owned();
                matching.push(
                    ClusterRequest { namespace, name, ..request.common.clone() }.with_kind(Arc::clone(&request.kind)),
                );
            }
        }

        futures::stream::iter(matching.into_iter().map(Ok::<_, Problem>))
            .try_for_each_concurrent(CONCURRENT_DELETIONS, |one| delete_if_present(one, &options))
            .await?;

        match page.records.last() {
            Some((key, _)) if page.more && left > 0 => after = Some(key.clone()),
            _ => break,
        }
    }

    // Answer with a Status instead of a list if the kind has a conversion webhook, because a failure of that webhook
    // must not make a finished deletion fail.
    if names_media_type(&request.headers, Shapes::All) && !request.kind.has_webhook() {
        let renderer = Renderer::new(request, form, include_object);
        match list::respond_with_list(request, renderer, selection, start, list.limit).await {
            // The deletions took so long that the snapshot from before them has been compacted. Answer with a Status
            // instead.
            Err(problem) if problem.code() == 410 => {}
            answer => return answer,
        }
    }

    let details =
        Details { group: request.kind.group.to_string(), kind: request.kind.plural.to_string(), ..Details::default() };
    let status = Status { details: Some(details), ..Status::success() };
    respond_value(StatusCode::OK, form.encoding, &status)
}

async fn delete_if_present(request: KubeRequest, options: &DeleteOptions) -> Result<(), Problem> {
    match request.write(options.dry_run(), |write, view| plan(write, view, options)).await {
        Err(problem) if problem.code() != 404 => Err(problem),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Reads the `DeleteOptions` from the body and the query.
pub(crate) fn parse_options(
    request: &ClusterRequest,
    kind: Option<&Kind>,
    bytes: &Bytes,
) -> Result<DeleteOptions, Problem> {
    let mut document = if bytes.is_empty() { json!({}) } else { body::delete_options(request, kind, bytes)? };
    // On a collection, `resourceVersion` selects the state to list, and is no precondition.
    let preconditions: &[&str] = if request.name.is_empty() { &["uid"] } else { &["uid", "resourceVersion"] };
    add_query(&mut document, &request.query, preconditions)?;
    DeleteOptions::from_document(&document)
}
