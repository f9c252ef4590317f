//! Validation of Events, in the core group and in `events.k8s.io`.
//!
//! An Event of `events.k8s.io` is converted to the core group before it is checked, so its errors use the field names
//! of the core group, such as `involvedObject` for `regarding`. The one exception is `reportingController`: errors keep
//! that name, although the core group calls the field `reportingComponent`.

use quilt_values::field_error::{FieldError, Path};
use quilt_values::{field, go_struct, names};
use serde_json::Value;

use super::tables::{Findings, Subject};
use super::{IMMUTABLE, invalid};
use crate::codec::convert;
use crate::kinds::registry::registry;

pub(super) fn check_core(subject: &Subject<'_>, findings: &mut Findings) {
    check_common(subject.value, "reportingComponent", &mut findings.errors);
}

fn is_set(event: &Value, field: &str) -> bool {
    field::get(event, &[field]).is_some_and(|value| !value.is_null() && *value != "" && *value != serde_json::json!({}))
}

/// Returns an `Invalid` error that shows an empty value, as Kubernetes does for these fields.
fn refuse(field: &str, detail: &str) -> FieldError {
    FieldError::invalid(&Path::new(field), &"".into(), detail)
}

fn check_common(event: &Value, controller_field: &str, errors: &mut Vec<FieldError>) {
    let text = |field: &str| field::text_or_empty(event, &[field]);
    let namespace = field::text_or_empty(event, &["metadata", "namespace"]);
    let involved = field::text_or_empty(event, &["involvedObject", "namespace"]);

    let has_time = is_set(event, "eventTime");
    let fits = match involved {
        "" => namespace == "default" || (has_time && namespace == "kube-system"),
        involved => has_time || involved == namespace,
    };
    if !fits {
        let at = Path::new("involvedObject.namespace");
        errors.push(FieldError::invalid(&at, &involved.into(), "does not match event.namespace"));
    }

    if !has_time {
        return;
    }

    let controller = text("reportingComponent");
    let at = Path::new(controller_field);
    if controller.is_empty() {
        errors.push(FieldError::required(&at, ""));
    }
    invalid(errors, &at, controller, names::qualified_name(controller));

    for (field, max) in [("reportingInstance", 128), ("action", 128), ("reason", 128), ("message", 1024)] {
        if text(field).is_empty() && field != "message" {
            errors.push(FieldError::required(&Path::new(field), ""));
        } else if text(field).len() > max {
            errors.push(refuse(field, &format!("can have at most {max} characters")));
        }
    }
}

fn to_core(event: &Value) -> Value {
    let mut event = event.clone();
    let kind = registry().kind("events.k8s.io", "v1", "Event").expect("the table has Events: a test checks it");
    convert::to_stored(kind, &mut event).expect("only custom kinds need a webhook");
    event
}

/// Checks an Event of `events.k8s.io`. Apart from metadata, an update can change only the field `series`.
pub(super) fn check(subject: &Subject<'_>, findings: &mut Findings) {
    let event = to_core(subject.value);
    let old = subject.old.map(to_core);
    let errors = &mut findings.errors;

    check_common(&event, "reportingController", errors);
    if let Some(series) = field::get(&event, &["series"]) {
        if field::int(series, &["count"]).unwrap_or(0) < 2 {
            errors.push(refuse("series.count", "should be at least 2"));
        }
        if !is_set(series, "lastObservedTime") {
            errors.push(FieldError::required(&Path::new("series.lastObservedTime"), ""));
        }
    }

    match old {
        Some(old) => check_unchanged(&event, &old, errors),
        None => check_new(&event, errors),
    }
}

fn check_new(event: &Value, errors: &mut Vec<FieldError>) {
    let name = field::text_or_empty(event, &["metadata", "name"]);
    if !name.is_empty() {
        invalid(errors, &Path::new("metadata.name"), name, names::dns1123_subdomain(name));
    }

    if !is_set(event, "eventTime") {
        errors.push(FieldError::required(&Path::new("eventTime"), ""));
    }

    let kind = field::text_or_empty(event, &["type"]);
    if !["Normal", "Warning"].contains(&kind) {
        errors.push(refuse("type", &format!("has invalid value: {kind}")));
    }

    let deprecated = ["firstTimestamp", "lastTimestamp", "count", "source"].into_iter();
    errors.extend(deprecated.filter(|field| is_set(event, field)).map(|field| refuse(field, "needs to be unset")));
}

fn check_unchanged(event: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    const FIELDS: &str = "involvedObject reason message source firstTimestamp lastTimestamp count type eventTime action \
                          related reportingComponent reportingInstance";
    for field in FIELDS.split(' ').filter(|field| is_set(event, field) || is_set(old, field)) {
        let [value, before] = [event, old].map(|event| event.get(field).unwrap_or(&Value::Null));
        if value != before {
            let at = Path::new(if field == "reportingComponent" { "reportingController" } else { field });
            let is_removed_text = value.is_null() && before.is_string() && !field.contains("Time");
            let shape = match field {
                "source" => "Component Host",
                _ => "Kind Namespace Name UID APIVersion ResourceVersion FieldPath",
            };
            let shown = if is_removed_text { "".into() } else { value.clone() };
            errors.push(go_struct::invalid(&at, &shown, shape, IMMUTABLE));
        }
    }
}
