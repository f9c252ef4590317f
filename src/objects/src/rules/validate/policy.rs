//! Validation of quotas, limit ranges, the overhead of runtime classes, and priority classes.

use std::collections::BTreeSet;

use quilt_values::amounts::Amounts;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::quantity::Quantity;
use quilt_values::{field, go_struct, names};
use serde_json::Value;

use super::shared::{
    container_resource, is_extended_resource, is_quota_resource, resource_amount, resource_name, unless,
};
use super::tables::{Findings, Rules, Subject};
use super::{IMMUTABLE, immutable, invalid, one_of};
use crate::rules::system_objects::PRIORITY_CLASSES;

const SCOPES: [&str; 5] = ["BestEffort", "CrossNamespacePodAffinity", "NotBestEffort", "NotTerminating", "Terminating"];
/// The highest priority of a class that is not a system class.
const PRIORITY_MAX: i64 = 1_000_000_000;

fn entries(map: &Value) -> impl Iterator<Item = (&String, &Value)> {
    map.as_object().into_iter().flatten()
}

fn field<'a>(holder: &'a Value, name: &str) -> &'a Value {
    holder.get(name).unwrap_or(&Value::Null)
}

pub(super) fn check_quota_resources(subject: &Subject<'_>, findings: &mut Findings) {
    for (name, amount) in entries(subject.value) {
        let mut details = resource_name(name);
        details.extend(unless(name.contains('/') || is_quota_resource(name), "must be a standard resource for quota"));
        let at = subject.path().key(name);
        invalid(&mut findings.errors, &at, name, details);

        // The oldest rules (`Rules::LEVEL_1`) allow fractions of extended resources.
        let is_exempt = subject.rules < Rules::LEVEL_2 && name.contains('/') && !name.starts_with("count/");
        let details = resource_amount(if is_exempt { "" } else { name }, amount);
        findings.errors.extend(details.iter().map(|detail| FieldError::invalid(&at, amount, detail)));
    }
}

pub(super) fn warn_of_high_requests(subject: &Subject<'_>, findings: &mut Findings) {
    let hard = Amounts::read(subject.value, &[]);
    for resource in ["cpu", "memory", "storage", "ephemeral-storage"] {
        let requests = format!("requests.{resource}");
        let limits = format!("limits.{resource}");
        let name = if hard.has(&requests) || resource.ends_with("storage") { requests.as_str() } else { resource };
        if let Some((request, limit)) = hard.get(name).zip(hard.get(&limits)).filter(|(request, limit)| request > limit)
        {
            findings.warnings.push(format!("ResourceQuota {name} ({request}) should be less than {limits} ({limit})"));
        }
    }
}

fn is_scope(name: &str) -> bool {
    SCOPES.contains(&name) || [PRIORITY_CLASS, VOLUME_ATTRIBUTES_CLASS].contains(&name)
}

/// Whether a quota of this scope may limit all of these resources.
fn fits_scope(scope: &str, resources: &[&str], rules: Rules) -> bool {
    resources.iter().all(|resource| {
        let plain = resource.strip_prefix("requests.").or_else(|| resource.strip_prefix("limits.")).unwrap_or(resource);
        match scope {
            _ if rules < Rules::LEVEL_2 && plain.starts_with("hugepages-") => true,
            "BestEffort" => *resource == "pods",
            VOLUME_ATTRIBUTES_CLASS => ["persistentvolumeclaims", "requests.storage"].contains(resource),
            _ if rules < Rules::LEVEL_2 && plain == "ephemeral-storage" => true,
            _ => ["pods", "cpu", "memory"].contains(&plain) || !is_scope(scope),
        }
    })
}

fn has_conflict(scopes: &BTreeSet<&str>) -> bool {
    let pairs = [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]];
    pairs.iter().any(|pair| pair.iter().all(|scope| scopes.contains(scope)))
}

