//! Validation tests that a comparison with Kubernetes' answers cannot cover: objects stored by earlier releases of
//! quiltd, and feature level 1.
//!
//! The *feature level* is a replicated number that rises once all control-plane replicas support the next level. Higher
//! levels add validation rules.

use serde_json::{Value, json};

use super::{kind, with};
use crate::kinds::split_api_version;
use crate::rules::validate::{Rules, check, check_status};

/// Returns objects that feature level 1 accepts, each with the field for which level 2 refuses it.
fn list_outdated() -> Vec<(&'static str, &'static str, Value, &'static str)> {
    const RBAC: &str = "rbac.authorization.k8s.io/v1";
    let target = json!({"kind": "Deployment", "name": "d"});
    vec![
        ("v1", "ConfigMap", json!({"metadata": {"finalizers": ["keep"]}}), "metadata.finalizers[0]"),
        ("v1", "Event", json!({"involvedObject": {"namespace": "other"}}), "involvedObject.namespace"),
        ("v1", "Node", json!({"status": {"capacity": {"pods": "1500m"}}}), "status.capacity.pods"),
        ("v1", "Secret", json!({"type": "kubernetes.io/dockercfg", "data": {".dockercfg": ""}}), "data[.dockercfg]"),
        (
            "v1",
            "LimitRange",
            json!({"spec": {"limits": [{"type": "Pod", "max": {"a": "1"}}]}}),
            "spec.limits[0].max[a]",
        ),
        ("v1", "ResourceQuota", json!({"spec": {"hard": {"a.b/c": "500m"}}}), "spec.hard[a.b/c]"),
        (
            "v1",
            "ResourceQuota",
            json!({"spec": {"hard": {"ephemeral-storage": "1"}, "scopes": ["Terminating"]}}),
            "spec.scopes",
        ),
        (RBAC, "Role", json!({"rules": [{"verbs": ["get"], "resources": ["pods"]}]}), "rules[0].apiGroups"),
        (RBAC, "RoleBinding", json!({"roleRef": {"kind": "Group", "name": "a"}}), "roleRef.kind"),
        ("policy/v1", "PodDisruptionBudget", json!({"spec": {"minAvailable": "200%"}}), "spec.minAvailable"),
        (
            "autoscaling/v1",
            "HorizontalPodAutoscaler",
            json!({"spec": {"maxReplicas": 2, "scaleTargetRef": target}}),
            "spec.scaleTargetRef.apiVersion",
        ),
        (
            "admissionregistration.k8s.io/v1",
            "ValidatingWebhookConfiguration",
            json!({"webhooks": [{"name": "short"}]}),
            "webhooks[0].name",
        ),
        ("resource.k8s.io/v1", "ResourceSlice", json!({"spec": {}}), "spec.driver"),
    ]
}

#[test]
fn objects_of_level_one_stay_changeable_and_deletable() {
    for (api_version, name, object, field) in list_outdated() {
        let (group, version) = split_api_version(api_version);
        let kind = kind(group, version, name);
        let mut object = with(&object, "/metadata/name", json!("a"));
        if kind.is_namespaced() {
            object = with(&object, "/metadata/namespace", json!("d"));
        }

        assert_eq!(check(kind, &object, None, Rules::LEVEL_1).errors, [], "{name}");
        let refused = check(kind, &object, None, Rules::LATEST).errors;
        assert_eq!(refused.first().map(|error| error.field.as_str()), Some(field), "{name}");

        let labelled = with(&object, "/metadata/labels", json!({"a": "b"}));
        assert_eq!(check(kind, &labelled, Some(&object), Rules::LATEST).errors, [], "{name}");
        assert_eq!(check_status(kind, &labelled, &object, Rules::LATEST).errors, [], "{name}");

        let deleting = with(&object, "/metadata/deletionTimestamp", json!("2026-01-01T00:00:00Z"));
        let held = with(&deleting, "/metadata/finalizers", json!(["keep", "example.com/keep"]));
        let released = with(&held, "/metadata/finalizers", json!(["keep"]));
        assert_eq!(check(kind, &released, Some(&held), Rules::LATEST).errors, [], "{name}");
    }
}

#[test]
fn level_one_keeps_its_refusals() {
    for (group, name, spec, field) in [
        ("coordination.k8s.io", "Lease", json!({"leaseDurationSeconds": 0}), "spec.leaseDurationSeconds"),
        ("", "ResourceQuota", json!({"hard": {"count/pods": "500m"}}), "spec.hard[count/pods]"),
        ("", "ResourceQuota", json!({"scopes": ["BestEffort", "NotBestEffort"]}), "spec.scopes"),
        ("", "LimitRange", json!({"limits": [{"type": "Pod"}, {"type": "Pod"}]}), "spec.limits[1].type"),
    ] {
        let object = json!({"metadata": {"name": "a", "namespace": "d"}, "spec": spec});
        let errors = check(kind(group, "v1", name), &object, None, Rules::LEVEL_1).errors;
        assert_eq!(errors.iter().map(|error| error.field.as_str()).collect::<Vec<_>>(), [field]);
    }
}
