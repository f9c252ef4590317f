//! GET of one object.

use axum::body::Body;
use bytes::BytesMut;
use http::{Response, StatusCode};

use crate::negotiate::{Shapes, accept};
use crate::problem::Problem;
use crate::query::{ReadAt, resource_version};
use crate::render::{Renderer, include, respond};
use crate::request::KubeRequest;

pub(crate) async fn get(request: &KubeRequest) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All)?;
    let include_object = include(request.query.get("includeObject"))?;
    let at = match resource_version(&request.query)? {
        None => ReadAt::Latest,
        Some(0) => ReadAt::Any,
        Some(version) => ReadAt::NotOlderThan(version),
    };
    let key = request.key(&request.name)?;
    let view = request.view(at).await?;
    let record = match view.get(&key)? {
        Some(record) => record,
        // The local state may be older than the object.
        None if at == ReadAt::Any => request
            .linearizable_view()
            .await?
            .get(&key)?
            .ok_or_else(|| Problem::not_found(&request.kind, &request.name))?,
        None => return Err(Problem::not_found(&request.kind, &request.name)),
    };
    let record = request.converted(key, record).await?;
    let renderer = Renderer::new(request, form, include_object);
    let mut json = BytesMut::with_capacity(record.value.len() + 128);
    renderer.object(&record, &mut json)?;
    json.extend_from_slice(b"\n");
    respond(StatusCode::OK, form.encoding, json.freeze())
}
