//! Decides which pods are evicted, and words the message of each eviction as a kubelet does. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quilt_values::amounts::List;
use quilt_values::quantity::Quantity;
use serde_json::Value;

use crate::node::eviction::thresholds::{Resource, Shortage};
use crate::pod::Pod;
use crate::runtime::volumes::size_limit;
use crate::supervisor::volumes::cleaned_volume;

/// How much of one resource a pod uses.
#[derive(Debug, Clone, Default)]
pub(super) struct Consumption {
    /// The use of each container, by its name.
    pub(super) containers: BTreeMap<String, u64>,
    /// The use of each volume, by its name.
    pub(super) volumes: BTreeMap<String, u64>,
    /// The use of other files that containers can write, such as `/etc/hosts` and the termination messages.
    pub(super) files: u64,
}

impl Consumption {
    /// Whether this much disk space makes a difference to a replica on the same disk.
    pub(super) fn is_worth_freeing(&self) -> bool {
        self.total() >= 16 << 20
    }

    fn total(&self) -> u64 {
        self.containers.values().chain(self.volumes.values()).sum::<u64>() + self.files
    }
}

/// Whether a Pod may be evicted. Critical Pods may not. Nor may a Pod whose job is to delete the data of a
/// PersistentVolumeClaim: it frees disk space, and no controller would create it again.
pub(super) fn is_evictable(pod: &Pod) -> bool {
    !pod.is_critical() && cleaned_volume(pod).is_none()
}

fn amount(amounts: &BTreeMap<String, Value>, resource: Resource) -> Option<Quantity> {
    Quantity::from_value(amounts.get(resource.name())?).ok()
}

fn exceeds(used: u64, limit: Quantity) -> bool {
    used > limit.value().unsigned_abs()
}

/// Returns the rank of a pod. The lowest rank is evicted first. Pods that use more than they request come first. Ties
/// go to the lower priority, and then to the larger excess over the request.
pub(super) fn rank(pod: &Pod, used: &Consumption, resource: Resource) -> impl Ord + use<> {
    let request = List::Requests.with_overhead(&pod.object["spec"]).get(resource.name()).map_or(0, Quantity::value);
    let excess = i128::from(used.total()) - i128::from(request);
    (excess <= 0, pod.spec.priority, Reverse(excess))
}

/// Returns the message for a pod that is evicted because of a shortage on the node.
pub(super) fn pressure_message(pod: &Pod, used: &Consumption, shortage: Shortage) -> String {
    let Shortage { resource, minimum, available } = shortage;
    let name = resource.name();
    let minimum = resource.quantity(minimum);
    let available = resource.quantity(available);
    let mut message =
        format!("The node was low on resource: {name}. Threshold quantity: {minimum}, available: {available}. ");

    // Name containers only for memory and disk space, the only resources that they can request.
    if resource > Resource::Disk {
        return message;
    }

    for container in pod.spec.all_containers() {
        let request = amount(&container.resources.requests, resource).unwrap_or(Quantity::ZERO);
        let Some(&using) = used.containers.get(&container.name) else { continue };
        if exceeds(using, request) {
            let using = resource.quantity(using);
            let container = &container.name;
            message += &format!(
                "Container {container} was using {using}, request is {request}, has larger consumption of {name}. "
            );
        }
    }

    message
}

pub(super) fn has_disk_limit(pod: &Pod) -> bool {
    pod.spec.volumes.iter().any(|volume| size_limit(volume).is_some())
        || pod.spec.all_containers().any(|container| container.resources.limits.contains_key(Resource::Disk.name()))
}

/// The message for a pod that uses more of the disk than one of its limits allows.
pub(super) fn limit_message(pod: &Pod, used: &Consumption) -> Option<String> {
    for volume in &pod.spec.volumes {
        if let Some((used, limit)) = used.volumes.get(&volume.name).zip(size_limit(volume))
            && exceeds(*used, limit)
        {
            return Some(format!("Usage of EmptyDir volume \"{}\" exceeds the limit \"{limit}\". ", volume.name));
        }
    }

    let is_set = |limit: &Quantity| *limit > Quantity::ZERO;
    if let Some(limit) = List::Limits.with_overhead(&pod.object["spec"]).get(Resource::Disk.name()).filter(is_set)
        && exceeds(used.total(), limit)
    {
        return Some(format!("Pod ephemeral local storage usage exceeds the total limit of containers {limit}. "));
    }

    pod.spec.all_containers().find_map(|container| {
        let name = &container.name;
        let limit = amount(&container.resources.limits, Resource::Disk).filter(is_set)?;
        exceeds(*used.containers.get(name)?, limit)
            .then(|| format!("Container {name} exceeded its local ephemeral storage limit \"{limit}\". "))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(spec: &Value) -> Pod {
        Pod::parse(&json!({"metadata": {"namespace": "default", "name": "web", "uid": "u-1"}, "spec": spec})).unwrap()
    }

    fn requesting(memory: &str, priority: i32) -> Pod {
        pod(
            &json!({"priority": priority, "containers": [{"name": "a", "resources": {"requests": {"memory": memory}}}]}),
        )
    }

    fn using(a: u64, b: u64, volume: u64) -> Consumption {
        Consumption {
            containers: [("a".into(), a), ("b".into(), b)].into(),
            volumes: [("v".into(), volume)].into(),
            files: 0,
        }
    }

    #[test]
    fn pods_are_ranked_by_excess_then_priority_then_amount() {
        // Each pod's request, priority and usage, in the order of eviction.
        let pods = [("0", -1, 1), ("0", 0, 50), ("100", 0, 120), ("0", 7, 900), ("100", -1, 100), ("500", 0, 400)];
        let ranks = pods.map(|(request, priority, used)| {
            rank(&requesting(request, priority), &using(used, 0, 0), Resource::Memory)
        });

        assert!(ranks.is_sorted_by(|first, second| first < second));
        assert!(is_evictable(&requesting("0", 1_000_000_000)));
        assert!(!is_evictable(&requesting("0", 2_000_000_000)));
    }

    #[test]
    fn the_message_names_the_shortage_and_the_containers() {
        let shortage = Shortage { resource: Resource::Memory, minimum: 100 << 20, available: 3 << 10 };
        let message = |used| pressure_message(&requesting("1Mi", 0), &using(used, 0, 0), shortage);

        let summary = "The node was low on resource: memory. Threshold quantity: 100Mi, available: 3Ki. ";
        assert_eq!(message(1 << 20), summary);

        let container = "Container a was using 2Mi, request is 1Mi, has larger consumption of memory. ";
        assert_eq!(message(2 << 20), [summary, container].concat());
    }

    #[test]
    fn each_limit_of_the_disk_has_its_message() {
        let container = |name: &str| json!({"name": name, "resources": {"limits": {"ephemeral-storage": "1k"}}});
        let volumes = json!([{"name": "v", "emptyDir": {"sizeLimit": "500"}}]);
        let limited = pod(&json!({"containers": [container("a"), container("b")], "volumes": volumes}));

        assert!(has_disk_limit(&limited));
        assert!(!has_disk_limit(&requesting("1", 0)));

        for (used, expected) in [
            (using(1000, 500, 500), None),
            (using(0, 0, 501), Some("Usage of EmptyDir volume \"v\" exceeds the limit \"500\". ")),
            (
                using(900, 900, 201),
                Some("Pod ephemeral local storage usage exceeds the total limit of containers 2k. "),
            ),
            (using(0, 1001, 0), Some("Container b exceeded its local ephemeral storage limit \"1k\". ")),
        ] {
            assert_eq!(limit_message(&limited, &used).as_deref(), expected);
        }
    }
}
