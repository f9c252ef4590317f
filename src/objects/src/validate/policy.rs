//! Rules of quotas, limit ranges and priority classes.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{FieldError, Path, immutable, invalid, one_of};
use crate::admission::scopes::{self, PRIORITY_CLASS, VOLUME_ATTRIBUTES_CLASS};
use crate::amounts::Amounts;
use crate::names;
use crate::place;
use crate::quantity::Quantity;
use crate::system_objects::PRIORITY_CLASSES;

/// Resources of quotas without a domain, apart from huge pages.
const PODS: [&str; 10] = [
    "cpu",
    "ephemeral-storage",
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "memory",
    "pods",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];
const COUNTS: [&str; 8] = [
    "configmaps",
    "persistentvolumeclaims",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
    "services.loadbalancers",
    "services.nodeports",
];
const SCOPES: [&str; 5] = ["BestEffort", "CrossNamespacePodAffinity", "NotBestEffort", "NotTerminating", "Terminating"];
/// Highest priority of a class that is not the cluster's own.
const PRIORITY_MAX: i64 = 1_000_000_000;

pub(crate) fn quota(object: &Value, errors: &mut Vec<FieldError>) {
    let spec = place::get(object, &["spec"]).unwrap_or(&Value::Null);
    let at = Path::new("spec");
    let hard = place::map(spec, &["hard"]);
    for (name, amount) in hard.into_iter().flatten() {
        let at = at.child("hard").key(name);
        let is_known =
            [PODS.as_slice(), &COUNTS, &["requests.storage"]].into_iter().any(|known| known.contains(&&**name))
                || name.starts_with("hugepages-")
                || name.starts_with("requests.hugepages-");
        if !names::qualified_name(name).is_empty() {
            invalid(errors, &at, name, names::qualified_name(name));
        } else if !name.contains('/') && !is_known {
            errors.push(FieldError::invalid(&at, &name.as_str().into(), "must be a standard resource for quota"));
        }
        let is_whole = name == "pods" || COUNTS.contains(&&**name) || name.starts_with("count/");
        quantity(amount, is_whole, &at, errors);
    }
    let limited: Vec<&str> = hard.into_iter().flatten().map(|(name, _)| name.as_str()).collect();
    let mut known = BTreeSet::new();
    for scope in scopes::of_quota(spec) {
        scope_is_valid(scope, &limited, &at, errors);
        known.insert(scope.name);
    }
    for pair in [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]] {
        if pair.iter().all(|scope| known.contains(scope)) {
            let scopes = place::get(spec, &["scopes"]).unwrap_or(&Value::Null);
            errors.push(FieldError::invalid(&at.child("scopes"), scopes, "conflicting scopes"));
        }
    }
}

fn quantity(amount: &Value, is_whole: bool, at: &Path, errors: &mut Vec<FieldError>) {
    match Quantity::from_value(amount) {
        Err(error) => errors.push(FieldError::invalid(at, amount, &error.to_string())),
        Ok(amount) if amount.is_negative() => {
            errors.push(FieldError::invalid(at, &amount.to_string().into(), super::NOT_NEGATIVE));
        }
        Ok(amount) if is_whole && !amount.is_whole() => {
            errors.push(FieldError::invalid(at, &amount.to_string().into(), "must be an integer"));
        }
        Ok(_) => {}
    }
}

fn scope_is_valid(scope: scopes::Scope<'_>, limited: &[&str], at: &Path, errors: &mut Vec<FieldError>) {
    let at = at.child("scopes");
    let name = Value::from(scope.name);
    let has_values = [PRIORITY_CLASS, VOLUME_ATTRIBUTES_CLASS].contains(&scope.name);
    if !has_values && !SCOPES.contains(&scope.name) {
        errors.push(FieldError::invalid(&at, &name, "unsupported scope"));
        return;
    }
    let applies = |resource: &&str| match scope.name {
        "BestEffort" => *resource == "pods",
        VOLUME_ATTRIBUTES_CLASS => ["persistentvolumeclaims", "requests.storage"].contains(resource),
        _ => PODS.contains(resource),
    };
    let is_standard = |resource: &&str| !resource.contains('/') && !resource.contains("hugepages-");
    if !limited.iter().filter(|resource| is_standard(resource)).all(applies) {
        errors.push(FieldError::invalid(&at, &name, "unsupported scope applied to resource"));
    }
    let at = Path::new("spec.scopeSelector.matchExpressions");
    match (scope.operator, scope.values) {
        ("In" | "NotIn", _) if !has_values => {
            let detail = "must be 'Exist' when scope is any of ResourceQuotaScopeTerminating, \
                          ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, ResourceQuotaScopeNotBestEffort \
                          or ResourceQuotaScopeCrossNamespacePodAffinity";
            errors.push(FieldError::invalid(&at.child("operator"), &scope.operator.into(), detail));
        }
        ("In" | "NotIn", []) => {
            let detail = "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector";
            errors.push(FieldError::required(&at.child("values"), detail));
        }
        ("Exists" | "DoesNotExist", [_, ..]) => {
            let detail = "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector";
            errors.push(FieldError::invalid(&at.child("values"), &scope.values.into(), detail));
        }
        ("In" | "NotIn" | "Exists" | "DoesNotExist", _) => {}
        (operator, _) => {
            errors.push(FieldError::invalid(&at.child("operator"), &operator.into(), "not a valid selector operator"));
        }
    }
}

