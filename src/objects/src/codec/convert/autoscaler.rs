//! Converts HorizontalPodAutoscalers between `autoscaling/v1` and `v2`. `v1` has a field only for a CPU target, and
//! keeps everything else of `v2` as JSON in annotations.

use quilt_values::{document, go_struct};
use serde_json::{Map, Value, json};

use super::section;

const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const CURRENT_METRICS: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";

/// The fields of the JSON in the annotation [`CURRENT_METRICS`], in the order in which Kubernetes writes them.
///
/// This is a [shape](go_struct): braces hold the nested fields of the name before them, and `=` gives the value that is
/// written if the field is absent.
const CURRENT_SHAPE: &str = r#"type object { target { kind name apiVersion } metricName currentValue selector averageValue }
    pods { metricName currentAverageValue selector } resource { name currentAverageUtilization currentAverageValue="0" }
    containerResource { name currentAverageUtilization currentAverageValue="0" container }
    external { metricName metricSelector currentValue currentAverageValue }"#;

/// The fields of a metric source, each with its name in `v1` and its path in `v2`.
type Names = &'static [(&'static str, &'static [&'static str])];

/// The fields of target metrics (`spec.metrics`), by metric source.
const TARGET: &[(&str, Names)] = &[
    (
        "containerResource",
        &[
            ("container", &["container"]),
            ("name", &["name"]),
            ("targetAverageUtilization", &["target", "averageUtilization"]),
            ("targetAverageValue", &["target", "averageValue"]),
        ],
    ),
    (
        "external",
        &[
            ("metricName", &["metric", "name"]),
            ("metricSelector", &["metric", "selector"]),
            ("targetAverageValue", &["target", "averageValue"]),
            ("targetValue", &["target", "value"]),
        ],
    ),
    (
        "object",
        &[
            ("averageValue", &["target", "averageValue"]),
            ("metricName", &["metric", "name"]),
            ("selector", &["metric", "selector"]),
            ("target", &["describedObject"]),
            ("targetValue", &["target", "value"]),
        ],
    ),
    (
        "pods",
        &[
            ("metricName", &["metric", "name"]),
            ("selector", &["metric", "selector"]),
            ("targetAverageValue", &["target", "averageValue"]),
        ],
    ),
    (
        "resource",
        &[
            ("name", &["name"]),
            ("targetAverageUtilization", &["target", "averageUtilization"]),
            ("targetAverageValue", &["target", "averageValue"]),
        ],
    ),
];

/// The fields of current metrics (`status.currentMetrics`), by metric source.
const CURRENT: &[(&str, Names)] = &[
    (
        "containerResource",
        &[
            ("container", &["container"]),
            ("currentAverageUtilization", &["current", "averageUtilization"]),
            ("currentAverageValue", &["current", "averageValue"]),
            ("name", &["name"]),
        ],
    ),
    (
        "external",
        &[
            ("currentAverageValue", &["current", "averageValue"]),
            ("currentValue", &["current", "value"]),
            ("metricName", &["metric", "name"]),
            ("metricSelector", &["metric", "selector"]),
        ],
    ),
    (
        "object",
        &[
            ("averageValue", &["current", "averageValue"]),
            ("currentValue", &["current", "value"]),
            ("metricName", &["metric", "name"]),
            ("selector", &["metric", "selector"]),
            ("target", &["describedObject"]),
        ],
    ),
    (
        "pods",
        &[
            ("currentAverageValue", &["current", "averageValue"]),
            ("metricName", &["metric", "name"]),
            ("selector", &["metric", "selector"]),
        ],
    ),
    (
        "resource",
        &[
            ("currentAverageUtilization", &["current", "averageUtilization"]),
            ("currentAverageValue", &["current", "averageValue"]),
            ("name", &["name"]),
        ],
    ),
];

pub(super) fn to_v2(scaler: &mut Map<String, Value>) {
    let mut metrics = list(take_annotation(scaler, METRICS))
        .into_iter()
        .map(|metric| metric_to_v2(&metric, TARGET, true))
        .collect::<Vec<_>>();
    let mut current = list(take_annotation(scaler, CURRENT_METRICS))
        .into_iter()
        .map(|metric| metric_to_v2(&metric, CURRENT, false))
        .collect::<Vec<_>>();
    let behavior = take_annotation(scaler, BEHAVIOR).filter(Value::is_object).map(from_go_names);
    let conditions = take_annotation(scaler, CONDITIONS).filter(Value::is_array);

    if let Some(spec) = scaler.get_mut("spec").and_then(Value::as_object_mut) {
        if let Some(percent) = spec.remove("targetCPUUtilizationPercentage") {
            let target = json!({"type": "Utilization", "averageUtilization": percent});
            metrics.push(json!({"type": "Resource", "resource": {"name": "cpu", "target": target}}));
        }
        if !metrics.is_empty() {
            spec.insert("metrics".to_owned(), Value::Array(metrics));
        }
        put(spec, "behavior", behavior);
    }

    let measured =
        scaler.get_mut("status").and_then(|status| status.as_object_mut()?.remove("currentCPUUtilizationPercentage"));
    if let Some(percent) = measured
        && !current.iter().any(|metric| find_cpu(metric, "current").is_some())
    {
        current
            .push(json!({"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": percent}}}));
    }

    let current = if current.is_empty() { None } else { Some(Value::Array(current)) };
    if (current.is_some() || conditions.is_some())
        && let Some(status) = section(scaler, "status")
    {
        put(status, "currentMetrics", current);
        put(status, "conditions", conditions);
    }
}

