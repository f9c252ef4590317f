//! Defaults of network policies, CSI drivers, autoscalers, priorities and flow control, role bindings, webhooks and
//! CustomResourceDefinitions.

use quilt_values::field;
use serde_json::{Value, json};

const RBAC: &str = "rbac.authorization.k8s.io";

pub(super) fn network_policy_defaults(object: &mut Value) {
    let Some(spec) = field::get_mut(object, &["spec"]) else { return };
    for direction in ["ingress", "egress"] {
        for rule in field::items_mut(spec, &[direction]) {
            for port in field::items_mut(rule, &["ports"]) {
                field::fill(port, "protocol", "TCP");
            }
        }
    }

    if field::items(spec, &["policyTypes"]).is_empty() {
        let egress = !field::items(spec, &["egress"]).is_empty();
        let types = if egress { json!(["Ingress", "Egress"]) } else { json!(["Ingress"]) };
        field::set(spec, &["policyTypes"], types);
    }
}

pub(super) fn csi_driver_defaults(object: &mut Value) {
    let Some(spec) = field::get_mut(object, &["spec"]) else { return };
    field::fill(spec, "attachRequired", true);
    for flag in ["podInfoOnMount", "storageCapacity", "requiresRepublish", "seLinuxMount"] {
        field::fill(spec, flag, false);
    }
    field::fill(spec, "fsGroupPolicy", "ReadWriteOnceWithFSType");

    if field::items(spec, &["volumeLifecycleModes"]).is_empty() {
        field::set(spec, &["volumeLifecycleModes"], json!(["Persistent"]));
    }
}

/// Sets the defaults of a HorizontalPodAutoscaler in `autoscaling/v1` or `v2`. Only `v2` has a list of metrics, which
/// defaults to 80 % CPU utilization.
pub(super) fn autoscaler_defaults(object: &mut Value) {
    let is_v1 = field::text(object, &["apiVersion"]) == Some("autoscaling/v1");
    let Some(spec) = field::get_mut(object, &["spec"]) else { return };
    field::fill(spec, "minReplicas", 1);

    if !is_v1 && field::items(spec, &["metrics"]).is_empty() {
        let target = json!({"type": "Utilization", "averageUtilization": 80});
        field::set(spec, &["metrics"], json!([{"type": "Resource", "resource": {"name": "cpu", "target": target}}]));
    }

    if let Some(behavior) = field::get_mut(spec, &["behavior"]) {
        let percent = json!({"type": "Percent", "value": 100, "periodSeconds": 15});
        let pods = json!({"type": "Pods", "value": 4, "periodSeconds": 15});
        for (direction, policies) in [("scaleUp", json!([pods, percent])), ("scaleDown", json!([percent]))] {
            field::fill(behavior, direction, json!({}));
            if let Some(rules) = field::get_mut(behavior, &[direction]) {
                field::fill(rules, "selectPolicy", "Max");
                field::fill(rules, "policies", policies);
                if direction == "scaleUp" {
                    field::fill(rules, "stabilizationWindowSeconds", 0);
                }
            }
        }
    }
}

/// Keeps the stored spec of a CertificateSigningRequest, which never changes.
pub(super) fn signing_request_prepare(request: &mut Value, old: Option<&Value>) {
    if let Some(old) = old {
        field::keep(request, old, &["spec"]);
    }
}

pub(super) fn priority_class_defaults(object: &mut Value) {
    field::fill(object, "preemptionPolicy", "PreemptLowerPriority");
}

/// Sets a number that is absent or zero: in these fields, zero means unset.
fn fill_number(document: &mut Value, key: &str, value: i64) {
    if field::int(document, &[key]).unwrap_or(0) == 0 {
        field::set(document, &[key], value);
    }
}

pub(super) fn flow_schema_defaults(object: &mut Value) {
    if let Some(spec) = field::get_mut(object, &["spec"]) {
        fill_number(spec, "matchingPrecedence", 1000);
    }
}

pub(super) fn priority_level_defaults(object: &mut Value) {
    let Some(spec) = field::get_mut(object, &["spec"]) else { return };
    if field::text(spec, &["type"]) == Some("Exempt") {
        field::fill(spec, "exempt", json!({}));
    }

    for (kind, shares) in [("exempt", 0), ("limited", 30)] {
        if let Some(level) = field::get_mut(spec, &[kind]) {
            field::fill(level, "nominalConcurrencyShares", shares);
            field::fill(level, "lendablePercent", 0);
        }
    }

    if let Some(queuing) = field::get_mut(spec, &["limited", "limitResponse", "queuing"]) {
        fill_number(queuing, "handSize", 8);
        fill_number(queuing, "queues", 64);
        fill_number(queuing, "queueLengthLimit", 50);
    }
}

pub(super) fn binding_defaults(object: &mut Value) {
    if let Some(reference) = field::get_mut(object, &["roleRef"]) {
        field::fill_text(reference, "apiGroup", RBAC);
    }

    for subject in field::items_mut(object, &["subjects"]) {
        if matches!(field::text_or_empty(subject, &["kind"]), "User" | "Group") {
            field::fill_text(subject, "apiGroup", RBAC);
        }
    }
}

pub(super) fn webhook_defaults(object: &mut Value) {
    for webhook in field::items_mut(object, &["webhooks"]) {
        field::fill(webhook, "failurePolicy", "Fail");
        field::fill(webhook, "matchPolicy", "Equivalent");
        field::fill(webhook, "namespaceSelector", json!({}));
        field::fill(webhook, "objectSelector", json!({}));
        field::fill(webhook, "timeoutSeconds", 10);

        if let Some(service) = field::get_mut(webhook, &["clientConfig", "service"]) {
            field::fill(service, "port", 443);
        }
        for rule in field::items_mut(webhook, &["rules"]) {
            field::fill(rule, "scope", "*");
        }
    }
}

pub(super) fn mutating_webhook_defaults(object: &mut Value) {
    webhook_defaults(object);
    for webhook in field::items_mut(object, &["webhooks"]) {
        field::fill(webhook, "reinvocationPolicy", "Never");
    }
}

pub(super) fn definition_defaults(object: &mut Value) {
    let Some(spec) = field::get_mut(object, &["spec"]) else { return };
    field::fill(spec, "conversion", json!({"strategy": "None"}));
    if let Some(service) = field::get_mut(spec, &["conversion", "webhook", "clientConfig", "service"]) {
        field::fill(service, "port", 443);
    }

    let kind = field::text_or_empty(spec, &["names", "kind"]).to_owned();
    if let Some(names) = field::get_mut(spec, &["names"])
        && !kind.is_empty()
    {
        field::fill_text(names, "singular", &kind.to_lowercase());
        field::fill_text(names, "listKind", &format!("{kind}List"));
    }
}

/// Adds the storage version of a CustomResourceDefinition to its `status.storedVersions`, because objects may be stored
/// in that version from now on.
pub(super) fn definition_prepare(new: &mut Value, _: Option<&Value>) {
    let versions = field::items(new, &["spec", "versions"]).iter();
    let storage = versions.filter(|version| field::flag(version, &["storage"])).find_map(|version| version.get("name"));

    let stored = ["status", "storedVersions"];
    if let Some(storage) = storage.cloned().filter(|storage| !field::items(new, &stored).contains(storage)) {
        field::push(new, &stored, storage);
    }
}
