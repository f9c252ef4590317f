//! Validates the field `metrics` of a heartbeat: the CPU and memory that a node and its Pods use.

use quilt_api_types::agents::{self, NodeReport};
use quilt_api_types::field;
use quilt_proto::usage::{ContainerUsage, NodeUsage, PodUsage};
use serde::Deserialize;
use serde_json::{Map, Value};

/// The name of the field in a heartbeat.
pub(crate) const METRICS: &str = field!(NodeReport.metrics);
/// The maximum number of Pods in one report.
const PODS_MAX: usize = 5_000;
/// The maximum number of containers of all Pods in one report.
const CONTAINERS_MAX: usize = 10_000;
/// The maximum length of the uid of a Pod or the name of a container.
const NAME_BYTES_MAX: usize = 253;
/// The largest plausible measurement. It keeps the sums of measurements from overflowing.
const VALUE_MAX: u64 = 1 << 53;

/// Reads the value of the field `metrics`. `None` if it is not valid.
fn parse(value: &Value) -> Option<NodeUsage> {
    check(agents::NodeUsage::deserialize(value).ok()?)
}

/// Converts the values to the form in which replicas send them to the leader. `None` if they are not plausible.
pub(crate) fn check(sent: agents::NodeUsage) -> Option<NodeUsage> {
    let agents::NodeUsage { window_ms, cpu_nano, memory_kib, pods } = sent;
    let container =
        |agents::ContainerUsage { name, cpu_nano, memory_kib }| ContainerUsage { name, cpu_nano, memory_kib };
    let pod = |agents::PodUsage { uid, containers }| PodUsage {
        uid,
        containers: containers.into_iter().map(container).collect(),
    };
    let usage = NodeUsage { window_ms, cpu_nano, memory_kib, pods: pods.into_iter().map(pod).collect() };

    let is_name = |name: &String| !name.is_empty() && name.len() <= NAME_BYTES_MAX;
    let is_amount = |cpu_nano: u64, memory_kib: u64| cpu_nano <= VALUE_MAX && memory_kib <= VALUE_MAX;
    let is_valid = usage.pods.len() <= PODS_MAX
        && usage.containers() <= CONTAINERS_MAX
        && usage.window_ms <= VALUE_MAX
        && is_amount(usage.cpu_nano, usage.memory_kib)
        && usage.pods.iter().all(|pod| is_name(&pod.uid))
        && usage
            .pods
            .iter()
            .flat_map(|pod| &pod.containers)
            .all(|container| is_name(&container.name) && is_amount(container.cpu_nano, container.memory_kib));

    is_valid.then_some(usage)
}

/// Reads the metrics in the body of a heartbeat, if it has any.
///
/// # Errors
/// The field is not valid.
pub(crate) fn read_metrics(body: &Map<String, Value>) -> Result<Option<NodeUsage>, Invalid> {
    match body.get(METRICS) {
        None | Some(Value::Null) => Ok(None),
        Some(value) => parse(value).map(Some).ok_or(Invalid),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Invalid;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Only complete and plausible values are accepted.
    #[test]
    fn measured_values_are_checked() {
        let with = |container: Value| json!({"window_ms": 10, "cpu_nano": 1, "memory_kib": 2, "pods": [{"uid": "u", "containers": [container]}]});
        let container = json!({"name": "main", "cpu_nano": 1, "memory_kib": 2});
        let usage = parse(&with(container.clone())).expect("valid");
        assert_eq!(usage.containers(), 1);
        assert_eq!(usage.pods[0].containers[0].memory_kib, 2);

        for (field, value) in [
            ("name", json!("")),
            ("name", json!("x".repeat(NAME_BYTES_MAX + 1))),
            ("cpu_nano", json!(-1)),
            ("cpu_nano", json!(u64::MAX)),
            ("memory_kib", json!("2Ki")),
        ] {
            let mut invalid = container.clone();
            invalid[field] = value;
            assert_eq!(parse(&with(invalid)), None, "{field}");
        }

        let body = json!({"metrics": {}, "none": null});
        assert_eq!(read_metrics(body.as_object().expect("an object")), Err(Invalid));
        assert_eq!(read_metrics(&Map::new()), Ok(None));
    }
}
