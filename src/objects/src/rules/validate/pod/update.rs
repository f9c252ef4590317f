//! Checks an update of a Pod's spec, in which only a few fields may change.

use std::collections::{HashMap, HashSet};

use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use serde_json::Value;

use crate::rules::validate::scheduling;
use crate::rules::validate::tables::{Findings, Subject};

const UPDATE_FORBIDDEN: &str = "pod updates may not change fields other than \
    `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only \
    additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was \
    previously negative)";

/// Checks that an update makes only the changes that Kubernetes allows in the spec of a Pod.
///
/// An update may change images and `tolerationSeconds`, set or lower `activeDeadlineSeconds`, add tolerations and
/// ephemeral containers, remove scheduling gates, and replace a negative grace period by 1. While a Pod has scheduling
/// gates, its choice of nodes can also be narrowed.
pub(super) fn check_update(subject: &Subject<'_>, findings: &mut Findings) {
    let new_spec = subject.value;
    let errors = &mut findings.errors;
    let Some(old_spec) = subject.old.filter(|old| !old.is_null() && *old != new_spec) else { return };

    let at = subject.path();
    check_ephemeral_containers_update(new_spec, old_spec, &at.child("ephemeralContainers"), errors);

    // Each step checks one allowed change and undoes it in this copy. Any difference that remains is forbidden.
    let mut checked = new_spec.clone();
    for list in ["containers", "initContainers"] {
        let before = field::items(old_spec, &[list]);
        if before.len() != field::items(new_spec, &[list]).len() {
            errors.push(FieldError::forbidden(&at.child(list), "pod updates may not add or remove containers"));
            return;
        }
        for (container, before) in field::items_mut(&mut checked, &[list]).iter_mut().zip(before) {
            field::keep(container, before, &["image"]);
        }
    }

    // Allow the changes of ephemeral containers, which were checked above. They come only from the
    // `ephemeralcontainers` subresource, which uses this function too.
    field::keep(&mut checked, old_spec, &["ephemeralContainers"]);

    check_deadline_update(new_spec, old_spec, &at, errors);
    field::keep(&mut checked, old_spec, &["activeDeadlineSeconds"]);

    if field::int(old_spec, &["terminationGracePeriodSeconds"]).is_some_and(|seconds| seconds < 0)
        && field::int(new_spec, &["terminationGracePeriodSeconds"]) == Some(1)
    {
        field::keep(&mut checked, old_spec, &["terminationGracePeriodSeconds"]);
    }

    let without_seconds = |toleration: &Value| {
        let mut toleration = toleration.clone();
        field::remove(&mut toleration, &["tolerationSeconds"]);
        toleration
    };
    let tolerations: HashSet<Value> = field::items(new_spec, &["tolerations"]).iter().map(without_seconds).collect();
    if field::items(old_spec, &["tolerations"]).iter().any(|one| !tolerations.contains(&without_seconds(one))) {
        let detail = "existing toleration can not be modified except its tolerationSeconds";
        errors.push(FieldError::forbidden(&at.child("tolerations"), detail));
    }
    field::keep(&mut checked, old_spec, &["tolerations"]);

    let gates = field::items(old_spec, &["schedulingGates"]);
    let known: HashSet<&Value> = gates.iter().collect();
    let new_gates = field::items(new_spec, &["schedulingGates"]).iter().enumerate();
    for (index, new) in new_gates.filter(|(_, gate)| !known.contains(gate)) {
        let name = field::text_or_empty(new, &["name"]);
        let detail = format!("only deletion is allowed, but found new scheduling gate '{name}'");
        errors.push(FieldError::forbidden(&at.child("schedulingGates").index(index).child("name"), &detail));
    }
    field::keep(&mut checked, old_spec, &["schedulingGates"]);

    if !gates.is_empty() {
        scheduling::check_narrowed(new_spec, old_spec, &at, errors);
        field::keep(&mut checked, old_spec, &["nodeSelector"]);
        let pod_affinities =
            |spec| ["podAffinity", "podAntiAffinity"].map(|rule| field::get(spec, &["affinity", rule]));
        if pod_affinities(new_spec) == pod_affinities(old_spec) {
            field::keep(&mut checked, old_spec, &["affinity"]);
        }
    }

    if checked != *old_spec {
        let changes = super::shapes::diff_specs(old_spec, &checked);
        errors.push(FieldError::forbidden(&at, &format!("{UPDATE_FORBIDDEN}{changes}")));
    }
}

/// Checks that ephemeral containers are only added, never changed or removed.
fn check_ephemeral_containers_update(new: &Value, old: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let new = field::items(new, &["ephemeralContainers"]).iter().rev();
    let new: HashMap<&str, &Value> = new.map(|one| (field::text_or_empty(one, &["name"]), one)).collect();
    for before in field::items(old, &["ephemeralContainers"]) {
        let name = field::text_or_empty(before, &["name"]);
        let change = match new.get(name).copied() {
            None => "removed",
            Some(now) if now != before => "changed",
            Some(_) => continue,
        };
        let detail = format!("existing ephemeral containers {name:?} may not be {change}\n");
        errors.push(FieldError::forbidden(at, &detail));
    }
}

fn check_deadline_update(new: &Value, old: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let seconds = |spec: &Value| field::int(spec, &["activeDeadlineSeconds"]);
    let at = at.child("activeDeadlineSeconds");
    match (seconds(new), seconds(old)) {
        (Some(new), _) if !(0..=i64::from(i32::MAX)).contains(&new) => {
            errors.push(FieldError::invalid(&at, &new.into(), "must be between 0 and 2147483647, inclusive"));
        }
        (Some(new), Some(old)) if new > old => {
            let detail = "must be less than or equal to previous value";
            errors.push(FieldError::invalid(&at, &new.into(), detail));
        }
        (None, Some(_)) => {
            errors.push(FieldError::invalid(&at, &Value::Null, "must not update from a positive integer to nil value"));
        }
        _ => {}
    }
}
