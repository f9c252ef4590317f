//! The verb `update`, a PUT of an object. It also has the steps that all writes of an object share: the check of its
//! name, the warnings, and the response.

use axum::body::Body;
use bytes::Bytes;
use http::{Response, StatusCode};
use quilt_objects::apply;
use quilt_objects::rules::unsupported;
use quilt_raft::View;
use quilt_values::document::FieldWarning;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::status::{Resource, Status};
use quilt_values::{canonical, field};
use serde_json::Value;

use crate::http::negotiate::{Form, Shapes, accept};
use crate::http::problem::Problem;
use crate::http::query::DryRun;
use crate::kubernetes::render::{Renderer, include, respond, warn};
use crate::kubernetes::request::KubeRequest;
use crate::kubernetes::verbs::strategy;
use crate::kubernetes::{anonymous, body};
use crate::store::commit::{WriteOutcome, WritePlan};
use crate::write::admission::Part;
use crate::write::update::{plan_stored, with_revision};
use crate::write::{ObjectWrite, create};

pub(crate) async fn update(request: &KubeRequest, bytes: Bytes, part: Part) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All)?;
    let dry_run = request.query.dry_run()?;
    let decoded = body::decode(request, &bytes, request.kind.target())?;
    let object = decoded.object;
    check_place(request, &object)?;

    let mut code = StatusCode::OK;
    let (outcome, warnings) = write_object(request, dry_run, part, |write, view| {
        let may_create = part == Part::Main && strategy::is_created_by_update(write.kind);
        let key = write.key(write.name)?;
        let record = view.get(&key)?;
        if may_create && record.is_none() {
            code = StatusCode::CREATED;
            return create::plan_in_place(write, view, object.clone());
        }

        code = StatusCode::OK;
        plan_stored(write, view, part, &key, record, &|_| require_version(request, &object).map(|()| object.clone()))
    })
    .await?;

    let warnings = [FieldWarning::texts(&decoded.warnings), warnings].concat();
    respond_with_object(request, form, code, outcome, &warnings)
}

fn require_version(request: &KubeRequest, object: &Value) -> Result<(), Problem> {
    let has_version = !matches!(field::text_or_empty(object, &["metadata", "resourceVersion"]), "" | "0");
    if has_version || !strategy::needs_version(&request.kind) {
        return Ok(());
    }

    let error =
        FieldError::invalid(&Path::new("metadata.resourceVersion"), &0.into(), "must be specified for an update");
    let resource = Resource { kind: &request.kind.plural, ..Resource::from(&*request.kind) };
    Err(Status::invalid(resource, &request.name, &[error]).into())
}

/// Commits the transaction that `plan` builds. Also returns the warnings for the client.
///
/// These are the warnings of admission. A write of the main resource also warns of fields that have no effect, of
/// duplicate environment variables and ports, and of a role binding for anonymous clients.
pub(super) async fn write_object(
    request: &KubeRequest,
    dry_run: DryRun,
    part: Part,
    mut plan: impl FnMut(&ObjectWrite<'_>, &View) -> Result<WritePlan<Value>, Problem> + Send,
) -> Result<(WriteOutcome<Value>, Vec<String>), Problem> {
    let mut warnings = Vec::new();
    let plan_with_warnings = |write: &ObjectWrite<'_>, view: &View| {
        let planned = plan(write, view)?;
        warnings = write.attempts.take_warnings();
        Ok(planned)
    };
    let outcome = request.write(dry_run, plan_with_warnings).await?;

    if part == Part::Main {
        warnings.extend(unsupported::warnings(&request.kind, &outcome.answer));
        warnings.extend(apply::warnings(&request.kind, &outcome.answer));
        warnings.extend(anonymous::warning(&request.kind, &outcome.answer));
    }
    Ok((outcome, warnings))
}

/// Checks the name and the namespace in the body against the path. The namespace of a cluster-scoped object is ignored.
pub(crate) fn check_place(request: &KubeRequest, object: &Value) -> Result<(), Problem> {
    let name = field::text_or_empty(object, &["metadata", "name"]);
    if name != request.name {
        let message = if name.is_empty() {
            format!("the name of the object ({} based on URL) was undeterminable: name must be provided", request.name)
        } else {
            format!("the name of the object ({name}) does not match the name on the URL ({})", request.name)
        };
        return Err(Problem::bad_request(message));
    }

    let namespace = field::text_or_empty(object, &["metadata", "namespace"]);
    if request.kind.is_namespaced() && !namespace.is_empty() && namespace != request.namespace {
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
    let mut response = respond(code, form.encoding, canonical::to_json(&renderer.value(&object)).into())?;
    warn(&mut response, warnings);
    Ok(response)
}
