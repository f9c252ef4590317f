//! `pods/{name}/binding`: an external scheduler binds a Pod to a node.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use http::{Response, StatusCode};
use quilt_objects::admission::review::Operation;
use quilt_objects::kinds::Target;
use quilt_objects::kinds::registry::registry;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::node_rules::copy_topology_labels;
use quilt_values::status::Status;
use quilt_values::{condition, field};
use serde_json::{Value, json};

use crate::http::problem::Problem;
use crate::kubernetes::body;
use crate::kubernetes::render::respond_value;
use crate::kubernetes::request::KubeRequest;
use crate::store::records;
use crate::write::admission::Part;
use crate::write::{self, ObjectWrite, metadata};

fn target() -> Target<'static> {
    registry().target("", "v1", "Binding").expect("the kinds table has Binding: a test checks it")
}

/// Handles a POST to the older collection `bindings`, where the body names the Pod.
pub(crate) async fn create_in_collection(request: &KubeRequest, bytes: Bytes) -> Result<Response<Body>, Problem> {
    let pods = registry().resource("", "v1", "pods").expect("the kinds table has pods: a test checks it");
    create(&request.common.clone().with_kind(Arc::clone(pods)), bytes).await
}

pub(crate) async fn create(request: &KubeRequest, bytes: Bytes) -> Result<Response<Body>, Problem> {
    let dry_run = request.query.dry_run()?;
    let binding = body::decode(request, &bytes, target())?.object;

    let mut request = request.clone();
    let named = field::text_or_empty(&binding, &["metadata", "name"]);
    if request.name.is_empty() {
        named.clone_into(&mut request.name);
    } else if !named.is_empty() && named != request.name {
        return Err(Problem::bad_request(format!(
            "the name of the object ({named}) does not match the name on the URL ({})",
            request.name
        )));
    }

    let binding = request.review(Operation::Create, dry_run, binding).await?;
    let node = field::text_or_empty(&binding, &["target", "name"]).to_owned();

    let mut errors = Vec::new();
    if let Some(kind) = field::text(&binding, &["target", "kind"]).filter(|kind| *kind != "Node") {
        errors.push(FieldError::not_supported(&Path::new("target.kind"), &kind.into(), &["Node", "<empty>"]));
    }
    if node.is_empty() {
        errors.push(FieldError::required(&Path::new("target.name"), ""));
    }
    if !errors.is_empty() {
        return Err(Problem::invalid(&request.kind, &request.name, &errors));
    }

    let now = request.api.store.now();
    let nodes = registry().resource("", "v1", "nodes").expect("the kinds table has nodes: a test checks it");
    let node_key = request.key_of(nodes, "", &node).ok();

    request
        .write(dry_run, |write, view| {
            // As in upstream, no field manager owns what a binding changes.
            let unowned = ObjectWrite { field_manager: None, ..*write };
            let stored = node_key.as_ref().map(|key| view.get(key)).transpose()?.flatten();
            let stored = stored.map(|record| records::parse(&write.store().root_key, nodes, &record)).transpose()?;

            write::update::plan(&unowned, view, Part::Subresource, &|pod| {
                let mut bound = bind(write, pod, &binding, &node, &now)?;
                copy_topology_labels(&mut bound, |label| field::text(stored.as_ref()?, &["metadata", "labels", label]));
                Ok(bound)
            })
        })
        .await?;
    respond_value(StatusCode::CREATED, crate::http::negotiate::Encoding::Json, &Status::created())
}

/// Returns the Pod bound to `node`, with the labels and annotations of the Binding.
fn bind(write: &ObjectWrite<'_>, pod: &Value, binding: &Value, node: &str, now: &str) -> Result<Value, Problem> {
    let kind = write.kind;
    let name = write.name;
    let uid = field::text_or_empty(binding, &["metadata", "uid"]);
    let pod_uid = field::text_or_empty(pod, &["metadata", "uid"]);
    if !uid.is_empty() && uid != pod_uid {
        return Err(Status::uid_precondition(kind.into(), name, uid, pod_uid).into());
    }

    if metadata::is_deleting(pod) {
        let why = format!("pod {name} is being deleted, cannot be assigned to a host");
        return Err(Problem::conflict(kind, name, &why));
    }
    let bound = field::text_or_empty(pod, &["spec", "nodeName"]);
    if !bound.is_empty() {
        let why = format!("pod {name} is already assigned to node {bound:?}");
        return Err(Problem::conflict(kind, name, &why));
    }
    if !field::items(pod, &["spec", "schedulingGates"]).is_empty() {
        let why = format!("pod {name} has non-empty .spec.schedulingGates");
        return Err(Problem::conflict(kind, name, &why));
    }

    let mut new = pod.clone();
    field::set(&mut new, &["spec", "nodeName"], node);
    for part in ["labels", "annotations"] {
        for (key, value) in field::map(binding, &["metadata", part]).into_iter().flatten() {
            field::set(&mut new, &["metadata", part, key], value.clone());
        }
    }

    condition::set(
        &mut new,
        json!({"type": "PodScheduled", "status": "True", "lastProbeTime": null, "lastTransitionTime": now}),
    );
    Ok(new)
}
