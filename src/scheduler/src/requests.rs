//! [`Requests`] computes the resources that a Pod requests, from its containers and its Pod-level resources.
//!
//! [`quilt_values::amounts::List`] implements the same rule for quotas. This copy works on integers and on the few
//! fields that the scheduler parses of every Pod. A property test checks that both agree.

use std::collections::BTreeMap;

use quilt_values::amounts::is_pod_level;
use serde::Deserialize;
use serde_json::Value;

use crate::resources::{Footprint, Resources};

/// The amounts that the scoring of nodes assumes for a container that requests no CPU or no memory: a tenth of a CPU,
/// and 200 MiB.
const UNREQUESTED: Footprint = Footprint { cpu: 100, memory: 200 << 20 };

pub(crate) struct Requests<'a> {
    pub(crate) containers: &'a [RawContainer],
    pub(crate) init_containers: &'a [RawContainer],
    /// Resources of the Pod as a whole.
    pub(crate) pod: Option<&'a RawResources>,
    pub(crate) overhead: Option<&'a BTreeMap<String, Value>>,
}

impl RawContainer {
    /// Whether this init container keeps running.
    pub(crate) fn is_sidecar(&self) -> bool {
        self.restart_policy.as_deref() == Some("Always")
    }
}

impl Requests<'_> {
    /// Returns what the Pod requests: the sum of the containers that run at the same time, or the largest init
    /// container if that is more.
    ///
    /// Sidecars, which are init containers that keep running, are added both to the main containers and to each later
    /// init container. A Pod-level request replaces the containers' total for its resource. The Pod's overhead is added
    /// last.
    pub(crate) fn total(&self) -> Resources {
        self.sum(|container| container.resources.as_ref().map(RawResources::requested).unwrap_or_default())
    }

    /// Returns the total requests, taking an in-place resize into account. What the node has `allocated` to the Pod or
    /// its containers stays taken until the node reports otherwise, and a resize that `is_infeasible` takes nothing
    /// more.
    pub(crate) fn total_with(&self, allocated: Option<&BTreeMap<String, Value>>, is_infeasible: bool) -> Resources {
        let mut taken = self.sum(|container| match (&container.allocated, &container.resources) {
            (Some(allocated), _) => Resources::read(allocated),
            (None, resources) => resources.as_ref().map(RawResources::requested).unwrap_or_default(),
        });
        taken.put_all(&allocated.map(Resources::read).unwrap_or_default());
        if !is_infeasible {
            taken.at_least(&self.total());
        }
        taken
    }

    /// Returns the CPU and memory that the scoring of nodes counts for the Pod.
    pub(crate) fn footprint(&self) -> Footprint {
        let sum = self.sum(|container| {
            let mut requested = container.resources.as_ref().map(RawResources::requested).unwrap_or_default();
            for (resource, least) in [("cpu", UNREQUESTED.cpu), ("memory", UNREQUESTED.memory)] {
                if requested.get(resource).is_none() {
                    requested.set(resource, least);
                }
            }
            requested
        });

        let amount = |resource| sum.get(resource).unwrap_or_default();
        Footprint { cpu: amount("cpu"), memory: amount("memory") }
    }

    /// Adds up the requests of the containers, which `requests_of` returns, by the rule of [`Requests::total`], and
    /// adds the overhead.
    fn sum(&self, requests_of: impl Fn(&RawContainer) -> Resources) -> Resources {
        let mut running = Resources::default();
        for container in self.containers {
            running.add(&requests_of(container));
        }

        let mut sidecars = Resources::default();
        let mut largest = Resources::default();
        for container in self.init_containers {
            let mut together = sidecars.clone();
            together.add(&requests_of(container));
            largest.at_least(&together);
            if container.is_sidecar() {
                sidecars = together;
            }
        }
        running.add(&sidecars);
        running.at_least(&largest);

        if let Some(pod) = self.pod {
            self.apply_pod_level(&mut running, pod);
        }
        if let Some(overhead) = self.overhead {
            running.add(&Resources::read(overhead));
        }
        running
    }

    /// Replaces the containers' requests in `sum` with the Pod-level requests. A Pod-level limit counts as the request
    /// if neither the Pod nor a container requests that resource.
    fn apply_pod_level(&self, sum: &mut Resources, pod: &RawResources) {
        let read = |map: &Option<BTreeMap<String, Value>>| map.as_ref().map(Resources::read).unwrap_or_default();
        let mut replaced = read(&pod.limits);
        let is_requested = |resource: &str| {
            let containers = self.containers.iter().chain(self.init_containers);
            containers
                .filter_map(|one| one.resources.as_ref())
                .any(|resources| resources.requested().get(resource).is_some())
        };

        replaced.retain(|resource| !is_requested(resource));
        replaced.put_all(&read(&pod.requests));
        replaced.retain(is_pod_level);
        sum.put_all(&replaced);
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RawContainer {
    pub(crate) image: Option<String>,
    resources: Option<RawResources>,
    pub(crate) ports: Option<Vec<RawPort>>,
    restart_policy: Option<String>,
    allocated: Option<BTreeMap<String, Value>>,
}

#[derive(Deserialize)]
pub(crate) struct RawResources {
    requests: Option<BTreeMap<String, Value>>,
    limits: Option<BTreeMap<String, Value>>,
}

impl RawResources {
    /// Returns the requests. A limit without a request counts as the request.
    fn requested(&self) -> Resources {
        let mut requested = self.limits.as_ref().map(Resources::read).unwrap_or_default();
        requested.put_all(&self.requests.as_ref().map(Resources::read).unwrap_or_default());
        requested
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RawPort {
    pub(crate) host_port: Option<i64>,
    #[serde(rename = "hostIP")]
    pub(crate) host_ip: Option<String>,
    pub(crate) protocol: Option<String>,
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;
    use proptest::sample::select;
    use quilt_objects::kinds::registry::registry;
    use quilt_objects::rules::hooks;
    use quilt_values::amounts::List;
    use serde_json::{from_value, json};

    use super::*;

    fn amounts() -> impl Strategy<Value = BTreeMap<&'static str, &'static str>> {
        let names = select(&["cpu", "memory", "hugepages-2Mi", "example.com/gpu"]);
        btree_map(names, select(&["0", "1", "3", "2Ki"]), 0..3)
    }

    fn resources() -> impl Strategy<Value = Value> {
        (amounts(), amounts()).prop_map(|(requests, limits)| json!({"requests": requests, "limits": limits}))
    }

    fn containers() -> impl Strategy<Value = Vec<Value>> {
        let container = |(resources, policy)| json!({"resources": resources, "restartPolicy": policy});
        vec((resources(), select(&[None, Some("Always")])).prop_map(container), 0..4)
    }

    proptest! {
        /// The scheduler reserves the same amounts that a ResourceQuota charges for the Pod once its defaults are
        /// filled in.
        #[test]
        fn requests_are_those_of_the_object_model(
            main in containers(), init in containers(), own in resources(), overhead in amounts(),
        ) {
            let mut pod =
                json!({"spec": {"containers": main, "initContainers": init, "resources": own, "overhead": overhead}});
            let raw = |containers| from_value::<Vec<RawContainer>>(Value::Array(containers)).expect("containers");
            let total = Requests {
                containers: &raw(main),
                init_containers: &raw(init),
                pod: Some(&from_value(own).expect("resources")),
                overhead: Some(&from_value(json!(overhead)).expect("amounts")),
            }
            .total();
            (hooks::for_kind(registry().kind("", "v1", "Pod").expect("a kind")).defaults)(&mut pod);
            let expected = List::Requests.with_overhead(&pod["spec"]).to_value();
            prop_assert_eq!(total, Resources::read(&from_value(expected).expect("amounts")));
        }
    }
}
