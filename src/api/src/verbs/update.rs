//! PUT, and the one way in which every write changes an existing object: plan a new version from the stored one.

use axum::body::Body;
use bytes::Bytes;
use http::{Response, StatusCode};
use quilt_objects::apply;
use quilt_objects::place;
use quilt_objects::status::Status;
use quilt_objects::unsupported;
use quilt_proto::{Compare, Op, Revision};
use quilt_raft::View;
use serde_json::Value;

use crate::admission::{self, Part, limits, quota};
use crate::anonymous;
use crate::authz;
use crate::body;
use crate::commit::{WriteOutcome, WritePlan};
use crate::lifecycle;
use crate::metadata;
use crate::negotiate::{Form, Shapes, accept};
use crate::object_write::ObjectWrite;
use crate::problem::Problem;
use crate::records;
use crate::render::{Renderer, include, respond_value, warn};
use crate::request::KubeRequest;
use crate::reserved;

pub(crate) async fn update(request: &KubeRequest, bytes: Bytes, part: Part) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All)?;
    let dry_run = request.query.dry_run()?;
    let decoded = body::decode(request, &bytes, request.kind.target())?;
    check_place(request, &decoded.object)?;
    let outcome =
        request.write(dry_run, |write, view| plan(write, view, part, &|_| Ok(decoded.object.clone()))).await?;
    let warnings = with_object_warnings(request, part, &outcome.answer, decoded.warnings);
    respond_with_object(request, form, StatusCode::OK, outcome, &warnings)
}

/// Adds a warning for each field of the object that has no effect, and for each list item that a later apply may drop.
pub(crate) fn with_object_warnings(
    request: &KubeRequest,
    part: Part,
    object: &Value,
    mut warnings: Vec<String>,
) -> Vec<String> {
    if part == Part::Main {
        warnings.extend(unsupported::warnings(&request.kind, object));
        warnings.extend(apply::warnings(&request.kind, object));
        warnings.extend(anonymous::warning(&request.kind, object));
    }
    warnings
}

/// Checks the name and the namespace in the body against the path.
pub(crate) fn check_place(request: &KubeRequest, object: &Value) -> Result<(), Problem> {
    let name = place::text_or_empty(object, &["metadata", "name"]);
    if name != request.name {
        let message = if name.is_empty() {
            "name is required in the body (metadata.name)".to_owned()
        } else {
            format!("the name of the object ({name}) does not match the name on the URL ({})", request.name)
        };
        return Err(Problem::bad_request(message));
    }
    let namespace = place::text_or_empty(object, &["metadata", "namespace"]);
    if !namespace.is_empty() && namespace != request.namespace {
        let message = format!(
            "the namespace of the object ({namespace}) does not match the namespace on the URL ({})",
            request.namespace
        );
        return Err(Problem::bad_request(message));
    }
    Ok(())
}

/// Plans a new version of an object; `make` derives it from the stored one.
pub(crate) fn plan(
    write: &ObjectWrite<'_>,
    view: &View,
    part: Part,
    make: &(dyn Fn(&Value) -> Result<Value, Problem> + Sync),
) -> Result<WritePlan<Value>, Problem> {
    let (kind, root_key) = (write.kind, &write.api.options.root_key);
    let key = write.key(write.name)?;
    let record = view.get(&key)?.ok_or_else(|| Problem::not_found(kind, write.name))?;
    let old = records::parse(root_key, kind, &record)?;
    let mut new = make(&old)?;
    check_preconditions(write, &old, &new)?;
    admission::update(kind, part, &old, &mut new)?;
    write.track(part, Some(&old), &mut new);
    reserved::check(write.identity, kind, Some(&old), &new)?;
    authz::restrict(write.identity, kind, part, Some(&old), &new)?;
    let lifecycle = lifecycle::of(kind);
    let admitted = (lifecycle.admit)(write, view, part, Some(&old), &mut new)?;
    let allocation = write.allocation(view);
    let mut compares = vec![Compare::at(&key, Revision::new(record.mod_revision))];
    let is_removed = metadata::is_deleting(&new)
        && metadata::finalizers(&new).is_empty()
        && place::int(&new, &["metadata", "deletionGracePeriodSeconds"]).unwrap_or(0) == 0
        && (lifecycle.is_removable)(&new);
    if is_removed {
        // This update took away the last thing that kept a deleted object.
        let claims = (lifecycle.allocate)(&allocation, Some(&old), None)?;
        compares.extend(claims.compares);
        let mut ops = vec![Op::delete(&key)];
        ops.extend(claims.ops);
        return Ok(WritePlan::commit(compares, ops, new));
    }
    let claims = (lifecycle.allocate)(&allocation, Some(&old), Some(&mut new))?;
    apply::keep_times(&old, &mut new);
    if records::same(&old, &new) && records::is_in_storage_version(kind, &record) {
        return Ok(WritePlan::Unchanged(old));
    }
    limits::apply(write, view, Some(&old), &mut new)?;
    let charged = quota::charge(write, view, Some(&old), &new)?;
    let mut ops = vec![records::put(write.api, kind, &key, &new)?];
    for claims in [admitted, claims, charged] {
        compares.extend(claims.compares);
        ops.extend(claims.ops);
    }
    Ok(WritePlan::commit(compares, ops, new))
}

/// Checks the uid and the resourceVersion in the new version, if any, against the stored object.
fn check_preconditions(write: &ObjectWrite<'_>, old: &Value, new: &Value) -> Result<(), Problem> {
    let text = |object: &Value, field: &str| place::text_or_empty(object, &["metadata", field]).to_owned();
    let (uid, own_uid) = (text(new, "uid"), text(old, "uid"));
    if !uid.is_empty() && uid != own_uid {
        return Err(Status::uid_precondition(write.kind.into(), write.name, &uid, &own_uid).into());
    }
    let version = text(new, "resourceVersion");
    if version.is_empty() || version == "0" || version == text(old, "resourceVersion") {
        return Ok(());
    }
    if version.parse::<u64>().is_err() {
        return Err(Problem::bad_request(format!(
            "metadata.resourceVersion is {version:?}, expected a decimal number"
        )));
    }
    Err(Problem::modified(write.kind, write.name))
}

/// Answers a write with the object as it was stored.
pub(crate) fn respond_with_object(
    request: &KubeRequest,
    form: Form,
    code: StatusCode,
    outcome: WriteOutcome<Value>,
    warnings: &[String],
) -> Result<Response<Body>, Problem> {
    let object = with_revision(outcome);
    let include_object = include(request.query.get("includeObject"))?;
    let renderer = Renderer::new(request, form, include_object);
    let mut response = respond_value(code, form.encoding, &renderer.value(&object))?;
    warn(&mut response, warnings);
    Ok(response)
}

/// The object of a write, with the resourceVersion that it was stored at.
pub(crate) fn with_revision(outcome: WriteOutcome<Value>) -> Value {
    let mut object = outcome.answer;
    if let Some(first) = outcome.first {
        place::set(&mut object, &["metadata", "resourceVersion"], first.to_string());
    }
    object
}
