//! Finds the Pod, the container and the node of a request that the Pod's node answers, such as one for logs or `exec`.

use quilt_objects::kinds::registry::registry;
use quilt_raft::View;
use quilt_values::field;
use serde_json::Value;

use crate::http::problem::Problem;
use crate::kubernetes::request::KubeRequest;
use crate::outbound::{KubeletEndpoint, unreachable};
use crate::store::records;

/// Reads the Pod that the request names.
pub(crate) fn pod(request: &KubeRequest, view: &View) -> Result<Value, Problem> {
    let record =
        view.get(&request.key(&request.name)?)?.ok_or_else(|| Problem::not_found(&request.kind, &request.name))?;
    records::parse(&request.api.options.root_key, &request.kind, &record)
}

/// Returns the container that the request names, or else the Pod's annotated default, or else its only container.
pub(crate) fn container(request: &KubeRequest, pod: &Value) -> Result<String, Problem> {
    let names = |list: &str| -> Vec<String> {
        let items = field::items(pod, &["spec", list]);
        items.iter().map(|container| field::text_or_empty(container, &["name"]).to_owned()).collect()
    };

    let main = names("containers");
    let init = names("initContainers");
    let all: Vec<&String> = init.iter().chain(&main).collect();
    let ephemeral = names("ephemeralContainers");

    if let Some(asked) = request.query.get("container") {
        if all.iter().any(|name| *name == asked) || ephemeral.iter().any(|name| name == asked) {
            return Ok(asked.to_owned());
        }
        return Err(Problem::bad_request(format!("container {asked} is not valid for pod {}", request.name)));
    }

    let annotated = field::text(pod, &["metadata", "annotations", "kubectl.kubernetes.io/default-container"]);
    if let Some(default) = annotated.filter(|default| main.iter().any(|name| name == default)) {
        return Ok(default.to_owned());
    }

    match main.as_slice() {
        [only] => Ok(only.clone()),
        _ => Err(Problem::bad_request(format!(
            "a container name must be specified for pod {}, choose one of: {main:?}",
            request.name
        ))),
    }
}

/// Returns the endpoint of the node that `pod` is bound to.
pub(crate) fn node(request: &KubeRequest, view: &View, pod: &Value) -> Result<KubeletEndpoint, Problem> {
    let name = field::text_or_empty(pod, &["spec", "nodeName"]);
    if name.is_empty() {
        return Err(Problem::bad_request(format!("pod {} does not have a host assigned", request.name)));
    }

    let nodes = registry().resource("", "v1", "nodes").expect("the kinds table has nodes: a test checks it");
    let record = view
        .get(&request.key_of(nodes, "", name)?)?
        .ok_or_else(|| unreachable(format!("node {name:?} of pod {:?} was deleted", request.name)))?;
    KubeletEndpoint::for_node(
        view,
        &request.cluster.id,
        &records::parse(&request.api.options.root_key, nodes, &record)?,
    )
}