pub(crate) fn quota_update(new: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    let spec = |object| place::get(object, &["spec"]).unwrap_or(&Value::Null);
    immutable(spec(new), spec(old), "scopes", &Path::new("spec"), errors);
}

pub(crate) fn limit_range(object: &Value, errors: &mut Vec<FieldError>) {
    const LISTS: [&str; 5] = ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"];
    let mut kinds = BTreeSet::new();
    for (index, limit) in place::items(object, &["spec", "limits"]).iter().enumerate() {
        let at = Path::new("spec.limits").index(index);
        let kind = place::text_or_empty(limit, &["type"]);
        if !kinds.insert(kind) {
            errors.push(FieldError::duplicate(&at.child("type"), &kind.into()));
        }
        if !["Pod", "Container", "PersistentVolumeClaim"].contains(&kind) && !kind.contains('/') {
            let detail = "must be a standard limit type or fully qualified";
            errors.push(FieldError::invalid(&at.child("type"), &kind.into(), detail));
        }
        for list in LISTS {
            for (name, amount) in place::map(limit, &[list]).into_iter().flatten() {
                invalid(errors, &at.child(list).key(name), name, names::qualified_name(name));
                quantity(amount, false, &at.child(list).key(name), errors);
            }
        }
        let lists: BTreeMap<&str, Amounts> = LISTS.map(|list| (list, Amounts::read(limit, &[list]))).into();
        let has_storage = |list: &str| lists.get(list).is_some_and(|amounts| amounts.has("storage"));
        if kind == "Pod" {
            for list in ["default", "defaultRequest"] {
                if lists.get(list).is_some_and(|amounts| !amounts.is_empty()) {
                    let detail = "may not be specified when `type` is 'Pod'";
                    errors.push(FieldError::forbidden(&at.child(list), detail));
                }
            }
        }
        if kind == "PersistentVolumeClaim" && !["min", "max"].into_iter().any(has_storage) {
            let detail = "either minimum or maximum storage value is required, but neither was provided";
            errors.push(FieldError::required(&at.child("limits"), detail));
        }
        amounts_are_ordered(&lists, &at, errors);
    }
}

/// Minima, defaults and maxima of one resource must not contradict each other.
fn amounts_are_ordered(lists: &BTreeMap<&str, Amounts>, at: &Path, errors: &mut Vec<FieldError>) {
    // The smaller and the larger list with their names in messages, and the one to which the error belongs.
    const ORDER: [(&str, &str, &str, &str, &str); 6] = [
        ("min", "min", "max", "max", "min"),
        ("min", "min", "defaultRequest", "default request", "defaultRequest"),
        ("defaultRequest", "default request", "max", "max", "defaultRequest"),
        ("defaultRequest", "default request", "default", "default limit", "defaultRequest"),
        ("min", "min", "default", "default", "default"),
        ("default", "default", "max", "max", "default"),
    ];
    for (smaller, smaller_name, larger, larger_name, field) in ORDER {
        let (Some(smaller), Some(larger)) = (lists.get(smaller), lists.get(larger)) else { continue };
        for (name, least) in smaller.iter() {
            if let Some(most) = larger.get(name).filter(|most| *most < least) {
                let detail = format!("{smaller_name} value {least} is greater than {larger_name} value {most}");
                let wrong = lists.get(field).and_then(|amounts| amounts.get(name)).unwrap_or(least);
                errors.push(FieldError::invalid(&at.child(field).key(name), &wrong.to_string().into(), &detail));
            }
        }
    }
    let ratios = lists.get("maxLimitRequestRatio").into_iter().flat_map(Amounts::iter);
    for (name, ratio) in ratios.filter(|(_, ratio)| *ratio < Quantity::milli(1000)) {
        let at = at.child("maxLimitRequestRatio").key(name);
        errors.push(FieldError::invalid(&at, &ratio.to_string().into(), &format!("ratio {ratio} is less than 1")));
    }
}

pub(crate) fn priority_class(object: &Value, errors: &mut Vec<FieldError>) {
    let name = place::text_or_empty(object, &["metadata", "name"]);
    let value = place::int(object, &["value"]).unwrap_or_default();
    if name.starts_with("system-") {
        let problem = match PRIORITY_CLASSES.iter().find(|(known, _)| *known == name) {
            None => format!("{name} is not a known system priority class"),
            Some((_, known)) if *known != value => format!("value of {name} PriorityClass must be {known}"),
            Some(_) if place::flag(object, &["globalDefault"]) => {
                format!("globalDefault of {name} PriorityClass must be false")
            }
            Some(_) => String::new(),
        };
        if !problem.is_empty() {
            let detail = format!(
                "priority class names with 'system-' prefix are reserved for system use only. error: {problem}"
            );
            errors.push(FieldError::forbidden(&Path::new("metadata.name"), &detail));
        }
    } else if value > PRIORITY_MAX {
        let detail = format!("maximum allowed value of a user defined priority is {PRIORITY_MAX}");
        errors.push(FieldError::forbidden(&Path::new("value"), &detail));
    }
    one_of(object, "preemptionPolicy", &["Never", "PreemptLowerPriority"], &Path::new(""), errors);
}

