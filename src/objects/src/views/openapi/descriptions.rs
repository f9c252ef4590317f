//! The OpenAPI descriptions of this control plane's own types (the group `quilt.sh`), such as Workload, and of the
//! metrics types.

/// Returns the description of a definition in `OWN`, or of its `field`. The list type of any kind gets a generic
/// description that names its items.
pub(super) fn own(definition: &str, field: Option<&str>) -> Option<String> {
    let name = definition.rsplit('.').next().unwrap_or_default();
    let field = field.unwrap_or_default();
    let known = OWN.iter().find(|(own, own_field, _)| *own == definition && *own_field == field);
    if let Some((_, _, text)) = known {
        return Some((*text).to_owned());
    }

    let item = name.strip_suffix("List").filter(|item| !item.is_empty())?;
    match field {
        "" => Some(format!("{name} is a list of {item} objects.")),
        "items" => Some(format!("The {item} objects, ordered by namespace and name.")),
        "metadata" => Some("Version of the list, and a token to continue if it is not complete.".to_owned()),
        "kind" => Some("Kind of this document.".to_owned()),
        "apiVersion" => Some("Group and version of this document.".to_owned()),
        _ => None,
    }
}

const WORKLOAD: &str = "sh.quilt.v1.Workload";
const SPEC: &str = "sh.quilt.v1.WorkloadSpec";
const STATUS: &str = "sh.quilt.v1.WorkloadStatus";
const SLOT: &str = "sh.quilt.v1.WorkloadSlot";
const NODE_METRICS: &str = "io.k8s.metrics.pkg.apis.metrics.v1beta1.NodeMetrics";
const POD_METRICS: &str = "io.k8s.metrics.pkg.apis.metrics.v1beta1.PodMetrics";
const CONTAINER_METRICS: &str = "io.k8s.metrics.pkg.apis.metrics.v1beta1.ContainerMetrics";

const OWN: &[(&str, &str, &str)] = &[
    (
        WORKLOAD,
        "",
        "Workload is a Quilt workload: a number of replicas of one command, placed on nodes and kept running.",
    ),
    (WORKLOAD, "apiVersion", "Group and version of this object."),
    (WORKLOAD, "kind", "Kind of this object."),
    (WORKLOAD, "metadata", "Name, labels and the like; the uid is the workload's id in the Quilt API."),
    (WORKLOAD, "spec", "Desired state, as in the Quilt API."),
    (WORKLOAD, "status", "Current state. Only the control plane writes it."),
    (
        SPEC,
        "",
        "WorkloadSpec is what to run, how many replicas of it, and with which resources. Unknown fields are kept.",
    ),
    (SPEC, "name", "Name in the Quilt API. Several workloads may have the same."),
    (SPEC, "replicas", "How many replicas to run, 1 to 10000."),
    (SPEC, "command", "Program and arguments. Required without an image, which has a command of its own."),
    (SPEC, "image", "Image to run the command in. Without an image it runs directly on the node."),
    (SPEC, "environment", "Environment variables."),
    (SPEC, "labels", "Labels of every replica."),
    (SPEC, "memory_limit_mb", "Memory limit of a replica, in MiB."),
    (SPEC, "cpu_limit_percent", "CPU limit of a replica. 100 is one CPU."),
    (SPEC, "strict", "Passed to the agent unchanged."),
    (SPEC, "gpu_count", "Number of GPUs for the exclusive use of each replica."),
    (SPEC, "gpu_ids", "Ids of the GPUs to use, as many as gpu_count."),
    (STATUS, "", "WorkloadStatus has the number of replicas by state."),
    (STATUS, "replicas", "Existing replicas."),
    (STATUS, "pending", "Replicas without a node."),
    (STATUS, "assigned", "Replicas with a node that has not started them yet."),
    (STATUS, "running", "Running replicas."),
    (STATUS, "failed", "Failed replicas."),
    (STATUS, "conditions", "ReplicaFailure says why pods cannot be created."),
    (STATUS, "observed_generation", "Generation of the spec to which this status belongs."),
    (STATUS, "slots", "One slot for each replica. A slot keeps its placement when its pod is replaced."),
    (SLOT, "", "WorkloadSlot is one replica."),
    (SLOT, "index", "Index of the replica, from 0."),
    (SLOT, "placementId", "Id of the placement in the Quilt API."),
    (SLOT, "podName", "Current pod of the slot."),
    (NODE_METRICS, "", "NodeMetrics is the resource usage of a node."),
    (NODE_METRICS, "metadata", "Name and labels of the node."),
    (NODE_METRICS, "timestamp", "End of the measured interval."),
    (NODE_METRICS, "window", "Length of the measured interval."),
    (NODE_METRICS, "usage", "CPU and memory in use."),
    (POD_METRICS, "", "PodMetrics is the resource usage of a pod's containers."),
    (POD_METRICS, "metadata", "Name, namespace and labels of the pod."),
    (POD_METRICS, "timestamp", "End of the measured interval."),
    (POD_METRICS, "window", "Length of the measured interval."),
    (POD_METRICS, "containers", "Resource usage of each container."),
    (CONTAINER_METRICS, "", "ContainerMetrics is the resource usage of one container."),
    (CONTAINER_METRICS, "name", "Name of the container."),
    (CONTAINER_METRICS, "usage", "CPU and memory in use."),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::registry::registry;

    /// Every described definition and field exists, and every field of a Workload has a description.
    #[test]
    fn descriptions_match_the_table() {
        for (definition, field, _) in OWN {
            let node = registry().types().named(definition).unwrap_or_else(|| panic!("{definition} is in the table"));
            assert!(field.is_empty() || node.field(field).is_some(), "{definition} has {field}");
        }

        for definition in [WORKLOAD, SPEC, STATUS, SLOT] {
            let node = registry().types().named(definition).expect("checked above");
            for field in node.object().expect("an object").fields() {
                assert!(own(definition, Some(&field.name)).is_some(), "{definition} {}", field.name);
            }
        }

        assert_eq!(own("io.k8s.api.core.v1.PodList", None).as_deref(), Some("PodList is a list of Pod objects."));
        assert_eq!(own("io.k8s.api.core.v1.Pod", None), None);
    }
}
