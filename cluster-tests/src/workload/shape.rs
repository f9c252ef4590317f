//! [`Shape`]: extracts from an object what the *history* (the record of all that clients saw) keeps of it: its
//! identity, its value, and the fields that the checks of invariants read.
//!
//! Each write of a test client puts a unique string into the object, called its *value*, which identifies the write. A
//! *Workload* is quiltd's own kind of object that runs a number of copies of one command, as Pods.

use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

use crate::cluster::text;
use crate::history::{Facts, Seen};

/// The annotation that holds the client's value on objects that have no other field for it.
pub(super) const ANNOTATION: &str = "oracle.quilt.sh/value";

/// The annotation on a Workload's new Pod that has the uid of the Pod which it replaces.
const REPLACES: &str = "quilt.sh/replaces";

/// The kind of an object, which determines where its fields are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    /// The value is `data.value`.
    ConfigMap,
    /// A Workload from the Kubernetes or the Quilt API. The value is `spec.environment.value`.
    Workload,
    Node,
    Pod,
    /// The value is the annotation [`ANNOTATION`].
    Deployment,
    ReplicaSet,
}

impl Shape {
    /// Whether names include the namespace.
    fn spans_namespaces(self) -> bool {
        matches!(self, Self::Pod | Self::Deployment | Self::ReplicaSet)
    }

    /// Converts an object into its record in the history.
    pub(super) fn seen(self, object: &Value) -> Seen {
        let metadata = &object["metadata"];
        let own = text(&metadata["name"]);
        let name = match self {
            _ if self.spans_namespaces() => format!("{}/{own}", text(&metadata["namespace"])),
            // An answer of the Quilt API has no metadata.
            Self::Workload => text(&object["spec"]["name"]),
            _ => own,
        };

        let uid = metadata["uid"].as_str().or_else(|| object["id"].as_str()).unwrap_or_default().to_owned();
        let value = match self {
            Self::ConfigMap => &object["data"]["value"],
            Self::Workload => &object["spec"]["environment"]["value"],
            Self::Deployment => &metadata["annotations"][ANNOTATION],
            // Clients write no value into these kinds.
            Self::Node | Self::Pod | Self::ReplicaSet => &Value::Null,
        };

        Seen {
            name,
            uid,
            revision: revision(&metadata["resourceVersion"]),
            value: text(value),
            group: text(&metadata["labels"]["group"]),
            print: fingerprint(object),
            facts: self.facts(object),
        }
    }

    fn facts(self, object: &Value) -> Option<Facts> {
        let spec = &object["spec"];
        match self {
            Self::ConfigMap | Self::Workload => None,
            Self::Pod => Some(Facts::Pod {
                node: spec["nodeName"].as_str().filter(|node| !node.is_empty()).map(str::to_owned),
                cpu_millis: sum_requests(spec, "cpu", cpu_millis),
                memory_bytes: sum_requests(spec, "memory", parse_quantity),
                finished: matches!(object["status"]["phase"].as_str(), Some("Succeeded" | "Failed")),
                terminating: object["metadata"]["deletionTimestamp"].is_string(),
                owner: controller_uid(object),
                replaces: object["metadata"]["annotations"][REPLACES].as_str().map(str::to_owned),
            }),
            Self::Node => {
                let allocatable = &object["status"]["allocatable"];
                Some(Facts::Node {
                    cpu_millis: allocatable["cpu"].as_str().and_then(cpu_millis),
                    memory_bytes: allocatable["memory"].as_str().and_then(parse_quantity),
                    pods: allocatable["pods"].as_str().and_then(parse_quantity),
                    subnet: spec["podCIDR"].as_str().map(str::to_owned),
                })
            }
            Self::Deployment => {
                let replicas = spec["replicas"].as_u64().unwrap_or(1);
                let surge = surge(&spec["strategy"]["rollingUpdate"]["maxSurge"], replicas);
                Some(Facts::Deployment { replicas, surge })
            }
            Self::ReplicaSet => Some(Facts::ReplicaSet {
                owner: controller_uid(object),
                replicas: spec["replicas"].as_u64().unwrap_or(1),
            }),
        }
    }
}

