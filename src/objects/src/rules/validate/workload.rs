//! Validation of `quilt.sh/v1` Workloads.
//!
//! A Workload runs a number of replicas of one command. The rules for its `spec` are the same in the Kubernetes API and
//! in the Quilt API, the control plane's own REST API.

use std::collections::BTreeSet;

use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use serde_json::Value;

const REPLICAS_MAX: i64 = 10_000;
const NAME_CHARS_MAX: usize = 253;
/// The highest CPU limit. No machine has this much, and every amount computed from it fits in a Kubernetes quantity.
const CPU_PERCENT_MAX: f64 = 1e9;
const GPUS_MAX: i64 = 1024;
/// The size of the largest spec: the limit of a stored object, minus room for metadata and status.
const SPEC_BYTES_MAX: usize = 1 << 20;

pub(crate) fn workload(object: &Value, errors: &mut Vec<FieldError>) {
    let at = Path::new("spec");
    let Some(spec) = field::get(object, &["spec"]) else {
        errors.push(FieldError::required(&at, ""));
        return;
    };

    check_range(spec, "replicas", 1, REPLICAS_MAX, &at, errors);
    if field::get(spec, &["replicas"]).is_none() {
        errors.push(FieldError::required(&at.child("replicas"), ""));
    }

    match field::text_or_empty(spec, &["name"]) {
        "" => errors.push(FieldError::required(&at.child("name"), "")),
        name if name.chars().count() > NAME_CHARS_MAX || name.chars().any(char::is_control) => {
            let detail = format!("must have 1 to {NAME_CHARS_MAX} printable characters");
            errors.push(FieldError::invalid(&at.child("name"), &Value::from(shown(name)), &detail));
        }
        _ => {}
    }

    if field::items(spec, &["command"]).is_empty() && field::text_or_empty(spec, &["image"]).is_empty() {
        errors.push(FieldError::required(&at.child("command"), "must not be empty without an image"));
    }

    check_range(spec, "memory_limit_mb", 1, i64::from(i32::MAX), &at, errors);
    if let Some(percent) = field::get(spec, &["cpu_limit_percent"])
        && !percent.as_f64().is_some_and(|percent| percent > 0.0 && percent <= CPU_PERCENT_MAX)
    {
        errors.push(FieldError::invalid(
            &at.child("cpu_limit_percent"),
            percent,
            "must be greater than 0 and at most 1000000000",
        ));
    }

    check_range(spec, "gpu_count", 0, GPUS_MAX, &at, errors);
    let ids = field::items(spec, &["gpu_ids"]);
    if field::get(spec, &["gpu_ids"]).is_some() {
        let count = field::int(spec, &["gpu_count"]).unwrap_or(0);
        if i64::try_from(ids.len()) != Ok(count) {
            let value = spec.get("gpu_ids").unwrap_or(&Value::Null);
            let detail = format!("must hold exactly gpu_count ({count}) ids");
            errors.push(FieldError::invalid(&at.child("gpu_ids"), value, &detail));
        }

        let mut known = BTreeSet::new();
        for (index, id) in ids.iter().enumerate() {
            if !known.insert(id.to_string()) {
                errors.push(FieldError::duplicate(&at.child("gpu_ids").index(index), id));
            }
        }
    }

    for field in ["environment", "labels"] {
        for name in field::map(spec, &[field]).into_iter().flatten().map(|(name, _)| name) {
            if name.is_empty() || name.contains(['\0', '=']) {
                let detail = "names must not be empty or hold '='";
                errors.push(FieldError::invalid(&at.child(field), &Value::from(shown(name)), detail));
            }
        }
    }

    if spec.to_string().len() > SPEC_BYTES_MAX {
        errors.push(FieldError::too_long(&at, SPEC_BYTES_MAX));
    }
}

/// Returns the start of a text, for messages.
fn shown(text: &str) -> String {
    text.chars().take(64).collect()
}

fn check_range(spec: &Value, key: &str, min: i64, max: i64, at: &Path, errors: &mut Vec<FieldError>) {
    if let Some(value) = field::get(spec, &[key])
        && !value.as_i64().is_some_and(|number| (min..=max).contains(&number))
    {
        let detail = format!("must be between {min} and {max}, inclusive");
        errors.push(FieldError::invalid(&at.child(key), value, &detail));
    }
}
