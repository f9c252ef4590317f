//! Translates requests and limits into the settings of cgroups, with a kubelet's formulas.

use quilt_values::amounts::quality_of_service;
use quilt_values::amounts::{Amounts, List};
use quilt_values::quantity::Quantity;
use serde_json::Value;

use crate::pod::Pod;
use crate::runtime::cri::api;

/// The period of a CPU quota, in microseconds.
pub(super) const CPU_PERIOD: i64 = 100_000;
/// The priority of the class `system-node-critical`.
const NODE_CRITICAL_PRIORITY: i32 = 2_000_001_000;
const GUARANTEED_OOM_SCORE: i64 = -997;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CgroupLimits {
    pub(super) cpu_shares: i64,
    /// The microseconds of CPU time in each [`CPU_PERIOD`].
    pub(super) cpu_quota: Option<i64>,
    pub(super) memory_bytes: Option<i64>,
}

impl CgroupLimits {
    pub(super) fn new(cpu_request: Quantity, cpu_limit: Option<Quantity>, memory: Option<Quantity>) -> Self {
        let quota = |cpu: Quantity| cpu.milli_value().saturating_mul(CPU_PERIOD / 1000).max(1000);
        Self {
            cpu_shares: (cpu_request.milli_value().saturating_mul(1024) / 1000).clamp(2, 262_144),
            cpu_quota: cpu_limit.map(quota),
            memory_bytes: memory.map(Quantity::value),
        }
    }

    /// Converts the shares of cgroup v1 to the weight of cgroup v2.
    pub(super) fn cpu_weight(self) -> i64 {
        1 + (self.cpu_shares - 2) * 9999 / 262_142
    }
}

/// Returns the amount of a resource. Zero counts as not set.
fn amount(amounts: &Amounts, resource: &str) -> Option<Quantity> {
    amounts.get(resource).filter(|amount| amount.nano() > 0)
}

fn containers(spec: &Value) -> impl Iterator<Item = &Value> {
    ["initContainers", "containers"].into_iter().filter_map(|list| spec[list].as_array()).flatten()
}

/// Returns the limits for the cgroup of a pod. A Pod has a limit if it sets one itself, or if all of its containers do.
pub(super) fn for_pod(pod: &Pod) -> CgroupLimits {
    let spec = &pod.object["spec"];
    let limit = |resource| {
        let is_set = |holder: &Value| amount(&List::Limits.of(holder), resource).is_some();
        let is_limited = is_set(spec) || containers(spec).all(is_set);
        if is_limited { amount(&List::Limits.with_overhead(spec), resource) } else { None }
    };

    let request = amount(&List::Requests.with_overhead(spec), "cpu").unwrap_or(Quantity::ZERO);
    CgroupLimits::new(request, limit("cpu"), limit("memory"))
}

/// Returns the cgroup settings of a container. `memory_bytes` is the memory of the node.
pub(super) fn for_container(pod: &Pod, container: &str, memory_bytes: i64) -> api::LinuxContainerResources {
    let spec = &pod.object["spec"];
    // An ephemeral container has no resources.
    let own = containers(spec).find(|own| own["name"] == container).unwrap_or(&Value::Null);

    let limit = |resource| [own, spec].into_iter().find_map(|holder| amount(&List::Limits.of(holder), resource));
    let request = |resource| List::Requests.of(own).get(resource).or_else(|| List::Limits.of(own).get(resource));
    let cpu = request("cpu").or_else(|| limit("cpu")).unwrap_or(Quantity::ZERO);
    let limits = CgroupLimits::new(cpu, limit("cpu"), limit("memory"));

    // For the OOM score, the memory that the Pod requests beyond its containers is split evenly among them.
    let [of_pod, of_all] = [List::Requests.at_pod_level(spec), List::Requests.of_containers(spec)];
    let rest =
        of_pod.get("memory").map_or(0, |all| all.minus(of_all.get("memory").unwrap_or(Quantity::ZERO)).value().max(0));
    let share = rest / i64::try_from(containers(spec).count().max(1)).unwrap_or(1);

    api::LinuxContainerResources {
        cpu_period: CPU_PERIOD,
        cpu_quota: limits.cpu_quota.unwrap_or(0),
        cpu_shares: limits.cpu_shares,
        memory_limit_in_bytes: limits.memory_bytes.unwrap_or(0),
        oom_score_adj: oom_score(pod, request("memory").map_or(0, Quantity::value).saturating_add(share), memory_bytes),
        ..api::LinuxContainerResources::default()
    }
}

/// Returns the `oom_score_adj` of a container. The kernel kills BestEffort pods first and Guaranteed pods last. In
/// between, it starts with the smallest requests.
fn oom_score(pod: &Pod, request_bytes: i64, memory_bytes: i64) -> i64 {
    match quality_of_service(&pod.object) {
        _ if pod.spec.priority >= NODE_CRITICAL_PRIORITY => GUARANTEED_OOM_SCORE,
        "Guaranteed" => GUARANTEED_OOM_SCORE,
        "BestEffort" => 1000,
        _ => (1000 - request_bytes.saturating_mul(1000) / memory_bytes.max(1)).clamp(1000 + GUARANTEED_OOM_SCORE, 999),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::runtime::cri::config::tests::pod;

    const MI: i64 = 1024 * 1024;

    #[test]
    fn containers_get_the_values_of_a_kubelet() {
        let both = json!({"cpu": "250m", "memory": "64Mi"});
        for (resources, of_pod, expected) in [
            (json!({}), json!({}), [2, 0, 0, 1000]),
            (json!({"requests": both, "limits": both}), json!({}), [256, 25_000, 64 * MI, -997]),
            (json!({"requests": both}), json!({}), [256, 0, 0, 938]),
            (json!({"requests": both}), json!({"limits": {"cpu": "2"}}), [256, 200_000, 0, 938]),
            (json!({"limits": {"cpu": "1m"}}), json!({}), [2, 1000, 0, 999]),
            (json!({"requests": {"cpu": "1E", "memory": "1Ei"}}), json!({}), [262_144, 0, 0, 3]),
        ] {
            let pod = pod(&json!({"resources": of_pod, "containers": [{"name": "a", "resources": resources}]}));
            let got = for_container(&pod, &pod.spec.containers[0].name, 1024 * MI);
            let got = [got.cpu_shares, got.cpu_quota, got.memory_limit_in_bytes, got.oom_score_adj];
            assert_eq!(got, expected, "{resources}");
        }
    }

    #[test]
    fn a_pod_is_limited_if_all_containers_are() {
        let amounts = json!({"cpu": "1", "memory": "8Mi"});
        let limited = json!({"name": "a", "resources": {"requests": amounts, "limits": amounts}});
        let free = json!({"name": "b"});
        for (spec, expected) in [
            (json!({}), (2, None, None)),
            (json!({"containers": [limited, limited]}), (2048, Some(200_000), Some(16 * MI))),
            (json!({"containers": [limited], "initContainers": [limited]}), (1024, Some(100_000), Some(8 * MI))),
            (json!({"containers": [limited], "initContainers": [free]}), (1024, None, None)),
            (json!({"containers": [free], "resources": {"limits": amounts}}), (1024, Some(100_000), Some(8 * MI))),
        ] {
            let limits = for_pod(&pod(&spec));
            assert_eq!((limits.cpu_shares, limits.cpu_quota, limits.memory_bytes), expected, "{spec}");
        }
    }
}
