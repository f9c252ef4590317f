//! The verb `get`: a GET of one object.

use std::pin::pin;

use axum::body::Body;
use bytes::BytesMut;
use futures::FutureExt;
use http::{HeaderValue, Response, StatusCode, header};
use quilt_objects::rules::system_objects::served;
use quilt_proto::{Key, Record};
use quilt_raft::View;
use tokio::time::Instant;

use crate::gate;
use crate::http::negotiate::{Shapes, accept};
use crate::http::problem::Problem;
use crate::http::query::{ReadAt, resource_version};
use crate::kubernetes::node_lease;
use crate::kubernetes::render::{Renderer, include, respond, respond_value};
use crate::kubernetes::request::KubeRequest;

pub(crate) async fn get(request: &KubeRequest) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All)?;
    let include_object = include(request.query.get("includeObject"))?;
    let at = match resource_version(&request.query)? {
        None => ReadAt::Latest,
        Some(0) => ReadAt::Any,
        Some(version) => ReadAt::NotOlderThan(version),
    };

    let key = request.key(&request.name)?;
    let mut view = request.view(at).await?;
    let mut record = view.get(&key)?;
    if record.is_none() && at == ReadAt::Any {
        // Confirm the absence in the latest state, because this replica may not have applied the object's creation yet.
        view = request.linearizable_view().await?;
        record = view.get(&key)?;
    }

    let Some(record) = record.filter(|record| !is_hidden(request, &key, record)) else {
        // The Lease of a node that runs a Quilt agent instead of a kubelet is not stored, but synthesized on request.
        let lease = Box::pin(node_lease::build_agent_lease(request, &view)).await?;
        let lease = lease.ok_or_else(|| Problem::not_found(&request.kind, &request.name))?;
        return respond_value(
            StatusCode::OK,
            form.encoding,
            &Renderer::new(request, form, include_object).value(&lease),
        );
    };

    let is_large = record.count_bytes() > gate::LARGE_RESPONSE_BYTES;
    let record = if is_large { Box::pin(take_room(request, &view, &key, record)).await? } else { record };

    let record = request.converted(key, record).await?;
    let renderer = Renderer::new(request, form, include_object);
    let mut json = BytesMut::with_capacity(record.count_bytes() + 128);
    renderer.object(&record, &mut json)?;
    json.extend_from_slice(b"\n");
    respond(StatusCode::OK, form.encoding, json.freeze())
}

/// Waits until the response has room, and returns the record. The request keeps its seats meanwhile, so that a flood of
/// such requests is refused for lack of seats, before each has read its object.
async fn take_room(request: &KubeRequest, view: &View, key: &Key, record: Record) -> Result<Record, Problem> {
    let mut taking = pin!(gate::take_room(record.count_bytes(), Instant::now() + request.deadline / 4));
    if let Some(taken) = taking.as_mut().now_or_never() {
        taken?;
        return Ok(record);
    }

    // The record is read again later, since hundreds of requests may be waiting.
    drop(record);
    taking.await?;
    view.get(key)?.ok_or_else(|| Problem::not_found(&request.kind, &request.name))
}

/// Whether the object is hidden from this client. The control plane has a placeholder APIService for metrics, which an
/// installation of metrics-server replaces. Helm must not see it, because Helm refuses to install an object that exists
/// and is not its own.
fn is_hidden(request: &KubeRequest, key: &Key, record: &Record) -> bool {
    let parts = key.parts();
    let is_helm = |agent: &HeaderValue| agent.to_str().is_ok_and(|agent| agent.to_ascii_lowercase().contains("helm"));
    served::is_placeholder(parts.group, parts.resource, parts.name, &record.value)
        && request.headers.get(header::USER_AGENT).is_some_and(is_helm)
}
