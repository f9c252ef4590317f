//! The requests and limits of a Pod, which may change while it runs.

use std::collections::BTreeMap;

use quilt_values::field;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Container, Pod};

/// Amounts by resource, as Kubernetes quantities.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Resources {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) limits: BTreeMap<String, Value>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) requests: BTreeMap<String, Value>,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ResizePolicy {
    resource_name: String,
    restart_policy: String,
}

/// The requests and limits that determine the cgroup of a container: its own, and those of its Pod as a whole.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub(crate) struct Sizing {
    pub(crate) own: Resources,
    pod: Resources,
}

impl Sizing {
    /// Whether the change from `self` to `now` affects a resource for which the container's `resizePolicy` demands a
    /// restart.
    pub(crate) fn needs_restart(&self, now: &Self, container: &Container) -> bool {
        let mut policies = container.resize_policy.iter().filter(|policy| policy.restart_policy == "RestartContainer");
        policies.any(|policy| self.list_amounts(&policy.resource_name) != now.list_amounts(&policy.resource_name))
    }

    /// Returns the request and the effective limit for a resource.
    fn list_amounts(&self, resource: &str) -> [Option<&Value>; 2] {
        [self.own.requests.get(resource), self.own.limits.get(resource).or_else(|| self.pod.limits.get(resource))]
    }
}

impl Pod {
    pub(crate) fn sizing_of(&self, container: &str) -> Sizing {
        let own = self.spec.find_container(container).map(|container| container.resources.clone());
        Sizing { own: own.unwrap_or_default(), pod: self.spec.resources.clone() }
    }

    pub(crate) fn has_resources_of(&self, other: &Self) -> bool {
        let mut pairs = self.spec.all_containers().zip(other.spec.all_containers());
        self.spec.resources == other.spec.resources && pairs.all(|(own, other)| own.resources == other.resources)
    }

    /// Returns this Pod with the requests and limits of `before`, and with all its other changes.
    pub(crate) fn with_resources_of(&self, before: &Self) -> Self {
        let mut pod = self.clone();
        let earlier = &before.object["spec"];

        pod.spec.resources.clone_from(&before.spec.resources);
        let containers = pod.spec.init_containers.iter_mut().chain(&mut pod.spec.containers);
        for (own, old) in containers.zip(before.spec.all_containers()) {
            own.resources.clone_from(&old.resources);
        }

        let keep = |holder: &mut Value, old: &Value| {
            field::set_or_remove(holder, &["resources"], old.get("resources").cloned());
        };
        keep(&mut pod.object["spec"], earlier);
        for list in ["initContainers", "containers"] {
            let containers = field::items_mut(&mut pod.object, &["spec", list]).iter_mut();
            for (own, old) in containers.zip(field::items(earlier, &[list])) {
                keep(own, old);
            }
        }

        pod
    }
}
