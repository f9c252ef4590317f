//! DELETE of one object and of a collection.

use axum::body::Body;
use bytes::Bytes;
use futures::TryStreamExt;
use http::{Response, StatusCode};
use quilt_objects::place;
use quilt_objects::status::{Details, Status};
use quilt_objects::timestamp::Timestamp;
use quilt_proto::{Compare, Op, Revision};
use quilt_raft::View;
use serde_json::Value;

use crate::commit::{WriteOutcome, WritePlan};
use crate::conversion::Hook;
use crate::lifecycle::{self, Deletion, Dependents};
use crate::metadata;
use crate::negotiate::{Form, Shapes, accept, names_a_type};
use crate::object_write::ObjectWrite;
use crate::problem::Problem;
use crate::query::{ListOptions, ReadAt};
use crate::records;
use crate::render::{Renderer, include, respond_value};
use crate::request::KubeRequest;
use crate::selection::Selection;
use crate::store::PAGE;
pub(crate) use crate::verbs::delete_options::DeleteOptions;
use crate::verbs::delete_options::Propagation;
use crate::verbs::list;
use crate::verbs::update::respond_with_object;

/// Finalizer that keeps an object until its dependents are deleted.
const FOREGROUND: &str = "foregroundDeletion";
/// Finalizer that keeps an object until its dependents no longer name it as their owner.
const ORPHAN: &str = "orphan";
/// Objects of one collection that are deleted at the same time.
const CONCURRENT_DELETIONS: usize = 16;

#[derive(Clone, Debug)]
pub(crate) enum Deleted {
    /// The object was removed.
    Removed(Value),
    /// It has a deletion timestamp and is removed later.
    Marked(Value),
}

pub(crate) async fn delete(request: &KubeRequest, bytes: Bytes) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All)?;
    let selectors = ["labelSelector", "fieldSelector"];
    if let Some(selector) = selectors.into_iter().find(|name| request.query.get(name).is_some()) {
        return Err(Problem::bad_request(format!(
            "query parameter {selector} chooses objects of a collection and cannot limit the deletion of one object by name"
        )));
    }
    let options = DeleteOptions::parse(request, &bytes)?;
    let WriteOutcome { answer, first, last } =
        request.write(options.dry_run(), |write, view| plan(write, view, &options)).await?;
    let returns_object = request.kind.returns_deleted && names_a_type(&request.headers, Shapes::All);
    // Nothing is converted for the answer either: the object may have been deleted because its webhook is gone.
    let is_unconverted = |object: &Value| records::is_unconverted(&request.kind, object);
    let object = match answer {
        Deleted::Removed(object) | Deleted::Marked(object) if is_unconverted(&object) => {
            return deleted(request, form, &object);
        }
        Deleted::Removed(object) if !returns_object => return deleted(request, form, &object),
        Deleted::Removed(object) | Deleted::Marked(object) => object,
    };
    respond_with_object(request, form, StatusCode::OK, WriteOutcome { answer: object, first, last }, &[])
}

/// The Status that answers a deletion.
fn deleted(request: &KubeRequest, form: Form, object: &Value) -> Result<Response<Body>, Problem> {
    let removed_kind = lifecycle::of(&request.kind).removed_kind;
    let kind = if removed_kind.is_empty() { &*request.kind.plural } else { removed_kind };
    let uid = place::text_or_empty(object, &["metadata", "uid"]);
    let status = Status::deleted((&*request.kind).into(), kind, &request.name, uid);
    respond_value(StatusCode::OK, form.encoding, &status)
}

/// Plans the deletion of one object.
pub(crate) fn plan(
    write: &ObjectWrite<'_>,
    view: &View,
    options: &DeleteOptions,
) -> Result<WritePlan<Deleted>, Problem> {
    plan_with(write, view, options, |_| {})
}