fn list_scopes(spec: &Value) -> BTreeSet<&str> {
    field::items(spec, &["scopes"]).iter().filter_map(Value::as_str).collect()
}

pub(super) fn check_scopes(subject: &Subject<'_>, findings: &mut Findings) {
    const MISAPPLIED: &str = "unsupported scope applied to resource";
    let spec = subject.value;
    let errors = &mut findings.errors;
    let names = entries(field(spec, "hard")).map(|(name, _)| name.as_str());
    let resources: Vec<&str> = names.filter(|name| is_quota_resource(name)).collect();

    let fits = |scopes: &BTreeSet<&str>| {
        scopes.iter().all(|scope| !is_scope(scope) || fits_scope(scope, &resources, subject.rules))
    };

    let scopes = list_scopes(spec);
    let shown = field(spec, "scopes");
    let at = subject.path().child("scopes");
    let problems = [
        (!scopes.iter().all(|scope| is_scope(scope)), "unsupported scope"),
        (!fits(&scopes), MISAPPLIED),
        (has_conflict(&scopes), "conflicting scopes"),
        (subject.old.is_some_and(|old| list_scopes(old) != scopes), IMMUTABLE),
    ];
    errors.extend(
        problems.iter().filter(|(applies, _)| *applies).map(|(_, detail)| FieldError::invalid(&at, shown, detail)),
    );

    let at = subject.path().child("scopeSelector.matchExpressions");
    let expressions = field::items(spec, &["scopeSelector", "matchExpressions"]);
    let selected: BTreeSet<&str> =
        expressions.iter().map(|expression| field::text_or_empty(expression, &["scopeName"])).collect();

    if !fits(&selected) {
        let shape = "MatchExpressions { ScopeName Operator Values? }";
        errors.push(go_struct::invalid(&at, field(spec, "scopeSelector"), shape, MISAPPLIED));
    }

    for expression in expressions {
        check_scope_expression(expression, subject.rules, &at, errors);
    }
    if has_conflict(&selected) {
        errors.push(FieldError::invalid(&at, shown, "conflicting scopes"));
    }
}

fn check_scope_expression(expression: &Value, rules: Rules, at: &Path, errors: &mut Vec<FieldError>) {
    let [name, operator] = ["scopeName", "operator"].map(|field| field::text_or_empty(expression, &[field]));
    invalid(errors, &at.child("scopeName"), name, unless(is_scope(name), "unsupported scope"));

    if SCOPES.contains(&name) && operator != "Exists" && (rules >= Rules::LEVEL_2 || operator != "DoesNotExist") {
        let detail = "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, \
                      ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, ResourceQuotaScopeNotBestEffort \
                      or ResourceQuotaScopeCrossNamespacePodAffinity";
        errors.push(FieldError::invalid(&at.child("operator"), &operator.into(), detail));
    }

    match (operator, field::items(expression, &["values"])) {
        ("In" | "NotIn", []) => {
            let detail = "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector";
            errors.push(FieldError::required(&at.child("values"), detail));
        }
        ("Exists" | "DoesNotExist", values @ [_, ..]) => {
            let detail = "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector";
            errors.push(FieldError::invalid(&at.child("values"), &values.into(), detail));
        }
        ("In" | "NotIn" | "Exists" | "DoesNotExist", _) => {}
        _ => errors.push(FieldError::invalid(&at.child("operator"), &operator.into(), "not a valid selector operator")),
    }
}

pub(super) fn check_overhead(subject: &Subject<'_>, findings: &mut Findings) {
    let at = Path::new("overhead");
    for (name, amount) in entries(subject.value) {
        let at = at.child("limits").key(name);
        invalid(&mut findings.errors, &at, name, container_resource(name));
        findings
            .errors
            .extend(resource_amount(name, amount).iter().map(|detail| FieldError::invalid(&at, amount, detail)));
    }

    let has_huge_pages = entries(subject.value).any(|(name, _)| name.starts_with("hugepages-"));
    if has_huge_pages && ["cpu", "memory"].iter().all(|name| subject.value.get(name).is_none()) {
        findings.errors.push(FieldError::forbidden(&at, "HugePages require cpu or memory"));
    }
}

