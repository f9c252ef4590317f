//! Validation of HorizontalPodAutoscalers: the bounds of replicas, the scale target, the metrics and the scaling
//! behavior.

use quilt_values::field_error::{FieldError, Path};
use quilt_values::quantity::Quantity;
use quilt_values::{field, names};
use serde_json::Value;

use super::shared::{api_version, unless};
use super::tables::{Findings, Subject};
use super::{NOT_NEGATIVE, invalid, one_of};
use crate::codec::convert;
use crate::kinds::registry::registry;

const PERIOD_SECS_MAX: i64 = 1800;
const WINDOW_SECS_MAX: i64 = 3600;
/// Each type of metric and the field that holds its source, in the order in which sources are checked.
const SOURCES: [(&str, &str); 5] = [
    ("Object", "object"),
    ("External", "external"),
    ("Pods", "pods"),
    ("Resource", "resource"),
    ("ContainerResource", "containerResource"),
];
const METRIC_TYPES: [&str; 5] = ["ContainerResource", "External", "Object", "Pods", "Resource"];

pub(crate) fn autoscaler(object: &Value, errors: &mut Vec<FieldError>) {
    let spec = &object["spec"];
    let at = Path::new("spec");

    let min = field::int(spec, &["minReplicas"]);
    if let Some(min) = min.filter(|min| *min < 1) {
        errors.push(FieldError::invalid(&at.child("minReplicas"), &min.into(), "must be greater than or equal to 1"));
    }

    let max = field::int(spec, &["maxReplicas"]).unwrap_or_default();
    let at_max = at.child("maxReplicas");
    if max < 1 {
        errors.push(FieldError::invalid(&at_max, &max.into(), "must be greater than 0"));
    }
    if min.is_some_and(|min| max < min) {
        let detail = "must be greater than or equal to `minReplicas`";
        errors.push(FieldError::invalid(&at_max, &max.into(), detail));
    }

    check_reference(&spec["scaleTargetRef"], &at.child("scaleTargetRef"), errors);
    check_metrics_and_behavior(spec, &at, errors);
}

/// Checks that the `apiVersion` of the scale target names a group, unless the target is a ReplicationController, the
/// only scalable kind of the core group.
pub(super) fn check_scale_target(subject: &Subject<'_>, findings: &mut Findings) {
    let [version, kind] = ["apiVersion", "kind"].map(|field| field::text_or_empty(subject.value, &[field]));
    let mut details = api_version(version);
    if details.is_empty() && kind != "ReplicationController" {
        let has_group = version.split_once('/').is_some_and(|(group, _)| !group.is_empty());
        details = unless(has_group, "apiVersion must specify API group");
    }

    invalid(&mut findings.errors, &subject.path().child("apiVersion"), version, details);
}

/// Converts a `v1` autoscaler to `v2`, in which it is stored.
fn to_v2(scaler: &Value) -> Value {
    let mut scaler = scaler.clone();
    let kind = registry().kind("autoscaling", "v1", "HorizontalPodAutoscaler").expect("a test checks the table");
    convert::to_stored(kind, &mut scaler).expect("only custom kinds need a webhook");
    scaler
}

/// Checks the CPU target of a `v1` autoscaler, and the `v2` fields that its annotations carry.
pub(super) fn check_annotated(subject: &Subject<'_>, findings: &mut Findings) {
    check_metrics_and_behavior(field::at(&to_v2(subject.value), &["spec"]), &Path::new("spec"), &mut findings.errors);
}

pub(super) fn check_scale_to_zero(subject: &Subject<'_>, findings: &mut Findings) {
    let is_outside = |metric: &Value| matches!(field::text(metric, &["type"]), Some("Object" | "External"));
    if field::int(subject.value, &["minReplicas"]) == Some(0)
        && !field::items(subject.value, &["metrics"]).iter().any(is_outside)
    {
        let detail = "must specify at least one Object or External metric to support scaling to zero replicas";
        findings.errors.push(FieldError::forbidden(&subject.path().child("metrics"), detail));
    }
}

pub(super) fn default_cpu_target(scaler: &mut Value) {
    if field::items(&to_v2(scaler), &["spec", "metrics"]).is_empty() {
        field::set(scaler, &["spec", "targetCPUUtilizationPercentage"], 80);
    }
}

fn check_metrics_and_behavior(spec: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    for (index, metric) in field::items(spec, &["metrics"]).iter().enumerate() {
        check_metric(metric, &at.child("metrics").index(index), errors);
    }

    for direction in ["scaleUp", "scaleDown"] {
        if let Some(rules) = field::get(spec, &["behavior", direction]) {
            check_scaling_rules(rules, &at.child("behavior").child(direction), errors);
        }
    }
}

fn check_reference(reference: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    for field in ["kind", "name"] {
        check_path_segment(reference, field, "", at, errors);
    }
}

/// Checks that the text at `key` is present and valid as a segment of a URL path. `missing` is the error's message if
/// the text is absent or empty.
fn check_path_segment(holder: &Value, key: &str, missing: &str, at: &Path, errors: &mut Vec<FieldError>) {
    match field::text_or_empty(holder, &[key]) {
        "" => errors.push(FieldError::required(&at.child(key), missing)),
        text => invalid(errors, &at.child(key), text, names::path_segment(text)),
    }
}