pub(super) fn to_v1(scaler: &mut Map<String, Value>) {
    let mut annotations = Vec::new();
    if let Some(spec) = scaler.get_mut("spec").and_then(Value::as_object_mut) {
        let mut metrics = list(spec.remove("metrics"));
        let percent = take_cpu(&mut metrics);
        put(spec, "targetCPUUtilizationPercentage", percent);
        annotations.push((METRICS, metrics_to_v1(&metrics, TARGET)));
        annotations.push((BEHAVIOR, spec.remove("behavior")));
    }

    if let Some(status) = scaler.get_mut("status").and_then(Value::as_object_mut) {
        let current = list(status.remove("currentMetrics"));
        put(
            status,
            "currentCPUUtilizationPercentage",
            current.iter().find_map(|metric| find_cpu(metric, "current")).cloned(),
        );
        annotations.push((CURRENT_METRICS, metrics_to_v1(&current, CURRENT)));
        annotations.push((CONDITIONS, status.remove("conditions").filter(|list| *list != json!([]))));
    }

    for (name, value) in annotations {
        let Some(value) = value else { continue };
        if let Some(annotations) = section(scaler, "metadata").and_then(|metadata| section(metadata, "annotations")) {
            let shape = if name == CURRENT_METRICS { CURRENT_SHAPE } else { "" };
            annotations.insert(name.to_owned(), go_struct::show(&value, shape).into());
        }
    }
}

fn metrics_to_v1(metrics: &[Value], names: &[(&str, Names)]) -> Option<Value> {
    (!metrics.is_empty()).then(|| metrics.iter().map(|metric| metric_to_v1(metric, names)).collect())
}

/// Returns the utilization percentage of a CPU metric, for which `v1` has a field. `member` is `target` or `current`.
fn find_cpu<'a>(metric: &'a Value, member: &str) -> Option<&'a Value> {
    let resource = metric.get("resource")?;
    let is_cpu = metric.get("type")? == "Resource" && resource.get("name")? == "cpu";
    if !is_cpu {
        return None;
    }
    resource.get(member)?.get("averageUtilization")
}

/// Removes the first CPU target that has only a percentage, and returns the percentage.
fn take_cpu(metrics: &mut Vec<Value>) -> Option<Value> {
    let is_plain = |metric: &Value| metric.pointer("/resource/target/averageValue").is_none();
    let at = metrics.iter().position(|metric| is_plain(metric) && find_cpu(metric, "target").is_some())?;
    find_cpu(&metrics.remove(at), "target").cloned()
}

/// Lowercases the first letter of every key and drops nulls. Kubernetes writes the behavior annotation with Go's field
/// names, and with nulls.
fn from_go_names(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(from_go_names).collect(),
        Value::Object(fields) => {
            let rename = |(mut name, value): (String, Value)| {
                name.get_mut(..1).into_iter().for_each(str::make_ascii_lowercase);
                (name, from_go_names(value))
            };
            Value::Object(fields.into_iter().filter(|(_, value)| !value.is_null()).map(rename).collect())
        }
        other => other,
    }
}

fn metric_to_v1(metric: &Value, names: &[(&str, Names)]) -> Value {
    let mut out = json!({"type": metric.get("type")});
    for (member, fields) in names {
        let Some(source) = metric.get(*member) else { continue };
        for (name, path) in *fields {
            if let Some(value) = path.iter().try_fold(source, |place, key| place.get(*key)) {
                set(&mut out, &[member, name], value.clone());
            }
        }
    }

    out
}

fn metric_to_v2(metric: &Value, names: &[(&str, Names)], is_target: bool) -> Value {
    let mut out = json!({"type": metric.get("type")});
    for (member, fields) in names {
        let Some(source) = metric.get(*member) else { continue };
        for (name, path) in *fields {
            if let Some(value) = source.get(*name) {
                let path: Vec<&str> = std::iter::once(*member).chain(path.iter().copied()).collect();
                set(&mut out, &path, value.clone());
            }
        }

        if is_target {
            let target = out.get(*member).and_then(|found| found.get("target"));
            let has = |name: &str| target.is_some_and(|target| target.get(name).is_some());
            let kind = match (has("averageUtilization"), has("averageValue")) {
                (true, _) => "Utilization",
                (false, true) => "AverageValue",
                (false, false) => "Value",
            };
            set(&mut out, &[member, "target", "type"], kind.into());
        }
    }

    out
}

fn set(out: &mut Value, path: &[&str], value: Value) {
    quilt_values::field::set(out, path, value);
}

fn put(map: &mut Map<String, Value>, key: &str, value: Option<Value>) {
    if let Some(value) = value {
        map.insert(key.to_owned(), value);
    }
}

fn list(value: Option<Value>) -> Vec<Value> {
    match value {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    }
}

/// Removes an annotation and parses its JSON. An annotation that is not JSON stays.
fn take_annotation(scaler: &mut Map<String, Value>, name: &str) -> Option<Value> {
    let metadata = scaler.get_mut("metadata")?.as_object_mut()?;
    let annotations = metadata.get_mut("annotations")?.as_object_mut()?;
    let value = document::parse(annotations.get(name)?.as_str()?.as_bytes()).ok()?.value;

    annotations.remove(name);
    if annotations.is_empty() {
        metadata.remove("annotations");
    }
    Some(value)
}
