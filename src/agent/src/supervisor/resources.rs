//! The value of a `resourceFieldRef`: an amount of a container's limits or requests.

use quilt_values::quantity::Quantity;
use serde_json::Value;

use crate::pod::{Container, Pod, ResourceFieldRef};

/// Returns the amount that `reference` names, in units of its divisor. `own` is the container that is meant if
/// `reference` names none.
///
/// As in Kubernetes, a limit that is not set defaults to the Pod's limit, and then to the node's allocatable amount. A
/// request that is not set is 0. Fractions are rounded up.
pub(super) fn resource_field(
    pod: &Pod,
    own: Option<&Container>,
    reference: &ResourceFieldRef,
    allocatable: &Value,
) -> Result<String, String> {
    let mut containers = pod.spec.all_containers();
    let container = match reference.container_name.as_str() {
        "" => own,
        name => containers.find(|container| container.name == name),
    };
    let container = container.ok_or_else(|| format!("container \"{}\" not found", reference.container_name))?;

    let (amounts, shared, resource) = match reference.resource.split_once('.') {
        Some(("limits", resource)) => {
            let shared = pod.spec.resources.limits.get(resource).or_else(|| allocatable.get(resource));
            (&container.resources.limits, shared, resource)
        }
        Some(("requests", resource)) => (&container.resources.requests, None, resource),
        _ => (&container.resources.limits, None, ""),
    };
    if !matches!(resource, "cpu" | "memory" | "ephemeral-storage") && !resource.starts_with("hugepages-") {
        return Err(format!("resource \"{}\" is not supported", reference.resource));
    }

    let parse = |value: &Value| Quantity::from_value(value).map(Quantity::nano).map_err(|error| error.to_string());
    let amount = amounts.get(resource).or(shared).map_or(Ok(0), parse)?;
    let divisor = reference.divisor.as_ref().map_or(Ok(0), parse)?;
    let divisor = if divisor > 0 { divisor } else { Quantity::milli(1000).nano() };
    Ok((amount.max(0) + divisor - 1).div_euclid(divisor).to_string())
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::json;

    use super::*;

    #[test]
    fn amounts_are_those_of_kubernetes() {
        let pod = Pod::parse(&json!({
            "metadata": {"namespace": "default", "name": "web", "uid": "u-1"},
            "spec": {"containers": [
                {"name": "a", "resources": {"limits": {"memory": "1Gi", "cpu": "1500m"}, "requests": {"cpu": "250m"}}},
                {"name": "b"},
            ]},
        }))
        .expect("a pod");
        let capacity = json!({"cpu": "8", "memory": "2048Ki"});
        let value = |reference: &Value| {
            let reference = ResourceFieldRef::deserialize(reference).expect("a reference");
            resource_field(&pod, pod.spec.containers.first(), &reference, &capacity)
        };

        for (reference, expected) in [
            (json!({"resource": "limits.memory", "divisor": "0"}), "1073741824"),
            (json!({"resource": "limits.memory", "divisor": "1Mi"}), "1024"),
            (json!({"resource": "limits.memory", "divisor": "1M"}), "1074"),
            (json!({"resource": "limits.cpu"}), "2"),
            (json!({"resource": "limits.cpu", "divisor": "1m"}), "1500"),
            (json!({"resource": "requests.cpu", "divisor": "1m"}), "250"),
            (json!({"resource": "requests.memory"}), "0"),
            (json!({"resource": "limits.cpu", "containerName": "b"}), "8"),
            (json!({"resource": "limits.memory", "containerName": "b"}), "2097152"),
            (json!({"resource": "limits.hugepages-2Mi"}), "0"),
        ] {
            assert_eq!(value(&reference).as_deref(), Ok(expected), "{reference}");
        }

        for reference in [json!({"resource": "limits.pods"}), json!({"resource": "cpu"}), json!({"containerName": "c"})]
        {
            assert!(value(&reference).is_err(), "{reference}");
        }
    }
}
