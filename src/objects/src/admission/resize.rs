//! Only kubelets resize the containers of their Pods.

use serde_json::Value;

use super::Resource;
use super::chain::{Host, Part, Request};
use crate::place;
use crate::status::Status;
use crate::validate::{FieldError, Path};
use crate::well_known::AGENT;

/// Refuses to resize a Pod of a Quilt agent, also before its containers run: the agent would keep the first amounts.
pub(super) fn check_node<H: Host>(host: &H, request: &Request<'_>, pod: &Value) -> Result<(), H::Error> {
    let name = place::text_or_empty(pod, &["spec", "nodeName"]);
    if request.part != Part::Resize || name.is_empty() || request.old.is_some_and(|old| old["spec"] == pod["spec"]) {
        return Ok(());
    }
    let node = host.get(Resource::new("", "nodes"), "", name)?;
    if node.is_none_or(|node| place::get(&node.value, &["metadata", "labels", AGENT]).is_none()) {
        return Ok(());
    }
    let error = FieldError::forbidden(&Path::new("spec"), "Pod running on node without support for resize");
    Err(Status::invalid(request.kind.into(), place::text_or_empty(pod, &["metadata", "name"]), &[error]).into())
}
