//! Deployments, ReplicaSets, ReplicationControllers, StatefulSets and DaemonSets.

use serde_json::Value;

use super::{FieldError, Path, immutable, invalid, not_negative, one_of, pod};
use crate::int_or_string;
use crate::names;
use crate::place;
use crate::select::LabelSelector;

pub(crate) fn deployment(object: &Value, errors: &mut Vec<FieldError>) {
    let (spec, at) = (&object["spec"], Path::new("spec"));
    not_negative(spec, "replicas", &at, errors);
    selected_template(object, "deployment", Restart::Always("ReplicaSet"), errors);
    for field in ["minReadySeconds", "revisionHistoryLimit", "progressDeadlineSeconds"] {
        not_negative(spec, field, &at, errors);
    }
    if let Some(deadline) = place::int(spec, &["progressDeadlineSeconds"])
        && deadline <= place::int(spec, &["minReadySeconds"]).unwrap_or(0)
    {
        let at = at.child("progressDeadlineSeconds");
        errors.push(FieldError::invalid(&at, &deadline.into(), "must be greater than minReadySeconds"));
    }
    let at = at.child("strategy");
    if let Some(strategy) = place::get(spec, &["strategy"]) {
        one_of(strategy, "type", &["Recreate", "RollingUpdate"], &at, errors);
        let rolling = place::get(strategy, &["rollingUpdate"]);
        match (place::text_or_empty(strategy, &["type"]), rolling) {
            ("Recreate", Some(_)) => errors.push(FieldError::forbidden(
                &at.child("rollingUpdate"),
                "may not be specified when strategy `type` is 'Recreate'",
            )),
            ("RollingUpdate", Some(rolling)) => rolling_update(rolling, &at.child("rollingUpdate"), errors),
            _ => {}
        }
    }
}

fn rolling_update(rolling: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let surge = share(rolling, "maxSurge", at, errors);
    let unavailable = share(rolling, "maxUnavailable", at, errors);
    let at = at.child("maxUnavailable");
    if let Some(percent) = place::text(rolling, &["maxUnavailable"])
        && unavailable.is_some_and(|percent| percent > 100)
    {
        errors.push(FieldError::invalid(&at, &percent.into(), "must not be greater than 100%"));
    }
    if surge == Some(0) && unavailable == Some(0) {
        let value = place::get(rolling, &["maxUnavailable"]).unwrap_or(&Value::Null);
        errors.push(FieldError::invalid(&at, value, "may not be 0 when `maxSurge` is 0"));
    }
}

