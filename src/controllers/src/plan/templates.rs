//! Compares the Pod templates of a Deployment and its ReplicaSets, for the Deployment controller and for admission.

use quilt_objects::rules::hooks::default_host_ports;
use quilt_values::field;
use serde_json::Value;

use crate::typed;

/// The label by which the ReplicaSets of one Deployment tell their Pods apart.
pub(crate) const HASH: &str = "pod-template-hash";

/// The template of a set or a Deployment, without what differs between the two.
pub(crate) fn comparable_template(object: &Value) -> Value {
    let mut template = typed::DeploymentOrReplicaSet(object).template().cloned().unwrap_or_default();
    field::remove(&mut template, &["metadata", "labels", HASH]);
    if let Some(spec) = field::get_mut(&mut template, &["spec"]) {
        default_host_ports(spec);
    }
    template
}
