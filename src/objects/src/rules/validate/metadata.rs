//! Validation of the metadata that every object has: names, labels, annotations, owner references and finalizers.

use std::collections::HashSet;

use quilt_values::field_error::{FieldError, Path};
use quilt_values::{field, names};
use serde_json::Value;

use super::shared::unless;
use super::{Findings, Rules, annotations, invalid, labels};
use crate::kinds::Kind;
use crate::rules::hooks;

/// The groups whose kinds may have a finalizer that is neither standard nor qualified by a domain. The Events of the
/// core group may too, and custom kinds get only a warning.
const ANY_FINALIZER: [&str; 7] = [
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "apiregistration.k8s.io",
    "coordination.k8s.io",
    "node.k8s.io",
    "policy",
    "quilt.sh",
];

pub(super) fn check(kind: &Kind, new: &Value, old: Option<&Value>, rules: Rules, findings: &mut Findings) {
    let at = Path::new("metadata");
    let name_rule = hooks::for_kind(kind).name_rule;

    if rules >= Rules::LEVEL_2 && old.is_none() {
        check_prefix(new, name_rule, &mut findings.errors);
    }
    object_meta(new, &at, name_rule, kind.is_namespaced(), &mut findings.errors);
    if let Some(old) = old {
        check_update(new, old, &mut findings.errors);
    }

    if rules >= Rules::LEVEL_2 {
        check_owner_types(new, &mut findings.errors);
        check_finalizers(kind, new, old, findings);
    }
}

/// Checks `generateName` of an object whose name is already set.
fn check_prefix(object: &Value, name_rule: fn(&str) -> Vec<String>, errors: &mut Vec<FieldError>) {
    let [name, prefix] = ["name", "generateName"].map(|field| field::text_or_empty(object, &["metadata", field]));
    if !name.is_empty() && !prefix.is_empty() {
        // A prefix may end with a dash. Before checking it, replace that dash and the character before it by `a`, as
        // Kubernetes does.
        let kept = prefix.strip_suffix('-').and_then(|rest| rest.strip_suffix(|_: char| true));
        let masked = kept.map(|rest| format!("{rest}a"));
        invalid(errors, &Path::new("metadata.generateName"), prefix, name_rule(masked.as_deref().unwrap_or(prefix)));
    }
}

/// Removes repeated owner references, and returns the warning about them.
pub(crate) fn drop_repeated_owners(object: &mut Value) -> Option<String> {
    let references =
        field::get_mut(object, &["metadata", "ownerReferences"])?.as_array_mut().filter(|all| all.len() > 1)?;

    let mut seen = HashSet::new();
    let mut uids = Vec::new();
    references.retain(|reference| {
        let is_first = seen.insert(reference.clone());
        if !is_first {
            uids.push(field::text_or_empty(reference, &["uid"]).to_owned());
        }
        is_first
    });

    if uids.is_empty() {
        return None;
    }

    Some(format!(
        ".metadata.ownerReferences contains duplicate entries; API server dedups owner references in 1.20+, and may \
             reject such requests as early as 1.24; please fix your requests; duplicate UID(s) observed: {}",
        uids.join(", ")
    ))
}

fn check_owner_types(object: &Value, errors: &mut Vec<FieldError>) {
    for reference in field::items(object, &["metadata", "ownerReferences"]) {
        let [version, kind] = ["apiVersion", "kind"].map(|field| field::text_or_empty(reference, &[field]));
        if version.ends_with('/') || version.matches('/').count() > 1 {
            let at = Path::new("metadata.ownerReferences.apiVersion");
            errors.push(FieldError::invalid(&at, &version.into(), "version must not be empty"));
        }
        if (version, kind) == ("v1", "Event") {
            let detail = "/v1, Kind=Event is disallowed from being an owner";
            errors.push(FieldError::invalid(&Path::new("metadata.ownerReferences"), reference, detail));
        }
    }
}

pub(super) fn standard_finalizer(name: &str) -> Vec<String> {
    let is_valid = name.contains('/') || ["kubernetes", "orphan", "foregroundDeletion"].contains(&name);
    unless(is_valid, "name is neither a standard finalizer name nor is it fully qualified")
}

