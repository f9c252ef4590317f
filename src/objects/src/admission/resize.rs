//! Refuses the in-place resize of a Pod whose node has an agent that does not support resizing.
//!
//! An *agent* is Quilt's own program that runs the Pods of a node in place of a kubelet. Nodes without an agent are not
//! checked.

use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::status::Status;
use quilt_values::well_known::{AGENT, RESIZE_FEATURE};
use serde_json::Value;

use super::Resource;
use super::chain::{Host, Part, Request};

/// Refuses a resize if the node's agent does not list in-place resizing in `status.declaredFeatures`. That applies even
/// before the containers run, since the agent would keep using the Pod's original requests and limits.
pub(super) fn check_node<H: Host>(host: &H, request: &Request<'_>, pod: &Value) -> Result<(), H::Error> {
    let name = field::text_or_empty(pod, &["spec", "nodeName"]);
    if request.part != Part::Resize || name.is_empty() || request.old.is_some_and(|old| old["spec"] == pod["spec"]) {
        return Ok(());
    }

    let node = host.get(Resource::new("", "nodes"), "", name)?;
    let resizes = |node: &Value| {
        let mut features = field::items(node, &["status", "declaredFeatures"]).iter();
        field::get(node, &["metadata", "labels", AGENT]).is_none() || features.any(|feature| feature == RESIZE_FEATURE)
    };
    if node.is_none_or(|node| resizes(&node.value)) {
        return Ok(());
    }

    let error = FieldError::forbidden(&Path::new("spec"), "Pod running on node without support for resize");
    Err(Status::invalid(request.kind.into(), field::text_or_empty(pod, &["metadata", "name"]), &[error]).into())
}
