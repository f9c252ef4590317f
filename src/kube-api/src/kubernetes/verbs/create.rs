//! The verb `create`: a POST of an object to its collection.

use axum::body::Body;
use bytes::Bytes;
use http::{Response, StatusCode};
use quilt_values::document::FieldWarning;
use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use serde_json::Value;

use crate::http::negotiate::{Shapes, accept};
use crate::http::problem::Problem;
use crate::kubernetes::body;
use crate::kubernetes::request::KubeRequest;
use crate::kubernetes::verbs::update;
use crate::write::admission::Part;
use crate::write::create::plan;

pub(crate) async fn create(request: &KubeRequest, bytes: Bytes) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All)?;
    let dry_run = request.query.dry_run()?;
    let decoded = body::decode(request, &bytes, request.kind.target())?;
    let mut object = decoded.object;
    check_place(request, &mut object)?;

    let (outcome, warnings) =
        update::write_object(request, dry_run, Part::Main, |write, view| plan(write, view, &object, None)).await?;

    let warnings = [FieldWarning::texts(&decoded.warnings), warnings].concat();
    update::respond_with_object(request, form, StatusCode::CREATED, outcome, &warnings)
}

/// Checks the namespace and the name in the body against the path, and sets the namespace from the path.
fn check_place(request: &KubeRequest, object: &mut Value) -> Result<(), Problem> {
    let namespace = field::text_or_empty(object, &["metadata", "namespace"]);
    if request.kind.is_namespaced() && !namespace.is_empty() && namespace != request.namespace {
        let message = "the namespace of the provided object does not match the namespace sent on the request";
        return Err(Problem::bad_request(message));
    }

    if request.kind.is_namespaced() {
        field::set(object, &["metadata", "namespace"], request.namespace.as_str());
    } else {
        field::remove(object, &["metadata", "namespace"]);
    }

    let name = field::text_or_empty(object, &["metadata", "name"]).to_owned();
    if name.is_empty() && field::text_or_empty(object, &["metadata", "generateName"]).is_empty() {
        let missing = FieldError::required(&Path::new("metadata.name"), "name or generateName is required");
        return Err(Problem::invalid(&request.kind, "", &[missing]));
    }

    if !field::text_or_empty(object, &["metadata", "resourceVersion"]).is_empty() {
        return Err(Problem::bad_request("resourceVersion should not be set on objects to be created"));
    }
    Ok(())
}