/// Plans the deletion of one object. If that only marks it as deleted, `change` is applied too.
pub(crate) fn plan_with(
    write: &ObjectWrite<'_>,
    view: &View,
    options: &DeleteOptions,
    change: impl FnOnce(&mut Value),
) -> Result<WritePlan<Deleted>, Problem> {
    let (kind, root_key) = (write.kind, &write.api.options.root_key);
    let key = write.key(write.name)?;
    let record = view.get(&key)?.ok_or_else(|| Problem::not_found(kind, write.name))?;
    let old = records::parse_any_version(root_key, kind, &record)?;
    check_preconditions(write, options, &old)?;
    let lifecycle = lifecycle::of(kind);
    let allocation = write.allocation(view);
    let mut compares = vec![Compare::at(&key, Revision::new(record.mod_revision))];
    let deletion = match running_grace(&old) {
        None => (lifecycle.deletion)(&old, options.grace_seconds)?,
        // It is being deleted already. Only a request for a shorter grace period changes anything.
        Some(running) => match options.grace_seconds.filter(|asked| *asked < running) {
            None => return Ok(WritePlan::Unchanged(Deleted::Marked(old))),
            Some(0) => Deletion::Now,
            Some(grace_seconds) => Deletion::Graceful { grace_seconds },
        },
    };
    let mut new = old.clone();
    let finalizers = finalizers_for(options.propagation, lifecycle.dependents, &old);
    place::set(&mut new, &["metadata", "finalizers"], finalizers.clone());
    if finalizers.is_empty() {
        place::remove(&mut new, &["metadata", "finalizers"]);
    }
    let grace_seconds = match &deletion {
        Deletion::Graceful { grace_seconds } => *grace_seconds,
        Deletion::Now | Deletion::Marked(_) => 0,
    };
    if finalizers.is_empty() && deletion == Deletion::Now {
        let claims = (lifecycle.allocate)(&allocation, Some(&old), None)?;
        compares.extend(claims.compares);
        let mut ops = vec![Op::delete(&key)];
        ops.extend(claims.ops);
        return Ok(WritePlan::commit(compares, ops, Deleted::Removed(old)));
    }
    mark_deleted(write, &old, &mut new, grace_seconds)?;
    if let Deletion::Marked(changes) = deletion {
        merge(&mut new, &changes);
    }
    change(&mut new);
    if records::same(&old, &new) {
        return Ok(WritePlan::Unchanged(Deleted::Marked(old)));
    }
    let mut ops = vec![records::put_any_version(write.api, kind, &key, &new)?];
    if !metadata::is_deleting(&old) {
        let claims = (lifecycle.release_when_marked)(&allocation, &old)?;
        compares.extend(claims.compares);
        ops.extend(claims.ops);
    }
    Ok(WritePlan::commit(compares, ops, Deleted::Marked(new)))
}

fn check_preconditions(write: &ObjectWrite<'_>, options: &DeleteOptions, old: &Value) -> Result<(), Problem> {
    let (kind, name) = (write.kind.into(), write.name);
    let own = |field: &str| place::text_or_empty(old, &["metadata", field]);
    if let Some(uid) = options.uid.as_deref().filter(|uid| *uid != own("uid")) {
        return Err(Status::uid_precondition(kind, name, uid, own("uid")).into());
    }
    let version = options.resource_version.as_deref().filter(|version| *version != own("resourceVersion"));
    if let Some(version) = version {
        return Err(Status::version_precondition(kind, name, version, own("resourceVersion")).into());
    }
    Ok(())
}

/// The finalizers that `old` has once it is deleted with `propagation`; `default` is that of its kind.
fn finalizers_for(propagation: Propagation, default: Dependents, old: &Value) -> Vec<String> {
    let mut finalizers = metadata::finalizers(old);
    let decided = finalizers.iter().any(|own| own == FOREGROUND || own == ORPHAN);
    let wanted = match (propagation, default) {
        (_, Dependents::None) | (Propagation::Background, _) => None,
        (Propagation::Foreground, _) => Some(FOREGROUND),
        (Propagation::Orphan, _) => Some(ORPHAN),
        (Propagation::Unset, Dependents::Orphaned) if !decided => Some(ORPHAN),
        (Propagation::Unset, _) => return finalizers,
    };
    finalizers
        .retain(|finalizer| Some(finalizer.as_str()) == wanted || (finalizer != FOREGROUND && finalizer != ORPHAN));
    if let Some(wanted) = wanted.filter(|wanted| !finalizers.iter().any(|own| own == wanted)) {
        finalizers.push(wanted.to_owned());
    }
    finalizers
}