pub(crate) fn priority_class_update(new: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    let value = |object| place::int(object, &["value"]).unwrap_or_default();
    if value(new) != value(old) {
        errors.push(FieldError::forbidden(&Path::new("value"), "may not be changed in an update."));
    }
    immutable(new, old, "preemptionPolicy", &Path::new(""), errors);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(validate: fn(&Value, &mut Vec<FieldError>), table: &[(Value, &[&str])]) {
        for (object, expected) in table {
            let mut errors = Vec::new();
            validate(object, &mut errors);
            let found: Vec<String> = errors.iter().map(ToString::to_string).collect();
            assert_eq!(found, *expected, "{object}");
        }
    }

    /// Quotas limit known resources, in whole numbers where things are counted, and in scopes that fit.
    #[test]
    fn quotas() {
        let spec = |hard: Value, scopes: Value| json!({"spec": {"hard": hard, "scopes": scopes}});
        check(
            quota,
            &[
                (
                    spec(
                        json!({"pods": "1", "cpu": "100m", "count/a.b": "1", "requests.a.b/gpu": "1", "hugepages-2Mi": "1",
                            "gold.storageclass.storage.k8s.io/requests.storage": "1Gi"}),
                        json!([]),
                    ),
                    &[],
                ),
                (
                    spec(json!({"cats": "1"}), json!([])),
                    &["spec.hard[cats]: Invalid value: \"cats\": must be a standard resource for quota"],
                ),
                (
                    spec(json!({"pods": "500m"}), json!([])),
                    &["spec.hard[pods]: Invalid value: \"500m\": must be an integer"],
                ),
                (
                    spec(json!({"pods": "-1"}), json!([])),
                    &["spec.hard[pods]: Invalid value: \"-1\": must be greater than or equal to 0"],
                ),
                (
                    spec(json!({"cpu": "1"}), json!(["BestEffort"])),
                    &["spec.scopes: Invalid value: \"BestEffort\": unsupported scope applied to resource"],
                ),
                (spec(json!({}), json!(["Cat"])), &["spec.scopes: Invalid value: \"Cat\": unsupported scope"]),
            ],
        );
        let selector = |operator: &str| {
            json!({"spec": {"hard": {"pods": "1"}, "scopeSelector": {"matchExpressions": [
                {"scopeName": "PriorityClass", "operator": operator}]}}})
        };
        let required = "spec.scopeSelector.matchExpressions.values: Required value: must be at least one value when \
                        `operator` is 'In' or 'NotIn' for scope selector";
        check(quota, &[(selector("Exists"), &[]), (selector("In"), &[required])]);
    }

    #[test]
    fn limit_ranges() {
        let range = |limit: Value| json!({"spec": {"limits": [limit]}});
        check(
            limit_range,
            &[
                (range(json!({"type": "Container", "min": {"cpu": "1"}, "max": {"cpu": "2"}})), &[]),
                (
                    range(json!({"type": "Container", "min": {"cpu": "3"}, "max": {"cpu": "2"}})),
                    &["spec.limits[0].min[cpu]: Invalid value: \"3\": min value 3 is greater than max value 2"],
                ),
                (
                    range(json!({"type": "Pod", "default": {"cpu": "3"}})),
                    &["spec.limits[0].default: Forbidden: may not be specified when `type` is 'Pod'"],
                ),
                (
                    range(json!({"type": "PersistentVolumeClaim"})),
                    &[
                        "spec.limits[0].limits: Required value: either minimum or maximum storage value is required, but \
                       neither was provided",
                    ],
                ),
            ],
        );
    }

    /// The value of a class never changes, and high ones are the cluster's own.
    #[test]
    fn priority_classes() {
        let class = |name: &str, value: i64| json!({"metadata": {"name": name}, "value": value});
        check(
            priority_class,
            &[
                (class("high", 1_000_000_000), &[]),
                (class("system-node-critical", 2_000_001_000), &[]),
                (
                    class("high", 1_000_000_001),
                    &["value: Forbidden: maximum allowed value of a user defined priority is 1000000000"],
                ),
                (
                    class("system-mine", 1),
                    &[
                        "metadata.name: Forbidden: priority class names with 'system-' prefix are reserved for system use \
                       only. error: system-mine is not a known system priority class",
                    ],
                ),
            ],
        );
        let mut errors = Vec::new();
        priority_class_update(&class("a", 1), &class("a", 2), &mut errors);
        assert_eq!(errors.len(), 1);
        assert_eq!(errors[0].to_string(), "value: Forbidden: may not be changed in an update.");
    }
}
