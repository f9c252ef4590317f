//! The ServiceCIDR that every cluster has, and the IPAddress of each cluster IP.

use quilt_values::field;
use serde_json::{Value, json};

use super::identify;

pub const IP_ADDRESSES: (&str, &str) = ("networking.k8s.io", "ipaddresses");
pub const SERVICE_CIDRS: (&str, &str) = ("networking.k8s.io", "servicecidrs");
/// The name of the ServiceCIDR with the cluster's own range.
pub const DEFAULT_RANGE: &str = "kubernetes";
/// The finalizer that keeps a ServiceCIDR as long as a Service depends on it.
pub const RANGE_FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";

/// Returns the default ServiceCIDR. `own` is its metadata: the name, uid and time of creation.
#[must_use]
pub fn default_range(own: &Value, cidr: &str) -> Value {
    let message = "Kubernetes default Service CIDR is ready";
    let ready = json!({"type": "Ready", "status": "True", "reason": "", "message": message});
    let content = json!({
        "metadata": {"finalizers": [RANGE_FINALIZER]}, "spec": {"cidrs": [cidr]}, "status": {"conditions": [ready]},
    });
    identify(content, own, "")
}

/// Returns the IPAddress of a Service's cluster IP. `own` is its metadata: the address as the name, a uid and the time
/// of creation. `service` has the Service's namespace and name.
#[must_use]
pub fn ip_address(own: &Value, service: &Value) -> Value {
    let labels = json!({"ipaddress.kubernetes.io/ip-family": "IPv4", "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io"});
    let [namespace, name] = ["namespace", "name"].map(|field| field::text_or_empty(service, &[field]));
    let parent = json!({"resource": "services", "namespace": namespace, "name": name});
    identify(json!({"metadata": {"labels": labels}, "spec": {"parentRef": parent}}), own, "")
}
