//! Builds the objects that both quiltd and upstream Kubernetes get in their comparison.

use serde_json::{Value, json};

pub(super) fn node_name(number: usize) -> String {
    format!("node-{number}")
}

pub(super) fn pod_name(number: usize) -> String {
    format!("pod-{number}")
}

/// Returns a timestamp that differs for each slice (one short measurement). Its value does not matter, since servers
/// only note when they see it change.
fn time(slice: usize) -> String {
    format!("2026-01-01T00:{:02}:{:02}Z", slice / 60 % 60, slice % 60)
}

pub(super) fn micro_time(slice: usize) -> String {
    time(slice).replace('Z', ".000000Z")
}

/// Returns a Node. The Pods of Deployments are scheduled only to nodes with odd numbers, so that the benchmark knows
/// how many Pods each node with an even number has.
pub(super) fn node(number: usize) -> Value {
    let name = node_name(number);
    let room = json!({"cpu": "1000", "memory": "4Ti", "pods": "5000"});
    let labels = json!({"kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "pool": (number % 2).to_string()});
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels},
        "status": {"capacity": room, "allocatable": room, "conditions": node_status(0)["status"]["conditions"]}})
}

pub(super) fn node_status(slice: usize) -> Value {
    json!({"status": {"conditions": [{"type": "Ready", "status": "True", "reason": "KubeletReady",
        "lastHeartbeatTime": time(slice), "lastTransitionTime": time(0)}]}})
}

pub(super) fn lease(node: usize) -> Value {
    json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": node_name(node)},
        "spec": {"holderIdentity": node_name(node), "leaseDurationSeconds": 40, "renewTime": micro_time(0)}})
}

const IMAGE: &str = "registry.example/app:1";

fn containers() -> Value {
    json!([{"name": "main", "image": IMAGE, "command": ["/bin/app", "--port", "80"],
        "ports": [{"name": "http", "containerPort": 80}], "env": [{"name": "MODE", "value": "live"}],
        "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}}}])
}

/// Returns a Pod that already has its node, so that no scheduler looks at it.
pub(super) fn pod(number: usize, group: &str, node: usize) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": pod_name(number), "labels": {"app": "bench", "group": group}},
        "spec": {"nodeName": node_name(node), "containers": containers()}})
}

pub(super) fn pod_status(restarts: usize) -> Value {
    let conditions = ["Initialized", "ContainersReady", "Ready"]
        .map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": time(0)}));
    json!({"status": {"phase": "Running", "startTime": time(0), "conditions": conditions,
        "containerStatuses": [{"name": "main", "image": IMAGE, "imageID": IMAGE, "ready": true, "started": true,
            "restartCount": restarts, "state": {"running": {"startedAt": time(0)}}}]}})
}

/// Returns the status of a running Pod with an address, which differs for each `number`.
pub(super) fn addressed_pod_status(number: usize) -> Value {
    let address = format!("10.42.{}.{}", number / 250 % 250, number % 250 + 1);
    let mut status = pod_status(0);
    status["status"]["podIPs"] = json!([{"ip": address}]);
    status["status"]["podIP"] = address.into();
    status
}

/// Returns a Service for the Pods of the Deployment with this name.
pub(super) fn service(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"selector": {"group": name}, "ports": [{"name": "http", "port": 80}]}})
}

/// Returns a Deployment whose Pods have its name as their label `group`.
pub(super) fn deployment(name: &str, replicas: usize) -> Value {
    let labels = json!({"group": name});
    let spec = json!({"nodeSelector": {"pool": "1"}, "containers": containers()});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"replicas": replicas, "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": spec}}})
}

pub(super) fn config_map(number: usize) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": format!("map-{number}")},
        "data": {"text": format!("{number:01024}")}})
}

pub(super) fn definition() -> Value {
    let spec = json!({"type": "object", "required": ["size"], "properties": {
        "size": {"type": "integer", "minimum": 0}, "mode": {"type": "string", "default": "live"},
        "text": {"type": "string", "maxLength": 2048}}});
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "widgets.bench.example"},
        "spec": {"group": "bench.example", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]}})
}

pub(super) fn widget(number: usize) -> Value {
    json!({"apiVersion": "bench.example/v1", "kind": "Widget", "metadata": {"name": format!("widget-{number}")},
        "spec": {"size": number, "text": format!("{number:01024}")}})
}
