//! `namespaces/{name}/finalize`: replaces the `spec.finalizers` of a Namespace. A controller removes its finalizer this
//! way once it has deleted its objects in the namespace.

use axum::body::Body;
use bytes::Bytes;
use http::{Response, StatusCode};
use quilt_values::document::FieldWarning;
use quilt_values::field;
use serde_json::Value;

use crate::http::negotiate::{Shapes, accept};
use crate::http::problem::Problem;
use crate::kubernetes::body;
use crate::kubernetes::request::KubeRequest;
use crate::kubernetes::verbs::update::{self, check_place};
use crate::write;
use crate::write::admission::Part;

pub(crate) async fn update(request: &KubeRequest, bytes: Bytes) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All)?;
    let dry_run = request.query.dry_run()?;
    let decoded = body::decode(request, &bytes, request.kind.target())?;
    check_place(request, &decoded.object)?;

    let with_finalizers = |old: &Value| {
        let mut new = old.clone();
        for field in ["uid", "resourceVersion"] {
            if field::get(&decoded.object, &["metadata", field]).is_some() {
                field::keep(&mut new, &decoded.object, &["metadata", field]);
            }
        }
        field::keep(&mut new, &decoded.object, &["spec", "finalizers"]);
        Ok(new)
    };

    let outcome = request
        .write(dry_run, |write, view| write::update::plan(write, view, Part::Subresource, &with_finalizers))
        .await?;
    update::respond_with_object(request, form, StatusCode::OK, outcome, &FieldWarning::texts(&decoded.warnings))
}