/// Parses a `resourceVersion`. Returns 0 if there is none.
pub(super) fn revision(version: &Value) -> u64 {
    version.as_str().and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Hashes an object without its kind and apiVersion, which the items of lists do not have.
fn fingerprint(object: &Value) -> u64 {
    let mut object = object.clone();
    if let Some(fields) = object.as_object_mut() {
        fields.remove("kind");
        fields.remove("apiVersion");
    }
    xxh3_64(object.to_string().as_bytes())
}

fn controller_uid(object: &Value) -> Option<String> {
    let owners = object["metadata"]["ownerReferences"].as_array()?;
    let owner = owners.iter().find(|owner| owner["controller"] == true)?;
    owner["uid"].as_str().map(str::to_owned)
}

fn sum_requests(spec: &Value, resource: &str, read: fn(&str) -> Option<u64>) -> u64 {
    let containers = spec["containers"].as_array().into_iter().flatten();
    containers.filter_map(|container| container["resources"]["requests"][resource].as_str().and_then(read)).sum()
}

/// Converts a `maxSurge`, which is a number or a percentage, into a number of Pods.
fn surge(text: &Value, replicas: u64) -> u64 {
    match (text.as_u64(), text.as_str()) {
        (Some(count), _) => count,
        (None, Some(percent)) => {
            let percent: u64 = percent.trim_end_matches('%').parse().unwrap_or(0);
            (replicas * percent).div_ceil(100)
        }
        // The default is a quarter.
        (None, None) => (replicas * 25).div_ceil(100),
    }
}

/// Parses a CPU quantity into thousandths, rounded up.
fn cpu_millis(text: &str) -> Option<u64> {
    match text.strip_suffix('m') {
        Some(millis) => millis.parse().ok(),
        None => parse_scaled(text, 1000),
    }
}

/// Parses a quantity of bytes, or one without a unit.
fn parse_quantity(text: &str) -> Option<u64> {
    const SUFFIXES: [(&str, u64); 9] = [
        ("Ki", 1 << 10),
        ("Mi", 1 << 20),
        ("Gi", 1 << 30),
        ("Ti", 1 << 40),
        ("k", 1_000),
        ("M", 1_000_000),
        ("G", 1_000_000_000),
        ("T", 1_000_000_000_000),
        ("", 1),
    ];
    SUFFIXES.iter().find_map(|(suffix, factor)| parse_scaled(text.strip_suffix(suffix)?, *factor))
}

/// Parses a decimal number and multiplies it by `factor`, rounding up.
fn parse_scaled(text: &str, factor: u64) -> Option<u64> {
    let (whole, part) = text.split_once('.').unwrap_or((text, "0"));
    let digits = u32::try_from(part.len()).ok()?;
    let part: u64 = part.parse().ok()?;
    let whole: u64 = whole.parse().ok()?;
    Some(whole.checked_mul(factor)? + (part * factor).div_ceil(10_u64.checked_pow(digits)?))
}

#[cfg(test)]
mod tests {
    use super::{Shape, cpu_millis, parse_quantity};
    use crate::history::Facts;
    use serde_json::json;

    /// Quantities in the formats of Kubernetes.
    #[test]
    fn quantities() {
        assert_eq!(["100m", "2", "0.5", "1.25"].map(cpu_millis), [100, 2000, 500, 1250].map(Some));
        assert_eq!(
            ["128Mi", "1Gi", "1k", "110", "1.5Gi"].map(parse_quantity),
            [Some(128 << 20), Some(1 << 30), Some(1000), Some(110), Some(3 << 29)]
        );
        assert_eq!(parse_quantity("much"), None);
    }

    /// An item of a list and the same object with its kind have the same hash, and another revision has another.
    #[test]
    fn equal_objects_have_equal_hashes() {
        let item = json!({"metadata": {"name": "a", "uid": "u", "resourceVersion": "7"}, "data": {"value": "v"}});
        let mut object = item.clone();
        object["kind"] = "ConfigMap".into();
        object["apiVersion"] = "v1".into();

        let seen = Shape::ConfigMap.seen(&item);
        assert_eq!(seen, Shape::ConfigMap.seen(&object));
        assert_eq!(seen.revision, 7);
        assert_eq!(seen.value, "v");

        object["metadata"]["resourceVersion"] = "8".into();
        assert_ne!(seen.print, Shape::ConfigMap.seen(&object).print);
    }

    /// The fields of a Pod and a Deployment that invariants need.
    #[test]
    fn facts_are_read() {
        let pod = json!({"metadata": {"name": "p", "namespace": "n", "annotations": {"quilt.sh/replaces": "old"},
            "ownerReferences": [{"uid": "x"}, {"uid": "rs", "controller": true}]},
            "spec": {"nodeName": "n1", "containers": [{"resources": {"requests": {"cpu": "100m", "memory": "1Mi"}}},
                {"resources": {"requests": {"cpu": "1"}}}]}, "status": {"phase": "Running"}});

        let seen = Shape::Pod.seen(&pod);
        assert_eq!(seen.name, "n/p");
        let expected = Facts::Pod {
            node: Some("n1".into()),
            cpu_millis: 1100,
            memory_bytes: 1 << 20,
            finished: false,
            terminating: false,
            owner: Some("rs".into()),
            replaces: Some("old".into()),
        };
        assert_eq!(seen.facts, Some(expected));

        let deployment = json!({"metadata": {"name": "d", "namespace": "n"},
            "spec": {"replicas": 5, "strategy": {"rollingUpdate": {"maxSurge": "25%"}}}});
        assert_eq!(Shape::Deployment.seen(&deployment).facts, Some(Facts::Deployment { replicas: 5, surge: 2 }));
    }
}
