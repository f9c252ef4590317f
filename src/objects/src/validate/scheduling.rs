//! What a Pod spec says to the scheduler: tolerations, affinity and spread constraints.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{FieldError, Path, invalid, labels, one_of, required_text};
use crate::{names, place};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
const TERMS: &str = "nodeSelectorTerms";

pub(super) fn rules(spec: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    tolerations(spec, &at.child("tolerations"), errors);
    if let Some(affinity) = place::get(spec, &["affinity", "nodeAffinity"]) {
        node_affinity(affinity, &at.child("affinity").child("nodeAffinity"), errors);
    }
    for rule in ["podAffinity", "podAntiAffinity"] {
        if let Some(affinity) = place::get(spec, &["affinity", rule]) {
            pod_affinity(affinity, &at.child("affinity").child(rule), errors);
        }
    }
    spread_constraints(spec, at, errors);
}

/// The items of a list in `holder`, each with its path.
fn each<'a>(holder: &'a Value, list: &'a str, at: &'a Path) -> impl Iterator<Item = (&'a Value, Path)> {
    place::items(holder, &[list]).iter().enumerate().map(move |(index, item)| (item, at.child(list).index(index)))
}

fn tolerations(spec: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    for (index, toleration) in place::items(spec, &["tolerations"]).iter().enumerate() {
        let at = at.index(index);
        let key = place::text_or_empty(toleration, &["key"]);
        let operator = place::text_or_empty(toleration, &["operator"]);
        let value = place::text_or_empty(toleration, &["value"]);
        if !key.is_empty() {
            invalid(errors, &at.child("key"), key, names::qualified_name(key));
        } else if operator != "Exists" {
            let detail = "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
            errors.push(FieldError::invalid(&at.child("operator"), &operator.into(), detail));
        }
        one_of(toleration, "operator", &["Equal", "Exists"], &at, errors);
        if operator == "Exists" && !value.is_empty() {
            let detail = "value must be empty when `operator` is 'Exists'";
            errors.push(FieldError::invalid(&at.child("operator"), &value.into(), detail));
        }
        one_of(toleration, "effect", &["NoExecute", "NoSchedule", "PreferNoSchedule"], &at, errors);
        if place::get(toleration, &["tolerationSeconds"]).is_some()
            && place::text_or_empty(toleration, &["effect"]) != "NoExecute"
        {
            let detail = "effect must be 'NoExecute' when `tolerationSeconds` is set";
            let effect = place::text_or_empty(toleration, &["effect"]);
            errors.push(FieldError::invalid(&at.child("effect"), &effect.into(), detail));
        }
    }
}

fn node_affinity(affinity: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    if let Some(required) = place::get(affinity, &[REQUIRED]) {
        let at = at.child(REQUIRED);
        if place::items(required, &[TERMS]).is_empty() {
            errors.push(FieldError::required(&at.child(TERMS), "must have at least one node selector term"));
        }
        each(required, TERMS, &at).for_each(|(term, at)| node_term(term, &at, errors));
    }
    for (term, at) in each(affinity, PREFERRED, at) {
        weight(term, &at, errors);
        node_term(&term["preference"], &at.child("preference"), errors);
    }
}

fn weight(term: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let weight = place::int(term, &["weight"]).unwrap_or_default();
    if !(1..=100).contains(&weight) {
        errors.push(FieldError::invalid(&at.child("weight"), &weight.into(), "must be in the range 1-100"));
    }
}

fn node_term(term: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    for (expression, at) in each(term, "matchExpressions", at) {
        if !matches!(place::text_or_empty(expression, &["operator"]), "Gt" | "Lt") {
            requirement(expression, &at, errors);
        } else if place::items(expression, &["values"]).len() != 1 {
            let detail = "must be specified single value when `operator` is 'Lt' or 'Gt'";
            errors.push(FieldError::required(&at.child("values"), detail));
        }
    }
    for (field, at) in each(term, "matchFields", at) {
        let (key, operator) = (place::text_or_empty(field, &["key"]), place::text_or_empty(field, &["operator"]));
        if !matches!(operator, "In" | "NotIn") {
            errors.push(FieldError::invalid(&at.child("operator"), &operator.into(), "not a valid selector operator"));
        } else if place::items(field, &["values"]).len() != 1 {
            let detail = "must be only one value when `operator` is 'In' or 'NotIn' for node field selector";
            errors.push(FieldError::required(&at.child("values"), detail));
        }
        if key != "metadata.name" {
            errors.push(FieldError::invalid(&at.child("key"), &key.into(), "not a valid field selector key"));
        }
    }
}