/// The grace period that a deleted object was given, if any.
fn running_grace(object: &Value) -> Option<u64> {
    let seconds = place::int(object, &["metadata", "deletionGracePeriodSeconds"])?;
    u64::try_from(seconds).ok().filter(|seconds| *seconds > 0 && metadata::is_deleting(object))
}

/// Sets the deletion timestamp and the grace period. A shortened grace period still starts at the first deletion.
fn mark_deleted(write: &ObjectWrite<'_>, old: &Value, new: &mut Value, grace_seconds: u64) -> Result<(), Problem> {
    let deadline = match running_grace(old) {
        Some(running) => {
            let before = place::text_or_empty(old, &["metadata", "deletionTimestamp"]);
            let deadline = Timestamp::parse(before)
                .ok_or_else(|| Problem::internal(&format!("the stored deletionTimestamp {before:?} is not a time")))?;
            deadline.minus_secs(running.saturating_sub(grace_seconds)).rfc3339()
        }
        None if metadata::is_deleting(old) => return Ok(()),
        None => {
            metadata::bump_generation(new);
            Timestamp(write.api.replica.wall_ms()).plus_secs(grace_seconds).rfc3339()
        }
    };
    place::set(new, &["metadata", "deletionTimestamp"], deadline);
    place::set(new, &["metadata", "deletionGracePeriodSeconds"], grace_seconds);
    Ok(())
}

fn merge(target: &mut Value, changes: &Value) {
    if let (Some(target), Some(changes)) = (target.as_object_mut(), changes.as_object()) {
        for (key, change) in changes {
            merge(target.entry(key.as_str()).or_insert(Value::Null), change);
        }
        return;
    }
    target.clone_from(changes);
}

/// Deletes every object that the selectors match, each in a transaction of its own. The response lists them as they were
/// before, or is a Status if the client names no media type.
pub(crate) async fn delete_collection(request: &KubeRequest, bytes: Bytes) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All).unwrap_or(Form::JSON);
    let include_object = include(request.query.get("includeObject"))?;
    let options = DeleteOptions::parse(request, &bytes)?;
    let mut list = ListOptions::for_list(&request.query)?;
    if list.read_at == ReadAt::Any {
        // An older state may lack some of the objects.
        list.read_at = ReadAt::Latest;
    }
    let selection = Selection::parse(&request.kind, &list)?;
    let start = list::start(request, &list).await?;
    let prefix = selection.prefix(request)?;
    let mut after = start.after.clone();
    let mut left = if list.limit == 0 { u64::MAX } else { list.limit };
    loop {
        let mut page = start.view.scan(&prefix, after.as_ref(), PAGE)?;
        if let Some(hook) = Hook::of(request).filter(|_| selection.needs_document()) {
            Box::pin(hook.records(&mut page.records)).await?;
        }
        let mut matching = Vec::new();
        for (key, record) in &page.records {
            if left > 0 && selection.matches(key, record)? {
                left -= 1;
                let parts = key.parts();
                let (namespace, name) = (parts.namespace.to_owned(), parts.name.to_owned());
                matching.push(KubeRequest { namespace, name, ..request.clone() });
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
    // A list could need a webhook, which must not make a finished deletion fail.
    if names_a_type(&request.headers, Shapes::All) && !request.kind.has_webhook() {
        let renderer = Renderer::new(request, form, include_object);
        match list::respond_with_list(request, renderer, selection, start, list.limit).await {
            // Deleting took longer than history is kept, so the list is lost.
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
