//! Expands the abbreviated objects of a scenario into complete manifests, and builds the Node objects of its simulated
//! nodes.
//!
//! Scenarios compare quiltd's controllers with those of Kubernetes. A *run* is one play of a scenario, and `$NS` stands
//! for its namespace.

use serde_json::{Value, json};

use super::scenario::ScriptedNode;
use crate::cluster::text;

/// The label that keeps the Pods of a run on the run's own nodes. Its value is the run's namespace.
const RUN_LABEL: &str = "compare/run";

/// Returns the JSON pointer to the Pod template of a kind. A Pod is its own template.
pub(super) fn locate_template(kind: &str) -> Option<&'static str> {
    match kind {
        "Pod" => Some(""),
        "CronJob" => Some("/spec/jobTemplate/spec/template"),
        "Deployment" | "ReplicaSet" | "ReplicationController" | "StatefulSet" | "DaemonSet" | "Job" => {
            Some("/spec/template")
        }
        _ => None,
    }
}

/// Returns the field at a JSON pointer, and adds the maps on the way to it.
pub(super) fn reach<'a>(object: &'a mut Value, pointer: &str) -> &'a mut Value {
    pointer.split('/').skip(1).fold(object, |parent, key| &mut parent[key])
}

/// Sets a field to a default, unless the field has a value.
pub(super) fn fill(field: &mut Value, default: impl Into<Value>) {
    if field.is_null() {
        *field = default.into();
    }
}

/// Removes a field from an object, and returns its value.
pub(super) fn take(object: &mut Value, key: &str) -> Option<Value> {
    object.as_object_mut()?.remove(key)
}

pub(super) fn format_now() -> String {
    format!("{:.0}", jiff::Timestamp::now())
}

/// Adds the fields that an object of a scenario may leave out, and moves its metadata into `metadata`.
pub(super) fn complete(object: &mut Value) {
    for key in ["name", "namespace", "labels", "annotations", "finalizers", "ownerReferences"] {
        if let Some(value) = take(object, key) {
            object["metadata"][key] = value;
        }
    }

    if let Some(owner) = take(object, "owner")
        && let Some((kind, name)) = text(&owner).split_once(' ')
    {
        let references = &mut object["metadata"]["ownerReferences"];
        let mut all = references.as_array().cloned().unwrap_or_default();
        all.insert(0, json!({"kind": kind, "name": name, "controller": true, "blockOwnerDeletion": true}));
        *references = all.into();
    }

    let kind = text(&object["kind"]);
    if kind == "CustomResourceDefinition" {
        complete_definition(object);
    }
    if let Some(pointer) = locate_template(&kind) {
        complete_template(object, &kind, pointer);
    }
}

/// Completes the Pod template at `pointer`, and the selector that goes with it.
fn complete_template(object: &mut Value, kind: &str, pointer: &str) {
    let mut labels = object["spec"]["selector"].clone();
    if kind != "ReplicationController" {
        labels = labels["matchLabels"].take();
    }
    fill(&mut labels, json!({"app": object["metadata"]["name"]}));

    let template = reach(object, pointer);
    fill(&mut template["metadata"]["labels"], labels);
    let labels = template["metadata"]["labels"].clone();

    let spec = &mut template["spec"];
    spec["nodeSelector"][RUN_LABEL] = "$NS".into();
    fill(&mut spec["containers"], json!([{}]));
    for (list, name) in [("containers", "main"), ("initContainers", "init")] {
        for container in spec.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            fill(&mut container["name"], name);
            fill(&mut container["image"], "v1");
        }
    }

    match kind {
        "Pod" | "ReplicationController" => {}
        "Job" | "CronJob" => fill(&mut spec["restartPolicy"], "Never"),
        _ => fill(&mut object["spec"]["selector"], json!({"matchLabels": labels})),
    }
}

/// Completes a CustomResourceDefinition, which needs only its kind.
fn complete_definition(definition: &mut Value) {
    let spec = &mut definition["spec"];
    let plural = format!("{}s", text(&spec["names"]["kind"]).to_lowercase());
    fill(&mut spec["names"]["plural"], plural);
    fill(&mut spec["group"], "$NS.example");
    fill(&mut spec["scope"], "Namespaced");
    fill(&mut spec["versions"], json!([{}]));

    for (index, version) in spec["versions"].as_array_mut().into_iter().flatten().enumerate() {
        let any_fields = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        fill(&mut version["name"], "v1");
        fill(&mut version["served"], true);
        fill(&mut version["storage"], index == 0);
        fill(&mut version["schema"]["openAPIV3Schema"], any_fields);
    }

    let name = format!("{}.{}", text(&spec["names"]["plural"]), text(&spec["group"]));
    fill(&mut definition["metadata"]["name"], name);
}

pub(super) fn build_node(name: &str, node: &ScriptedNode) -> Value {
    // Each run has a region of its own, because evictions are paced by zone.
    let mut labels = json!({RUN_LABEL: "$NS", "topology.kubernetes.io/region": "$NS", "kubernetes.io/hostname": name});
    json_patch::merge(&mut labels, &json!(node.labels));
    let mut room = json!({"cpu": "8", "memory": "32Gi", "pods": "110"});
    json_patch::merge(&mut room, &json!(node.capacity));

    json!({"apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": labels, "annotations": node.annotations},
        "spec": {"taints": node.taints},
        "status": {"capacity": room, "allocatable": room, "conditions": build_node_conditions(node)}})
}

pub(super) fn build_node_conditions(node: &ScriptedNode) -> Value {
    let mut conditions = node.conditions.clone();
    conditions.entry("Ready".to_owned()).or_insert_with(|| "True".to_owned());
    for pressure in ["MemoryPressure", "DiskPressure", "PIDPressure"] {
        conditions.entry(pressure.to_owned()).or_insert_with(|| "False".to_owned());
    }

    let now = format_now();
    let build = |(kind, status)| json!({"type": kind, "status": status, "reason": "Scripted", "lastHeartbeatTime": now, "lastTransitionTime": now});
    conditions.into_iter().map(build).collect()
}