/// Checks an item of a LimitRange.
pub(super) fn check_limit(subject: &Subject<'_>, findings: &mut Findings) {
    let limit = subject.value;
    let at = subject.path();
    let errors = &mut findings.errors;
    let kind = field::text_or_empty(limit, &["type"]);

    let is_strict = subject.rules >= Rules::LEVEL_2;
    let mut details = if is_strict { names::qualified_name(kind) } else { Vec::new() };
    if details.is_empty() && !["Pod", "Container", "PersistentVolumeClaim"].contains(&kind) {
        details = unless(kind.contains('/'), "must be a standard limit type or fully qualified");
    }
    invalid(errors, &at.child("type"), kind, details);

    let check_name: fn(&str) -> Vec<String> = match kind {
        _ if !is_strict => names::qualified_name,
        "Pod" | "Container" => container_resource,
        _ => resource_name,
    };
    for list in ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"] {
        if kind == "Pod" && list.starts_with("default") && entries(field(limit, list)).next().is_some() {
            errors.push(FieldError::forbidden(&at.child(list), "may not be specified when `type` is 'Pod'"));
            continue;
        }
        for (name, _) in entries(field(limit, list)) {
            invalid(errors, &at.child(list).key(name), name, check_name(name));
        }
    }

    if kind == "PersistentVolumeClaim"
        && ["min", "max"].into_iter().all(|list| field::get(limit, &[list, "storage"]).is_none())
    {
        let detail = "either minimum or maximum storage value is required, but neither was provided";
        errors.push(FieldError::required(&at.child("limits"), detail));
    }

    check_order(limit, kind != "Pod", &at, errors);
    check_ratios(limit, is_strict, &at, errors);
    if is_strict && kind != "Pod" {
        check_equal_defaults(limit, &at, errors);
    }
}

/// Checks that the minimum, the defaults and the maximum of each resource do not contradict each other.
fn check_order(limit: &Value, has_defaults: bool, at: &Path, errors: &mut Vec<FieldError>) {
    // Each row has: the list that must be smaller and its name in the message, the list that must be larger and its
    // name, the list at which the error is reported, and the list whose value the error shows.
    const ORDER: [[&str; 6]; 6] = [
        ["min", "min", "max", "max", "min", "min"],
        ["min", "min", "defaultRequest", "default request", "defaultRequest", "defaultRequest"],
        ["defaultRequest", "default request", "max", "max", "defaultRequest", "defaultRequest"],
        ["defaultRequest", "default request", "default", "default limit", "defaultRequest", "defaultRequest"],
        ["min", "min", "default", "default", "default", "min"],
        ["default", "default", "max", "max", "default", "max"],
    ];
    for [smaller, smaller_name, larger, larger_name, wrong, shown] in
        ORDER.into_iter().take(if has_defaults { 6 } else { 1 })
    {
        let larger = Amounts::read(limit, &[larger]);
        for (name, least) in Amounts::read(limit, &[smaller]).iter() {
            if let Some(most) = larger.get(name).filter(|most| *most < least) {
                let detail = format!("{smaller_name} value {least} is greater than {larger_name} value {most}");
                errors.push(FieldError::invalid(&at.child(wrong).key(name), field(field(limit, shown), name), &detail));
            }
        }
    }
}

