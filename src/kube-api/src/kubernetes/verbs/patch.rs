//! The verb `patch`, with its four types: JSON patch, merge patch, strategic merge patch, and server-side apply. An
//! apply may also create the object.

use std::sync::atomic::{AtomicBool, Ordering};

use axum::body::Body;
use bytes::Bytes;
use http::{Response, StatusCode};
use quilt_objects::apply::{self, Force, patch};
use quilt_objects::codec::decode::{self, Decoded, FieldValidation};
use quilt_objects::kinds::{Origin, Target};
use quilt_values::document::{self, DecodeError, FieldWarning};
use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use serde_json::Value;

use crate::http::negotiate::{PatchType, Shapes, accept, patch_type};
use crate::http::problem::Problem;
use crate::kubernetes::request::KubeRequest;
use crate::kubernetes::verbs::update;
use crate::write;
use crate::write::admission::Part;

const MEDIA_TYPES: [&str; 4] = [
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
    "application/apply-patch+yaml",
];
/// The patch types of custom resources. A strategic merge patch needs merge keys, which only built-in types have.
const CUSTOM_MEDIA_TYPES: [&str; 3] =
    ["application/json-patch+json", "application/merge-patch+json", "application/apply-patch+yaml"];

/// A parsed patch request. It can be applied repeatedly, because the write is retried if another write changes the
/// object first.
pub(crate) struct Patch {
    patch_type: patch::PatchType,
    bytes: Bytes,
}

impl Patch {
    pub(crate) fn parse(request: &KubeRequest, bytes: Bytes) -> Result<Self, Problem> {
        let is_custom = request.kind.origin == Origin::Custom;
        let supported: &[&str] = if is_custom { &CUSTOM_MEDIA_TYPES } else { &MEDIA_TYPES };
        let unsupported = || Problem::unsupported_media_type(supported);
        let patch_type = match patch_type(&request.headers).map_err(|_| unsupported())? {
            PatchType::Json => patch::PatchType::Json,
            PatchType::Merge => patch::PatchType::Merge,
            PatchType::Strategic if !is_custom => patch::PatchType::Strategic,
            PatchType::Strategic | PatchType::Apply => return Err(unsupported()),
        };
        Ok(Self { patch_type, bytes })
    }

    /// Patches `old` and validates the result like a request body that holds `target`.
    pub(crate) fn apply(
        &self,
        old: &Value,
        target: Target<'_>,
        validation: FieldValidation,
    ) -> Result<Decoded, Problem> {
        let patched = patch::apply(target, self.patch_type, old, &self.bytes, validation);
        patched.map_err(|error| error.status().into())
    }
}

pub(crate) async fn patch(request: &KubeRequest, bytes: Bytes, part: Part) -> Result<Response<Body>, Problem> {
    if patch_type(&request.headers) == Ok(PatchType::Apply) {
        return apply(request, bytes, part).await;
    }

    let form = accept(&request.headers, Shapes::All)?;
    let dry_run = request.query.dry_run()?;
    let validation = request.query.field_validation()?;
    let patch = Patch::parse(request, bytes)?;

    let decode_warnings = parking_lot::Mutex::new(Vec::new());
    let (outcome, warnings) = update::write_object(request, dry_run, part, |write, view| {
        write::update::plan(write, view, part, &|old| {
            let decoded = patch.apply(old, request.kind.target(), validation)?;
            check_name(request, &decoded.object)?;

            let uid = |object| field::text(object, &["metadata", "uid"]);
            if let Some(other) = uid(&decoded.object).filter(|new| Some(*new) != uid(old)) {
                let error = FieldError::invalid(&Path::new("metadata.uid"), &other.into(), "field is immutable");
                return Err(Problem::invalid(&request.kind, &request.name, &[error]));
            }

            *decode_warnings.lock() = FieldWarning::texts(&decoded.warnings);
            Ok(decoded.object)
        })
    })
    .await?;

    let warnings = [decode_warnings.into_inner(), warnings].concat();
    update::respond_with_object(request, form, StatusCode::OK, outcome, &warnings)
}

/// Handles a server-side apply.
pub(crate) async fn apply(request: &KubeRequest, bytes: Bytes, part: Part) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All)?;
    let dry_run = request.query.dry_run()?;
    let decoded = decode_applied(request, &bytes)?;
    let mut wanted = decoded.object;

    if field::text_or_empty(&wanted, &["metadata", "name"]).is_empty() {
        field::set(&mut wanted, &["metadata", "name"], request.name.as_str());
    }
    update::check_place(request, &wanted)?;
    let force = force(request)?;

    let created = AtomicBool::new(false);
    let (outcome, warnings) = update::write_object(request, dry_run, part, |write, view| {
        let (plan, exists) = write::apply::plan(write, view, part, &wanted, force)?;
        created.store(!exists, Ordering::Relaxed);
        Ok(plan)
    })
    .await?;

    let code = if created.into_inner() { StatusCode::CREATED } else { StatusCode::OK };
    let warnings = [FieldWarning::texts(&decoded.warnings), warnings].concat();
    update::respond_with_object(request, form, code, outcome, &warnings)
}

fn decode_applied(request: &KubeRequest, bytes: &[u8]) -> Result<Decoded, Problem> {
    let document = document::yaml(bytes)?;
    let validation = request.query.field_validation()?;

    // Fast path: try strict decoding first, so that a body without unknown or duplicate fields is decoded only once.
    if let Ok(decoded) = apply::decode(&*request.kind, document, FieldValidation::Strict) {
        return Ok(decoded);
    }

    let document = document::yaml(bytes)?;
    refuse_undeclared(request, &document.value)?;
    Ok(apply::decode(&*request.kind, document, validation)?)
}

/// Refuses an unknown field whatever `fieldValidation` says, because an apply cannot own such a field.
fn refuse_undeclared(request: &KubeRequest, document: &Value) -> Result<(), Problem> {
    let Err(DecodeError::Strict { problems, .. }) =
        decode::value(&*request.kind, document.clone(), FieldValidation::Strict)
    else {
        return Ok(());
    };

    let field = problems.first().map(FieldWarning::escaped_path).unwrap_or_default();
    let kind = &request.kind;
    let namespace = &request.namespace;
    let name = &request.name;
    Err(Problem::bad_request(format!(
        "failed to create typed patch object ({namespace}/{name}; {}/{}, Kind={}): .{field}: field not declared in schema",
        kind.group, kind.version, kind.kind
    )))
}

/// Reads the query parameter `force`: whether an apply takes fields from their owners.
pub(crate) fn force(request: &KubeRequest) -> Result<Force, Problem> {
    Ok(if request.query.flag("force")? { Force::Take } else { Force::Refuse })
}

/// Refuses a patch that renames the object.
fn check_name(request: &KubeRequest, object: &Value) -> Result<(), Problem> {
    let name = field::text_or_empty(object, &["metadata", "name"]);
    if name != request.name {
        return Err(Problem::bad_request(format!(
            "the name of the object ({name}) does not match the name on the URL ({})",
            request.name
        )));
    }
    Ok(())
}