/// One requirement on a label.
fn requirement(expression: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let has_values = !place::items(expression, &["values"]).is_empty();
    match place::text_or_empty(expression, &["operator"]) {
        "In" | "NotIn" if !has_values => {
            let detail = "must be specified when `operator` is 'In' or 'NotIn'";
            errors.push(FieldError::required(&at.child("values"), detail));
        }
        "Exists" | "DoesNotExist" if has_values => {
            let detail = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
            errors.push(FieldError::forbidden(&at.child("values"), detail));
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        other => {
            errors.push(FieldError::invalid(&at.child("operator"), &other.into(), "not a valid selector operator"));
        }
    }
    let key = place::text_or_empty(expression, &["key"]);
    invalid(errors, &at.child("key"), key, names::qualified_name(key));
}

fn selector(holder: &Value, field: &str, at: &Path, errors: &mut Vec<FieldError>) {
    let Some(selector) = place::get(holder, &[field]) else { return };
    let at = at.child(field);
    labels(place::get(selector, &["matchLabels"]), &at.child("matchLabels"), errors);
    each(selector, "matchExpressions", &at).for_each(|(expression, at)| requirement(expression, &at, errors));
}

fn pod_affinity(affinity: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    each(affinity, REQUIRED, at).for_each(|(term, at)| pod_term(term, &at, errors));
    for (term, at) in each(affinity, PREFERRED, at) {
        weight(term, &at, errors);
        pod_term(&term["podAffinityTerm"], &at.child("podAffinityTerm"), errors);
    }
}

fn pod_term(term: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    selector(term, "labelSelector", at, errors);
    selector(term, "namespaceSelector", at, errors);
    for namespace in place::items(term, &["namespaces"]).iter().filter_map(Value::as_str) {
        invalid(errors, &at.child("namespace"), namespace, names::dns1123_label(namespace));
    }
    match place::text_or_empty(term, &["topologyKey"]) {
        "" => errors.push(FieldError::required(&at.child("topologyKey"), "can not be empty")),
        key => invalid(errors, &at.child("topologyKey"), key, names::qualified_name(key)),
    }
}

fn spread_constraints(spec: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let mut known = BTreeSet::new();
    for (constraint, at) in each(spec, "topologySpreadConstraints", at) {
        for (field, absent) in [("maxSkew", 0), ("minDomains", 1)] {
            let number = place::int(constraint, &[field]).unwrap_or(absent);
            if number <= 0 {
                errors.push(FieldError::invalid(&at.child(field), &number.into(), "must be greater than zero"));
            }
        }
        let key = required_text(constraint, "topologyKey", &at, errors);
        let when = required_text(constraint, "whenUnsatisfiable", &at, errors);
        one_of(constraint, "whenUnsatisfiable", &["DoNotSchedule", "ScheduleAnyway"], &at, errors);
        if let Some((key, when)) = key.zip(when).filter(|pair| !known.insert(*pair)) {
            let at = at.child("{topologyKey, whenUnsatisfiable}");
            errors.push(FieldError::duplicate(&at, &format!("{{{key}, {when}}}").into()));
        }
        for policy in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            one_of(constraint, policy, &["Honor", "Ignore"], &at, errors);
        }
        selector(constraint, "labelSelector", &at, errors);
    }
}

/// Checks that a changed spec permits no node that the old one does not. Preferences may change in any way.
pub(super) fn narrowed(new: &Value, old: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let mut selected = place::map(old, &["nodeSelector"]).into_iter().flatten();
    if selected.any(|(label, value)| place::get(new, &["nodeSelector", label]) != Some(value)) {
        let detail = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        errors.push(FieldError::invalid(&at.child("nodeSelector"), &new["nodeSelector"], detail));
    }
    let path = ["affinity", "nodeAffinity", REQUIRED, TERMS];
    let at = path.iter().fold(at.clone(), |at, step| at.child(step));
    let (new, old) = (place::items(new, &path), place::items(old, &path));
    if !old.is_empty() && new.len() != old.len() {
        let detail = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
        errors.push(FieldError::invalid(&at, &new.into(), detail));
        return;
    }
    for (index, (new, old)) in new.iter().zip(old).enumerate() {
        let keeps = |list: &&str| place::items(new, &[list]).starts_with(place::items(old, &[list]));
        if !["matchExpressions", "matchFields"].iter().all(keeps) {
            errors.push(FieldError::invalid(
                &at.index(index),
                new,
                "only additions are allowed (no mutations or deletions)",
            ));
        }
    }
}
