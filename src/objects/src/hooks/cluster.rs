//! Defaults of policies, autoscalers, role bindings, webhooks and resource definitions.

use serde_json::{Value, json};

use crate::place;

const RBAC: &str = "rbac.authorization.k8s.io";

pub(super) fn network_policy_defaults(object: &mut Value) {
    let Some(spec) = place::get_mut(object, &["spec"]) else { return };
    for direction in ["ingress", "egress"] {
        for rule in place::items_mut(spec, &[direction]) {
            for port in place::items_mut(rule, &["ports"]) {
                place::fill(port, "protocol", "TCP");
            }
        }
    }
    if place::items(spec, &["policyTypes"]).is_empty() {
        let egress = !place::items(spec, &["egress"]).is_empty();
        let types = if egress { json!(["Ingress", "Egress"]) } else { json!(["Ingress"]) };
        place::set(spec, &["policyTypes"], types);
    }
}

pub(super) fn csi_driver_defaults(object: &mut Value) {
    let Some(spec) = place::get_mut(object, &["spec"]) else { return };
    place::fill(spec, "attachRequired", true);
    for flag in ["podInfoOnMount", "storageCapacity", "requiresRepublish", "seLinuxMount"] {
        place::fill(spec, flag, false);
    }
    place::fill(spec, "fsGroupPolicy", "ReadWriteOnceWithFSType");
    if place::items(spec, &["volumeLifecycleModes"]).is_empty() {
        place::set(spec, &["volumeLifecycleModes"], json!(["Persistent"]));
    }
}

/// Both versions. `v2` has a list of metrics, which defaults to 80 % CPU utilization.
pub(super) fn autoscaler_defaults(object: &mut Value) {
    let is_v1 = place::text(object, &["apiVersion"]) == Some("autoscaling/v1");
    let Some(spec) = place::get_mut(object, &["spec"]) else { return };
    place::fill(spec, "minReplicas", 1);
    if !is_v1 && place::items(spec, &["metrics"]).is_empty() {
        let target = json!({"type": "Utilization", "averageUtilization": 80});
        place::set(spec, &["metrics"], json!([{"type": "Resource", "resource": {"name": "cpu", "target": target}}]));
    }
    if let Some(behavior) = place::get_mut(spec, &["behavior"]) {
        let percent = json!({"type": "Percent", "value": 100, "periodSeconds": 15});
        let pods = json!({"type": "Pods", "value": 4, "periodSeconds": 15});
        for (direction, policies) in [("scaleUp", json!([pods, percent])), ("scaleDown", json!([percent]))] {
            place::fill(behavior, direction, json!({}));
            if let Some(rules) = place::get_mut(behavior, &[direction]) {
                place::fill(rules, "selectPolicy", "Max");
                place::fill(rules, "policies", policies);
                if direction == "scaleUp" {
                    place::fill(rules, "stabilizationWindowSeconds", 0);
                }
            }
        }
    }
}

/// What was requested never changes.
pub(super) fn signing_request_prepare(request: &mut Value, old: Option<&Value>) {
    if let Some(old) = old {
        place::keep(request, old, &["spec"]);
    }
}

pub(super) fn priority_class_defaults(object: &mut Value) {
    place::fill(object, "preemptionPolicy", "PreemptLowerPriority");
}

/// Sets a number that is absent or zero: in these fields, zero means unset.
fn fill_number(document: &mut Value, key: &str, value: i64) {
    if place::int(document, &[key]).unwrap_or(0) == 0 {
        place::set(document, &[key], value);
    }
}

pub(super) fn flow_schema_defaults(object: &mut Value) {
    if let Some(spec) = place::get_mut(object, &["spec"]) {
        fill_number(spec, "matchingPrecedence", 1000);
    }
}

pub(super) fn priority_level_defaults(object: &mut Value) {
    let Some(spec) = place::get_mut(object, &["spec"]) else { return };
    if place::text(spec, &["type"]) == Some("Exempt") {
        place::fill(spec, "exempt", json!({}));
    }
    for (kind, shares) in [("exempt", 0), ("limited", 30)] {
        if let Some(level) = place::get_mut(spec, &[kind]) {
            place::fill(level, "nominalConcurrencyShares", shares);
            place::fill(level, "lendablePercent", 0);
        }
    }
    if let Some(queuing) = place::get_mut(spec, &["limited", "limitResponse", "queuing"]) {
        fill_number(queuing, "handSize", 8);
        fill_number(queuing, "queues", 64);
        fill_number(queuing, "queueLengthLimit", 50);
    }
}

pub(super) fn binding_defaults(object: &mut Value) {
    if let Some(reference) = place::get_mut(object, &["roleRef"]) {
        place::fill_text(reference, "apiGroup", RBAC);
    }
    for subject in place::items_mut(object, &["subjects"]) {
        if matches!(place::text_or_empty(subject, &["kind"]), "User" | "Group") {
            place::fill_text(subject, "apiGroup", RBAC);
        }
    }
}

pub(super) fn webhook_defaults(object: &mut Value) {
    for webhook in place::items_mut(object, &["webhooks"]) {
        place::fill(webhook, "failurePolicy", "Fail");
        place::fill(webhook, "matchPolicy", "Equivalent");
        place::fill(webhook, "namespaceSelector", json!({}));
        place::fill(webhook, "objectSelector", json!({}));
        place::fill(webhook, "timeoutSeconds", 10);
        if let Some(service) = place::get_mut(webhook, &["clientConfig", "service"]) {
            place::fill(service, "port", 443);
        }
        for rule in place::items_mut(webhook, &["rules"]) {
            place::fill(rule, "scope", "*");
        }
    }
}

pub(super) fn mutating_webhook_defaults(object: &mut Value) {
    webhook_defaults(object);
    for webhook in place::items_mut(object, &["webhooks"]) {
        place::fill(webhook, "reinvocationPolicy", "Never");
    }
}

pub(super) fn definition_defaults(object: &mut Value) {
    let Some(spec) = place::get_mut(object, &["spec"]) else { return };
    place::fill(spec, "conversion", json!({"strategy": "None"}));
    if let Some(service) = place::get_mut(spec, &["conversion", "webhook", "clientConfig", "service"]) {
        place::fill(service, "port", 443);
    }
    let kind = place::text_or_empty(spec, &["names", "kind"]).to_owned();
    if let Some(names) = place::get_mut(spec, &["names"]).filter(|_| !kind.is_empty()) {
        place::fill_text(names, "singular", &kind.to_lowercase());
        place::fill_text(names, "listKind", &format!("{kind}List"));
    }
}

/// Adds the storage version to `storedVersions`: from now on, objects may be stored in it.
pub(super) fn definition_prepare(new: &mut Value, _: Option<&Value>) {
    let versions = place::items(new, &["spec", "versions"]).iter();
    let storage = versions.filter(|version| place::flag(version, &["storage"])).find_map(|version| version.get("name"));
    let stored = ["status", "storedVersions"];
    if let Some(storage) = storage.cloned().filter(|storage| !place::items(new, &stored).contains(storage)) {
        place::push(new, &stored, storage);
    }
}