fn check_scaling_rules(rules: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    if let Some(window) = field::int(rules, &["stabilizationWindowSeconds"]) {
        let at = at.child("stabilizationWindowSeconds");
        if window < 0 {
            errors.push(FieldError::invalid(&at, &window.into(), "must be greater than or equal to zero"));
        }
        if window > WINDOW_SECS_MAX {
            let detail = format!("must be less than or equal to {WINDOW_SECS_MAX}");
            errors.push(FieldError::invalid(&at, &window.into(), &detail));
        }
    }

    one_of(rules, "selectPolicy", &["Disabled", "Max", "Min"], at, errors);

    let policies = field::items(rules, &["policies"]);
    if policies.is_empty() {
        errors.push(FieldError::required(&at.child("policies"), "must specify at least one Policy"));
    }

    for (index, policy) in policies.iter().enumerate() {
        let at = at.child("policies").index(index);
        let kind = field::text_or_empty(policy, &["type"]);
        if !["Pods", "Percent"].contains(&kind) {
            errors.push(FieldError::not_supported(&at.child("type"), &kind.into(), &["Percent", "Pods"]));
        }
        for field in ["value", "periodSeconds"] {
            let number = field::int(policy, &[field]).unwrap_or_default();
            if number <= 0 {
                errors.push(FieldError::invalid(&at.child(field), &number.into(), "must be greater than zero"));
            } else if field == "periodSeconds" && number > PERIOD_SECS_MAX {
                let detail = format!("must be less than or equal to {PERIOD_SECS_MAX}");
                errors.push(FieldError::invalid(&at.child(field), &number.into(), &detail));
            }
        }
    }

    if let Some(tolerance) = field::get(rules, &["tolerance"])
        && Quantity::from_value(tolerance).is_ok_and(Quantity::is_negative)
    {
        errors.push(FieldError::invalid(&at.child("tolerance"), tolerance, NOT_NEGATIVE));
    }
}

fn check_metric(metric: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let kind = field::text_or_empty(metric, &["type"]);
    if kind.is_empty() {
        errors.push(FieldError::required(&at.child("type"), "must specify a metric source type"));
    }
    if !METRIC_TYPES.contains(&kind) {
        errors.push(FieldError::not_supported(&at.child("type"), &kind.into(), &METRIC_TYPES));
    }

    let mut present = SOURCES.iter().filter_map(|(_, field)| Some((*field, field::get(metric, &[*field])?)));
    if let Some((field, source)) = present.next() {
        check_source(field, source, &at.child(field), errors);
    }

    let expected = SOURCES.iter().find(|(name, _)| *name == kind).map(|(_, field)| *field);
    if let Some(field) = expected.filter(|field| field::get(metric, &[*field]).is_none()) {
        let detail = "must populate information for the given metric source";
        errors.push(FieldError::required(&at.child(field), detail));
    }

    let present: Vec<&str> =
        SOURCES.iter().map(|(_, field)| *field).filter(|field| field::get(metric, &[*field]).is_some()).collect();
    for other in present.iter().filter(|field| present.len() > 1 && expected != Some(**field)) {
        errors.push(FieldError::forbidden(&at.child(other), "must populate the given metric source only"));
    }
}

fn check_source(field: &str, source: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    match field {
        "resource" | "containerResource" => {
            if field::text_or_empty(source, &["name"]).is_empty() {
                errors.push(FieldError::required(&at.child("name"), "must specify a resource name"));
            }
            if field == "containerResource" {
                match field::text_or_empty(source, &["container"]) {
                    "" => errors.push(FieldError::required(&at.child("container"), "must specify a container")),
                    name => invalid(errors, &at.child("container"), name, names::dns1123_label(name)),
                }
            }
        }
        _ => {
            if field == "object" {
                check_reference(&source["describedObject"], &at.child("describedObject"), errors);
            }
            check_path_segment(&source["metric"], "name", "must specify a metric name", &at.child("metric"), errors);
        }
    }

    let target = &source["target"];
    let at = at.child("target");
    check_target(target, &at, errors);

    let has = |field: &str| field::get(target, &[field]).is_some();
    let (missing, detail) = match field {
        "object" => ("averageValue", "must set either a target value or averageValue"),
        "external" => ("averageValue", "must set either a target value for metric or a per-pod target"),
        "pods" => ("averageValue", "must specify a positive target averageValue"),
        _ => ("averageUtilization", "must set either a target raw value or a target utilization"),
    };
    let alternative = match field {
        "object" | "external" => Some("value"),
        "pods" => None,
        _ => Some("averageValue"),
    };
    if !has(missing) && alternative.is_none_or(|field| !has(field)) {
        errors.push(FieldError::required(&at.child(missing), detail));
    }

    let both = match field {
        "external" => Some(("value", "may not set both a target value for metric and a per-pod target")),
        "resource" | "containerResource" => {
            Some(("averageValue", "may not set both a target raw value and a target utilization"))
        }
        _ => None,
    };
    if let Some((field, detail)) = both.filter(|(field, _)| has(field) && has(missing)) {
        errors.push(FieldError::forbidden(&at.child(field), detail));
    }
}

fn check_target(target: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let kind = field::text_or_empty(target, &["type"]);
    if kind.is_empty() {
        errors.push(FieldError::required(&at.child("type"), "must specify a metric target type"));
    }
    if !["Utilization", "Value", "AverageValue"].contains(&kind) {
        let detail = "must be either Utilization, Value, or AverageValue";
        errors.push(FieldError::invalid(&at.child("type"), &kind.into(), detail));
    }

    for field in ["value", "averageValue"] {
        if let Some(amount) = field::get(target, &[field])
            && Quantity::from_value(amount).is_ok_and(|amount| amount.nano() <= 0)
        {
            errors.push(FieldError::invalid(&at.child(field), amount, "must be positive"));
        }
    }

    if let Some(percent) = field::int(target, &["averageUtilization"]).filter(|percent| *percent < 1) {
        errors.push(FieldError::invalid(&at.child("averageUtilization"), &percent.into(), "must be greater than 0"));
    }
}
