//! Compares the Pod templates of a Deployment and its ReplicaSets, for the Deployment controller and for admission.

use quilt_objects::rules::hooks::default_host_ports;
use quilt_values::field;
use serde_json::Value;

use crate::typed;

/// The label with the hash of the template, which distinguishes the Pods of a Deployment's ReplicaSets.
pub(crate) const HASH: &str = "pod-template-hash";

/// Returns the Pod template of a ReplicaSet or a Deployment, in a form that can be compared: without the hash label,
/// which only the ReplicaSet has, and with each `hostPort` defaulted.
pub(crate) fn comparable_template(object: &Value) -> Value {
    let mut template = typed::DeploymentOrReplicaSet(object).template().cloned().unwrap_or_default();
    field::remove(&mut template, &["metadata", "labels", HASH]);
    if let Some(spec) = field::get_mut(&mut template, &["spec"]) {
        default_host_ports(spec);
    }
    template
}
