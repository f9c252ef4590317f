//! The finalizers, conditions, annotations and resources that both the cache and the controllers have to recognize.

use quilt_proto::Key;
use quilt_values::field;
use serde_json::Value;

use crate::cache::object::Object;

/// The finalizer of an owner that is removed only after its dependents.
pub(crate) const FOREGROUND: &str = "foregroundDeletion";
/// The finalizer of an owner whose dependents outlive it.
pub(crate) const ORPHAN: &str = "orphan";
/// The finalizer that keeps a Pod until its Job has counted it.
pub const JOB_FINALIZER: &str = "batch.kubernetes.io/job-tracking";

/// The condition of a Pod that is about to be evicted or deleted through no fault of its own.
pub(crate) const DISRUPTION_TARGET: &str = "DisruptionTarget";
/// The condition in which the controller of load balancers reports the addresses that it has given to a Service.
pub(crate) const LOAD_BALANCER_CONDITION: &str = "quilt.sh/NodeAddresses";

/// The annotations that choose a Service's mode of topology-aware routing. The older one is first, and has precedence.
const TOPOLOGY_MODES: [&str; 2] = ["service.kubernetes.io/topology-aware-hints", "service.kubernetes.io/topology-mode"];

pub(crate) const RBAC_GROUP: &str = "rbac.authorization.k8s.io";
pub(crate) const CLUSTER_ROLES: &str = "clusterroles";

/// The group, the resource and the namespace of the Leases that kubelets renew.
pub(crate) const NODE_LEASES: (&str, &str, &str) = ("coordination.k8s.io", "leases", "kube-node-lease");

pub(crate) fn is_node_lease(key: &Key) -> bool {
    let parts = key.parts();
    (parts.group, parts.resource, parts.namespace) == NODE_LEASES
}

/// Whether the deletion of an object waits for the garbage collector.
pub(crate) fn is_finalizing(object: &Object) -> bool {
    object.deletion.is_some() && object.finalizers.iter().any(|held| held == ORPHAN || held == FOREGROUND)
}

/// Whether a Job still has to count the Pod.
#[must_use]
pub fn is_tracked(pod: &Object) -> bool {
    pod.finalizers.iter().any(|held| held == JOB_FINALIZER)
}

/// Whether the annotations of a Service ask for hints that spread its endpoints over zones.
pub(crate) fn requests_zone_hints(service: &Value) -> bool {
    let mode = TOPOLOGY_MODES.iter().find_map(|name| field::text(service, &["metadata", "annotations", name]));
    matches!(mode, Some("Auto" | "auto"))
}