fn check_ratios(limit: &Value, is_strict: bool, at: &Path, errors: &mut Vec<FieldError>) {
    let [ratios, minima, maxima] = ["maxLimitRequestRatio", "min", "max"].map(|list| Amounts::read(limit, &[list]));
    for (name, ratio) in ratios.iter() {
        let mut details = unless(ratio >= Quantity::milli(1000), &format!("ratio {ratio} is less than 1"));
        let millis = |amounts: &Amounts| amounts.get(name).map(|amount| i128::from(amount.milli_value()));
        if let Some((min, max)) = millis(&minima).zip(millis(&maxima)).filter(|(min, _)| is_strict && *min != 0)
            && i128::from(ratio.milli_value()) * min.abs() > max * min.signum() * 1000
        {
            let micros = (max * 2_000_000 / min + (max * min).signum()) / 2;
            details.push(format!(
                "ratio {ratio} is greater than max/min = {}.{:06}",
                micros / 1_000_000,
                micros.abs() % 1_000_000
            ));
        }

        invalid(errors, &at.child("maxLimitRequestRatio").key(name), &ratio.to_string(), details);
    }
}

/// Checks that the default request equals the default limit for huge pages and extended resources, which cannot be
/// overcommitted.
fn check_equal_defaults(limit: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let limits = Amounts::read(limit, &["default"]);
    for (name, request) in Amounts::read(limit, &["defaultRequest"]).iter() {
        let is_exact = name.starts_with("hugepages-") || is_extended_resource(name);
        if let Some(limit) = limits.get(name).filter(|limit| is_exact && *limit != request) {
            let detail = format!("default value {limit} must equal to defaultRequest value {request} in {name}");
            errors.push(FieldError::invalid(
                &at.child("defaultRequest").key(name),
                &request.to_string().into(),
                &detail,
            ));
        }
    }
}

pub(crate) fn priority_class(object: &Value, errors: &mut Vec<FieldError>) {
    let name = field::text_or_empty(object, &["metadata", "name"]);
    let value = field::int(object, &["value"]).unwrap_or_default();
    if name.starts_with("system-") {
        let problem = match PRIORITY_CLASSES.iter().find(|(known, _)| *known == name) {
            None => format!("{name} is not a known system priority class"),
            Some((_, known)) if *known != value => format!("value of {name} PriorityClass must be {known}"),
            Some(_) if field::flag(object, &["globalDefault"]) => {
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

    one_of(object, "preemptionPolicy", &["PreemptLowerPriority", "Never"], &Path::new(""), errors);
}

pub(crate) fn priority_class_update(new: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    let value = |object| field::int(object, &["value"]).unwrap_or_default();
    if value(new) != value(old) {
        errors.push(FieldError::forbidden(&Path::new("value"), "may not be changed in an update."));
    }
    immutable(new, old, "preemptionPolicy", &Path::new(""), errors);
}

pub(crate) const PRIORITY_CLASS: &str = "PriorityClass";
pub(crate) const VOLUME_ATTRIBUTES_CLASS: &str = "VolumeAttributesClass";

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

    fn check_kind(name: &str, object: &Value, errors: &mut Vec<FieldError>) {
        let mut object = object.clone();
        object["metadata"] = json!({"name": "a", "namespace": "d"});
        errors.extend(crate::rules::validate::create(
            crate::kinds::registry::registry().kind("", "v1", name).expect("a kind"),
            &object,
        ));
    }

    fn quota(object: &Value, errors: &mut Vec<FieldError>) {
        check_kind("ResourceQuota", object, errors);
    }

    fn limit_range(object: &Value, errors: &mut Vec<FieldError>) {
        check_kind("LimitRange", object, errors);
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
                    &[
                        "spec.hard[cats]: Invalid value: \"cats\": must be a standard resource type or fully qualified",
                        "spec.hard[cats]: Invalid value: \"cats\": must be a standard resource for quota",
                    ],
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
                    &["spec.scopes: Invalid value: [\"BestEffort\"]: unsupported scope applied to resource"],
                ),
                (spec(json!({}), json!(["Cat"])), &["spec.scopes: Invalid value: [\"Cat\"]: unsupported scope"]),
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

    /// The value of a class never changes, and high values are reserved for the system classes.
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
