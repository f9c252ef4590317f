//! PUT of an object, and the response to every write.

use axum::body::Body;
use bytes::Bytes;
use http::{Response, StatusCode};
use quilt_objects::apply;
use quilt_objects::place;
use quilt_objects::unsupported;
use quilt_raft::View;
use serde_json::Value;

use crate::http::negotiate::{Form, Shapes, accept};
use crate::http::problem::Problem;
use crate::http::query::DryRun;
use crate::kubernetes::anonymous;
use crate::kubernetes::body;
use crate::kubernetes::render::{Renderer, include, respond_value, warn};
use crate::kubernetes::request::KubeRequest;
use crate::store::commit::{WriteOutcome, WritePlan};
use crate::write::ObjectWrite;
use crate::write::admission::Part;
use crate::write::update::{plan, with_revision};

pub(crate) async fn update(request: &KubeRequest, bytes: Bytes, part: Part) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All)?;
    let dry_run = request.query.dry_run()?;
    let decoded = body::decode(request, &bytes, request.kind.target())?;
    check_place(request, &decoded.object)?;
    let planned = |write: &ObjectWrite<'_>, view: &View| plan(write, view, part, &|_| Ok(decoded.object.clone()));
    let (outcome, warnings) = write_object(request, dry_run, part, planned).await?;
    respond_with_object(request, form, StatusCode::OK, outcome, &[decoded.warnings, warnings].concat())
}

/// Commits what `plan` decides. Also returns warnings: those of admission, one for each field of the object that has no
/// effect, and one for each list item that a later apply may drop.
pub(super) async fn write_object(
    request: &KubeRequest,
    dry_run: DryRun,
    part: Part,
    mut plan: impl FnMut(&ObjectWrite<'_>, &View) -> Result<WritePlan<Value>, Problem> + Send,
) -> Result<(WriteOutcome<Value>, Vec<String>), Problem> {
    let mut warnings = Vec::new();
    let outcome = request
        .write(dry_run, |write, view| {
            let planned = plan(write, view);
            warnings = write.attempts.take_warnings();
            planned
        })
        .await?;
    if part == Part::Main {
        warnings.extend(unsupported::warnings(&request.kind, &outcome.answer));
        warnings.extend(apply::warnings(&request.kind, &outcome.answer));
        warnings.extend(anonymous::warning(&request.kind, &outcome.answer));
    }
    Ok((outcome, warnings))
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