fn check_finalizers(kind: &Kind, new: &Value, old: Option<&Value>, findings: &mut Findings) {
    const PATH: [&str; 2] = ["metadata", "finalizers"];
    let finalizers = field::items(new, &PATH);
    if finalizers.is_empty() || old.is_some_and(|old| field::items(old, &PATH) == finalizers) {
        return;
    }

    let at = Path::new("metadata.finalizers");
    if ["orphan", "foregroundDeletion"].iter().all(|name| finalizers.iter().any(|own| own == name)) {
        let detail = "finalizer orphan and foregroundDeletion cannot be both set";
        findings.errors.push(FieldError::invalid(&at, &finalizers.into(), detail));
    }

    let is_free = ANY_FINALIZER.contains(&&*kind.group) || (kind.group.is_empty() && kind.kind == "Event");
    let before: HashSet<&Value> = old.into_iter().flat_map(|old| field::items(old, &PATH)).collect();
    for (index, finalizer) in finalizers.iter().enumerate().filter(|(_, own)| !is_free && !before.contains(own)) {
        let name = finalizer.as_str().unwrap_or_default();
        let details = standard_finalizer(name);
        if kind.custom.is_none() {
            invalid(&mut findings.errors, &at.index(index), name, details);
        } else if !details.is_empty() {
            findings.warnings.push(format!(
                "{at}: {finalizer}: prefer a domain-qualified finalizer name including a path (/) to avoid accidental \
                 conflicts with other finalizer writers"
            ));
        }
    }
}

/// Checks the metadata of `object`. `at` is the path of the metadata.
pub(crate) fn object_meta(
    object: &Value,
    at: &Path,
    name_rule: fn(&str) -> Vec<String>,
    is_namespaced: bool,
    errors: &mut Vec<FieldError>,
) {
    let name = field::text_or_empty(object, &["metadata", "name"]);
    let generate_name = field::text_or_empty(object, &["metadata", "generateName"]);
    if name.is_empty() {
        if generate_name.is_empty() {
            errors.push(FieldError::required(&at.child("name"), "name or generateName is required"));
        } else {
            // Check the prefix with an `x` in place of the random suffix. The suffix is alphanumeric, so only the
            // prefix can be invalid.
            invalid(errors, &at.child("generateName"), generate_name, name_rule(&format!("{generate_name}x")));
        }
    } else {
        invalid(errors, &at.child("name"), name, name_rule(name));
    }

    let namespace = field::text_or_empty(object, &["metadata", "namespace"]);
    match (is_namespaced, namespace.is_empty()) {
        (true, true) => errors.push(FieldError::required(&at.child("namespace"), "")),
        (true, false) => invalid(errors, &at.child("namespace"), namespace, names::dns1123_label(namespace)),
        (false, true) => {}
        (false, false) => errors.push(FieldError::forbidden(&at.child("namespace"), "not allowed on this type")),
    }

    labels(field::get(object, &["metadata", "labels"]), &at.child("labels"), errors);
    annotations(object, &at.child("annotations"), errors);
    check_owner_references(object, &at.child("ownerReferences"), errors);
    for finalizer in field::items(object, &["metadata", "finalizers"]).iter().filter_map(Value::as_str) {
        invalid(errors, &at.child("finalizers"), finalizer, names::qualified_name(finalizer));
    }
}

fn check_owner_references(object: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let mut controller: Option<String> = None;
    for reference in field::items(object, &["metadata", "ownerReferences"]) {
        for (key, detail) in [
            ("apiVersion", "version must not be empty"),
            ("kind", "must not be empty"),
            ("name", "must not be empty"),
            ("uid", "must not be empty"),
        ] {
            if field::text_or_empty(reference, &[key]).is_empty() {
                errors.push(FieldError::invalid(&at.child(key), &"".into(), detail));
            }
        }

        if field::flag(reference, &["controller"]) {
            let name = ["kind", "name"].map(|field| field::text_or_empty(reference, &[field])).join("/");
            if let Some(first) = &controller {
                let detail = format!(
                    "Only one reference can have Controller set to true. Found \"true\" in references for {first} and {name}"
                );
                let value = field::get(object, &["metadata", "ownerReferences"]).unwrap_or(&Value::Null);
                errors.push(FieldError::invalid(at, value, &detail));
                // The error shows the whole list, so one such error is enough.
                return;
            }
            controller = Some(name);
        }
    }
}

/// Refuses new finalizers on an object that is being deleted.
fn check_update(new: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    if field::get(old, &["metadata", "deletionTimestamp"]).is_none() {
        return;
    }

    let before: HashSet<&Value> = field::items(old, &["metadata", "finalizers"]).iter().collect();
    let mut added: Vec<String> = field::items(new, &["metadata", "finalizers"])
        .iter()
        .filter(|finalizer| !before.contains(finalizer))
        .map(ToString::to_string)
        .collect();
    added.sort();
    added.dedup();

    if !added.is_empty() {
        let detail = format!(
            "no new finalizers can be added if the object is being deleted, found new finalizers []string{{{}}}",
            added.join(", ")
        );
        errors.push(FieldError::forbidden(&Path::new("metadata.finalizers"), &detail));
    }
}