/// The number, or percentage, at `key`. Adds an error if it is neither, or negative.
fn share(holder: &Value, key: &str, at: &Path, errors: &mut Vec<FieldError>) -> Option<i64> {
    let at = at.child(key);
    let value = place::get(holder, &[key])?;
    match value {
        Value::String(text) => match int_or_string::percentage(text) {
            Ok(percent) => Some(percent),
            Err(error) => {
                errors.push(FieldError::invalid(&at, value, &error.to_string()));
                None
            }
        },
        _ => {
            let number = value.as_i64()?;
            if number < 0 {
                errors.push(FieldError::invalid(&at, value, super::NOT_NEGATIVE));
            }
            Some(number)
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Restart {
    /// In Pods of this kind of owner.
    Always(&'static str),
    NotAlways,
}

/// Checks that the selector is not empty and selects the template's Pods, and that the template is valid.
pub(super) fn selected_template(object: &Value, word: &str, restart: Restart, errors: &mut Vec<FieldError>) {
    let at = Path::new("spec");
    let selector = place::get(object, &["spec", "selector"]);
    let template = place::get(object, &["spec", "template"]);
    let Some(value) = selector else {
        errors.push(FieldError::required(&at.child("selector"), ""));
        return restarting_template(template, &at, restart, errors);
    };
    match LabelSelector::from_object(Some(value)) {
        Err(error) => errors.push(FieldError::invalid(&at.child("selector"), value, &error.to_string())),
        Ok(selector) if selector.is_everything() => {
            let detail = format!("empty selector is invalid for {word}");
            errors.push(FieldError::invalid(&at.child("selector"), value, &detail));
        }
        Ok(selector) => {
            if let Some(template) = template {
                let labels = place::get(template, &["metadata", "labels"]);
                if !selector.matches(labels.and_then(Value::as_object)) {
                    let empty = Value::Object(serde_json::Map::new());
                    let at = at.child("template").child("metadata").child("labels");
                    let detail = "`selector` does not match template `labels`";
                    errors.push(FieldError::invalid(&at, labels.unwrap_or(&empty), detail));
                }
            }
        }
    }
    restarting_template(template, &at, restart, errors);
}

pub(super) fn restarting_template(template: Option<&Value>, at: &Path, restart: Restart, errors: &mut Vec<FieldError>) {
    let at = at.child("template");
    let Some(template) = template else {
        errors.push(FieldError::required(&at, ""));
        return;
    };
    pod::template(template, &at, errors);
    let policy = place::text_or_empty(template, &["spec", "restartPolicy"]);
    let at_policy = at.child("spec").child("restartPolicy");
    match (restart, policy) {
        (Restart::Always(_), "Never" | "OnFailure") => {
            errors.push(FieldError::not_supported(&at_policy, &policy.into(), &["Always"]));
        }
        // The default, which says that none was given.
        (Restart::NotAlways, "Always") => {
            errors.push(FieldError::required(&at_policy, "valid values: \"OnFailure\", \"Never\""));
        }
        _ => {}
    }
    if let Restart::Always(owner) = restart
        && place::get(template, &["spec", "activeDeadlineSeconds"]).is_some()
    {
        let at = at.child("spec").child("activeDeadlineSeconds");
        errors.push(FieldError::forbidden(&at, &format!("activeDeadlineSeconds in {owner} is not Supported")));
    }
}

pub(crate) fn selector_immutable(new: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    immutable(&new["spec"], &old["spec"], "selector", &Path::new("spec"), errors);
}

pub(crate) fn replica_set(object: &Value, errors: &mut Vec<FieldError>) {
    let (spec, at) = (&object["spec"], Path::new("spec"));
    not_negative(spec, "replicas", &at, errors);
    not_negative(spec, "minReadySeconds", &at, errors);
    selected_template(object, "replicaset", Restart::Always("ReplicaSet"), errors);
}

pub(crate) fn replication_controller(object: &Value, errors: &mut Vec<FieldError>) {
    let (spec, at) = (&object["spec"], Path::new("spec"));
    not_negative(spec, "replicas", &at, errors);
    let selector = place::map(spec, &["selector"]);
    if selector.is_none_or(serde_json::Map::is_empty) {
        errors.push(FieldError::required(&at.child("selector"), ""));
    } else if let Some(template) = place::get(spec, &["template"])
        && !LabelSelector::from_map(selector).matches(place::map(template, &["metadata", "labels"]))
    {
        let at = at.child("template").child("metadata").child("labels");
        let labels = place::get(template, &["metadata", "labels"]).unwrap_or(&Value::Null);
        errors.push(FieldError::invalid(&at, labels, "`selector` does not match template `labels`"));
    }
    restarting_template(place::get(spec, &["template"]), &at, Restart::Always("ReplicationController"), errors);
}

pub(crate) fn stateful_set(object: &Value, errors: &mut Vec<FieldError>) {
    let (spec, at) = (&object["spec"], Path::new("spec"));
    for field in ["replicas", "minReadySeconds", "revisionHistoryLimit"] {
        not_negative(spec, field, &at, errors);
    }
    if let Some(start) = place::get(spec, &["ordinals"]) {
        not_negative(start, "start", &at.child("ordinals"), errors);
    }
    let policy = place::text_or_empty(spec, &["podManagementPolicy"]);
    if !["", "OrderedReady", "Parallel"].contains(&policy) {
        let detail = "must be 'OrderedReady' or 'Parallel'";
        errors.push(FieldError::invalid(&at.child("podManagementPolicy"), &policy.into(), detail));
    }
    let service = place::text_or_empty(spec, &["serviceName"]);
    if !service.is_empty() {
        invalid(errors, &at.child("serviceName"), service, names::dns1123_label(service));
    }
    if let Some(strategy) = place::get(spec, &["updateStrategy"]) {
        let at = at.child("updateStrategy");
        if !["", "OnDelete", "RollingUpdate"].contains(&place::text_or_empty(strategy, &["type"])) {
            errors.push(FieldError::invalid(&at, strategy, "must be 'RollingUpdate' or 'OnDelete'"));
        }
        if let Some(rolling) = place::get(strategy, &["rollingUpdate"]) {
            if place::text(strategy, &["type"]) == Some("OnDelete") {
                let detail = "only allowed for updateStrategy 'RollingUpdate'";
                errors.push(FieldError::invalid(&at.child("rollingUpdate"), rolling, detail));
            }
            not_negative(rolling, "partition", &at.child("rollingUpdate"), errors);
        }
    }
    for (index, claim) in place::items(spec, &["volumeClaimTemplates"]).iter().enumerate() {
        let at = at.child("volumeClaimTemplates").index(index);
        if place::text_or_empty(claim, &["metadata", "name"]).is_empty() {
            errors.push(FieldError::required(&at.child("metadata").child("name"), ""));
        }
    }
    // Claims become volumes of every Pod, so mounts may name them.
    let mut with_claims = object.clone();
    let claims: Vec<Value> = place::items(spec, &["volumeClaimTemplates"])
        .iter()
        .filter_map(|claim| place::text(claim, &["metadata", "name"]))
        .map(|name| serde_json::json!({"name": name, "persistentVolumeClaim": {"claimName": name}}))
        .collect();
    if let Some(pod_spec) = place::ensure_map(&mut with_claims, &["spec", "template", "spec"])
        && !claims.is_empty()
    {
        let volumes = pod_spec.entry("volumes").or_insert(Value::Null);
        let mut all = volumes.as_array().cloned().unwrap_or_default();
        let new = claims.into_iter().filter(|claim| all.iter().all(|volume| volume["name"] != claim["name"]));
        let new: Vec<Value> = new.collect();
        all.extend(new);
        *volumes = all.into();
    }
    let checked = if place::get(object, &["spec", "template"]).is_some() { &with_claims } else { object };
    selected_template(checked, "statefulset", Restart::Always("StatefulSet"), errors);
}

pub(crate) fn stateful_set_update(new: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    const CHANGEABLE: [&str; 7] = [
        "replicas",
        "ordinals",
        "template",
        "updateStrategy",
        "revisionHistoryLimit",
        "persistentVolumeClaimRetentionPolicy",
        "minReadySeconds",
    ];
    let (Some(old_spec), Some(new_spec)) = (old.get("spec"), new.get("spec")) else { return };
    let mut checked = new_spec.clone();
    for field in CHANGEABLE {
        place::keep(&mut checked, old_spec, &[field]);
    }
    if checked != *old_spec {
        let detail = "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', \
                      'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and \
                      'minReadySeconds' are forbidden";
        errors.push(FieldError::forbidden(&Path::new("spec"), detail));
    }
}

pub(crate) fn daemon_set(object: &Value, errors: &mut Vec<FieldError>) {
    let (spec, at) = (&object["spec"], Path::new("spec"));
    not_negative(spec, "minReadySeconds", &at, errors);
    not_negative(spec, "revisionHistoryLimit", &at, errors);
    selected_template(object, "daemonset", Restart::Always("DaemonSet"), errors);
    if let Some(strategy) = place::get(spec, &["updateStrategy"]) {
        let at = at.child("updateStrategy");
        one_of(strategy, "type", &["OnDelete", "RollingUpdate"], &at, errors);
        if let Some(rolling) = place::get(strategy, &["rollingUpdate"]) {
            let at = at.child("rollingUpdate");
            let surge = share(rolling, "maxSurge", &at, errors).unwrap_or(0);
            let unavailable = share(rolling, "maxUnavailable", &at, errors).unwrap_or(0);
            if surge == 0 && unavailable == 0 {
                let detail = "cannot be 0 when maxSurge is 0";
                let value = place::get(rolling, &["maxUnavailable"]).unwrap_or(&Value::Null);
                errors.push(FieldError::invalid(&at.child("maxUnavailable"), value, detail));
            }
        }
    }
}
