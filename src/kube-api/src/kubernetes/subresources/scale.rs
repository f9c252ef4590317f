//! `scale`: reads and changes any scalable object as an `autoscaling/v1` Scale.

use axum::body::Body;
use bytes::Bytes;
use http::{Response, StatusCode};
use quilt_objects::apply;
use quilt_objects::codec::decode::Decoded;
use quilt_objects::kinds::Target;
use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::hooks::scale;
use quilt_objects::views::table;
use quilt_values::document::FieldWarning;
use quilt_values::{document, field};
use serde_json::{Value, json};

use crate::http::negotiate::{Form, PatchType, Shape, Shapes, accept, patch_type};
use crate::http::problem::Problem;
use crate::http::query::ReadAt;
use crate::kubernetes::body;
use crate::kubernetes::render::{include, respond_value, warn};
use crate::kubernetes::request::KubeRequest;
use crate::kubernetes::verbs::patch::{self, Patch};
use crate::kubernetes::verbs::update::check_place;
use crate::store::records;
use crate::write::ObjectWrite;
use crate::write::admission::Part;
use crate::write::apply::applied;
use crate::write::update::{self, with_revision};

fn target() -> Target<'static> {
    registry().target("autoscaling", "v1", "Scale").expect("the kinds table has Scale: a test checks it")
}

pub(crate) async fn get(request: &KubeRequest) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All)?;
    let view = request.view(ReadAt::Latest).await?;
    let key = request.key(&request.name)?;
    let record = view.get(&key)?.ok_or_else(|| Problem::not_found(&request.kind, &request.name))?;

    let record = request.converted(key, record).await?;
    let object = records::parse(&request.api.options.root_key, &request.kind, &record)?;
    respond(request, form, &object)
}

pub(crate) async fn update(request: &KubeRequest, bytes: Bytes) -> Result<Response<Body>, Problem> {
    let decoded = body::decode(request, &bytes, target())?;
    check_place(request, &decoded.object)?;
    change(request, &decoded.warnings, &|_| Ok(decoded.object.clone())).await
}

pub(crate) async fn patch(request: &KubeRequest, bytes: Bytes) -> Result<Response<Body>, Problem> {
    if patch_type(&request.headers) == Ok(PatchType::Apply) {
        return apply(request, &bytes).await;
    }

    let validation = request.query.field_validation()?;
    let patch = Patch::parse(request, bytes)?;
    change(request, &[], &|old| {
        Ok(patch.apply(&scale::before_patch(&request.kind, old)?, target(), validation)?.object)
    })
    .await
}

/// Handles a server-side apply of a Scale. Its field manager becomes the owner of the object's number of replicas.
async fn apply(request: &KubeRequest, bytes: &Bytes) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All)?;
    let dry_run = request.query.dry_run()?;
    let document = document::yaml(bytes)?;
    let Decoded { object: sent, warnings } = apply::decode(target(), document, request.query.field_validation()?)?;
    if !field::text_or_empty(&sent, &["metadata", "name"]).is_empty() {
        check_place(request, &sent)?;
    }

    let force = patch::force(request)?;
    let mut wanted = json!({"apiVersion": request.kind.api_version(), "kind": request.kind.kind, "metadata": {}});
    if field::get(&sent, &["spec", "replicas"]).is_some() {
        scale::write(&request.kind, &mut wanted, &sent)?;
    }

    let outcome = request
        .write(dry_run, |write, view| {
            let tracked = ObjectWrite { field_manager: None, ..*write };
            update::plan(&tracked, view, Part::Main, &|old| applied(write, Some(old), &wanted, force))
        })
        .await?;

    let object = with_revision(outcome);
    let mut response = respond(request, form, &object)?;
    warn(&mut response, &FieldWarning::texts(&warnings));
    Ok(response)
}

/// Answers with the Scale of an object.
fn respond(request: &KubeRequest, form: Form, object: &Value) -> Result<Response<Body>, Problem> {
    let scale = scale::read(&request.kind, object)?;
    let answer = match form.shape {
        Shape::Object => scale,
        Shape::Metadata => table::partial_metadata(&scale, form.meta),
        Shape::Table => {
            let include_object = include(request.query.get("includeObject"))?;
            table::scale(&scale, request.api.replica.wall_ms(), include_object, form.meta)
        }
    };
    respond_value(StatusCode::OK, form.encoding, &answer)
}

/// Writes the Scale that `make` derives from the stored object into that object.
async fn change(
    request: &KubeRequest,
    warnings: &[FieldWarning],
    make: &(dyn Fn(&Value) -> Result<Value, Problem> + Sync),
) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All)?;
    let dry_run = request.query.dry_run()?;

    let scaled = |old: &Value| {
        let wanted = make(old)?;
        let mut new = old.clone();
        // The preconditions in the Scale apply to the object.
        for field in ["uid", "resourceVersion"] {
            field::keep(&mut new, &wanted, &["metadata", field]);
        }
        scale::write(&request.kind, &mut new, &wanted)?;
        Ok(new)
    };

    let outcome = request.write(dry_run, |write, view| update::plan(write, view, Part::Main, &scaled)).await?;

    let object = with_revision(outcome);
    let mut response = respond(request, form, &object)?;
    warn(&mut response, &FieldWarning::texts(warnings));
    Ok(response)
}
