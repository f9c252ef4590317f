//! Objects that describe the API itself: its groups as APIServices, and the mandatory objects of flow control.

use quilt_values::field;
use serde_json::{Value, json};

use super::SystemObject;

pub const API_SERVICES: (&str, &str) = ("apiregistration.k8s.io", "apiservices");
/// Label of the APIServices that the control plane maintains itself: `onstart` for built-in groups, `true` for custom
/// ones.
pub const AUTOMANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";
const METRICS: &str = "v1beta1.metrics.k8s.io";
const FLOW_CONTROL: &str = "flowcontrol.apiserver.k8s.io";

/// The name of each built-in APIService, with the priorities of its group and its version.
const BUILT_IN: &[(&str, i64, i64)] = &[
    ("v1.", 18000, 1),
    ("v1.admissionregistration.k8s.io", 16700, 15),
    ("v1.apiextensions.k8s.io", 16700, 15),
    ("v1.apps", 17800, 15),
    ("v1.authentication.k8s.io", 17700, 15),
    ("v1.authorization.k8s.io", 17600, 15),
    ("v1.autoscaling", 17500, 15),
    ("v1.batch", 17400, 15),
    ("v1.certificates.k8s.io", 17300, 15),
    ("v1.coordination.k8s.io", 16500, 15),
    ("v1.discovery.k8s.io", 16200, 15),
    ("v1.events.k8s.io", 17750, 15),
    ("v1.flowcontrol.apiserver.k8s.io", 16100, 21),
    ("v1.networking.k8s.io", 17200, 15),
    ("v1.node.k8s.io", 16300, 15),
    ("v1.policy", 17100, 15),
    ("v1.rbac.authorization.k8s.io", 17000, 15),
    ("v1.resource.k8s.io", 16200, 21),
    ("v1.scheduling.k8s.io", 16600, 15),
    ("v1.storage.k8s.io", 16800, 15),
    ("v2.autoscaling", 17500, 30),
    ("v1.quilt.sh", 16000, 15),
    // The priorities are those of metrics-server, so that applying its APIService causes no conflict.
    (METRICS, 100, 100),
];

/// Returns the APIService `VERSION.GROUP` of a group that the control plane serves itself, without an extension API
/// server.
fn local_api_service(name: &str, automanaged: &str, group_priority: i64, version_priority: i64) -> Value {
    let (version, group) = name.split_once('.').unwrap_or_default();
    let mut object = json!({
        "spec": {"version": version, "groupPriorityMinimum": group_priority, "versionPriority": version_priority},
        "status": {"conditions": [
            {"type": "Available", "status": "True", "reason": "Local", "message": "Local APIServices are always available"},
        ]},
    });

    if !group.is_empty() {
        field::set(&mut object, &["spec", "group"], group);
    }
    if name != METRICS {
        field::set(&mut object, &["metadata", "labels", AUTOMANAGED], automanaged);
    }
    object
}

/// Returns the APIService of one version of a group of custom resources. `own` is its metadata: the name, uid and time
/// of creation.
#[must_use]
pub fn custom_api_service(own: &Value) -> Value {
    super::identify(local_api_service(field::text_or_empty(own, &["name"]), "true", 1000, 100), own, "")
}

/// Whether this stored object is the built-in APIService for metrics, which names no Service. An installation of
/// metrics-server replaces that placeholder with its own APIService.
#[must_use]
pub fn is_placeholder(group: &str, resource: &str, name: &str, stored: &[u8]) -> bool {
    let is_local = |object: Value| field::get(&object, &["spec", "service"]).is_none();
    name == METRICS && (group, resource) == API_SERVICES && serde_json::from_slice(stored).is_ok_and(is_local)
}

/// Returns a FlowSchema for all requests of `groups`, and the priority level of the same name.
fn flow(name: &'static str, groups: &[&str], mut schema: Value, level: &Value) -> [SystemObject; 2] {
    let metadata = json!({"generation": 1, "annotations": {"apf.kubernetes.io/autoupdate-spec": "true"}});
    let subjects: Value = groups.iter().map(|group| json!({"kind": "Group", "group": {"name": group}})).collect();
    let rule = json!({
        "subjects": subjects, "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
        "resourceRules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "clusterScope": true, "namespaces": ["*"]}],
    });
    field::set(&mut schema, &["rules"], vec![rule]);
    field::set(&mut schema, &["priorityLevelConfiguration", "name"], name);

    let message =
        format!("This FlowSchema references the PriorityLevelConfiguration object named {name:?} and it exists");
    let status =
        json!({"conditions": [{"type": "Dangling", "status": "False", "reason": "Found", "message": message}]});

    [
        ("flowschemas", json!({"metadata": metadata, "spec": schema, "status": status})),
        ("prioritylevelconfigurations", json!({"metadata": metadata, "spec": level, "status": {}})),
    ]
    .map(|(resource, content)| SystemObject::new(FLOW_CONTROL, resource, name, content))
}

pub(super) fn all() -> impl Iterator<Item = SystemObject> {
    let services = BUILT_IN.iter().map(|(name, group, version)| {
        SystemObject::new(API_SERVICES.0, API_SERVICES.1, name, local_api_service(name, "onstart", *group, *version))
    });

    let exempt = flow(
        "exempt",
        &["system:masters"],
        json!({"matchingPrecedence": 1}),
        &json!({"type": "Exempt", "exempt": {"nominalConcurrencyShares": 0, "lendablePercent": 0}}),
    );

    let limited = json!({"nominalConcurrencyShares": 5, "limitResponse": {"type": "Reject"}, "lendablePercent": 0});
    let catch_all = flow(
        "catch-all",
        &["system:unauthenticated", "system:authenticated"],
        json!({"matchingPrecedence": 10000, "distinguisherMethod": {"type": "ByUser"}}),
        &json!({"type": "Limited", "limited": limited}),
    );

    services.chain(exempt).chain(catch_all)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_group_and_version_has_an_api_service() {
        let served = crate::kinds::registry::registry().group_versions().into_iter();
        // Skip the group of APIServices itself, which has no APIService in Kubernetes either.
        let served = served.filter(|(group, _)| *group != API_SERVICES.0);
        let served: BTreeSet<String> = served.map(|(group, version)| format!("{version}.{group}")).collect();
        assert_eq!(BUILT_IN.iter().map(|(name, ..)| (*name).to_owned()).collect::<BTreeSet<_>>(), served);
    }
}
