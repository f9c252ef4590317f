//! Validation of writes to a Pod's `resize` subresource, which may change only CPU and memory.

use quilt_values::amounts::quality_of_service;
use quilt_values::field;
use quilt_values::field_error::{FieldError, FieldErrorReason, Path};
use quilt_values::well_known::MIRROR;
use serde_json::Value;

use super::Container;
use crate::kinds::Kind;
use crate::rules::validate::{Findings, Rules};

const LISTS: [&str; 2] = ["containers", "initContainers"];

/// Checks a resize. `new` is the stored Pod with the requested resources, as
/// [`crate::rules::hooks::prepare_for_update`] builds it.
pub(crate) fn check(kind: &Kind, new: &Value, old: &Value, rules: Rules) -> Findings {
    let mut findings = Findings::default();
    let mut forbid = |at: &Path, detail: &str| findings.errors.push(FieldError::forbidden(at, detail));
    let at = Path::new("spec");
    let spec = &new["spec"];
    let old_spec = &old["spec"];

    if field::get(old, &["metadata", "annotations", MIRROR]).is_some() {
        forbid(&Path::new(""), "static pods cannot be resized");
    } else if field::at(old_spec, &["os", "name"]) == "windows" {
        forbid(&Path::new(""), "windows pods cannot be resized");
    }

    for list in LISTS {
        let now = field::items(spec, &[list]);
        let before = field::items(old_spec, &[list]);
        if now.len() != before.len() {
            forbid(&at.child(list), &format!("{list} may not be added or removed on resize"));
            continue;
        }

        for (index, _) in now.iter().zip(before).enumerate().filter(|(_, (now, before))| now["name"] != before["name"])
        {
            forbid(
                &at.child(list).index(index).child("name"),
                &format!("{list} may not be renamed or reordered on resize"),
            );
        }
    }

    if findings.errors.is_empty() {
        findings = crate::rules::validate::check(kind, new, Some(old), rules);
        // Drop the error by which the general check forbids changes of the spec. It is meant for ordinary updates, and
        // a resize may change the spec.
        findings.errors.retain(|error| error.field != "spec" || error.reason != FieldErrorReason::Forbidden);
        check_amounts(new, old, &mut findings.errors);
    }

    findings
}

fn check_amounts(new: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    let at = Path::new("spec");
    let spec = &new["spec"];
    let old_spec = &old["spec"];

    if quality_of_service(new) != quality_of_service(old) {
        let detail = "Pod QOS Class may not change as a result of resizing";
        errors.push(FieldError::invalid(&at, &quality_of_service(old).into(), detail));
    }

    // A node that can resize containers reports their resources in their status. So refuse the resize if a running
    // container's status has none.
    let statuses = field::items(old, &["status", "containerStatuses"]);
    let running = statuses.iter().find(|status| field::get(status, &["state", "running"]).is_some());
    if running.is_some_and(|status| field::get(status, &["resources"]).is_none()) {
        errors.push(FieldError::forbidden(&at, "Pod running on node without support for resize"));
    }

    check_resource_changes(
        spec,
        old_spec,
        &at,
        "pod-level resource",
        "only cpu and memory resources are mutable at pod-level",
        errors,
    );

    for (now, before) in Container::in_lists(spec, LISTS).zip(Container::in_lists(old_spec, LISTS)) {
        let detail = match (now.list, now.value["restartPolicy"] == "Always") {
            ("containers", _) => "only cpu and memory resources are mutable",
            (_, true) => "only cpu and memory resources for sidecar containers are mutable",
            (_, false) if now.value == before.value => continue,
            (_, false) => {
                errors.push(FieldError::forbidden(&at, "resources for non-sidecar init containers are immutable"));
                continue;
            }
        };
        check_resource_changes(now.value, before.value, &now.path(&at), "resource", detail, errors);
    }
}

/// Compares the `resources` of a container, or of a Pod spec.
fn check_resource_changes(
    new: &Value,
    old: &Value,
    at: &Path,
    word: &str,
    immutable: &str,
    errors: &mut Vec<FieldError>,
) {
    let new = &new["resources"];
    let old = &old["resources"];

    let mut has_other_change = new["claims"] != old["claims"];
    for group in ["requests", "limits"] {
        let names = |resources| field::map(resources, &[group]).into_iter().flatten().map(|(name, _)| name.as_str());
        if names(old).any(|name| field::at(new, &[group, name]).is_null()) {
            let at = at.child("resources").child(group);
            errors.push(FieldError::forbidden(&at, &format!("{word} {group} cannot be removed")));
        }
        let mut others = names(new).chain(names(old)).filter(|name| !matches!(*name, "cpu" | "memory"));
        has_other_change |= others.any(|name| field::at(new, &[group, name]) != field::at(old, &[group, name]));
    }

    if has_other_change {
        errors.push(FieldError::forbidden(&Path::new("spec"), immutable));
    }
}
