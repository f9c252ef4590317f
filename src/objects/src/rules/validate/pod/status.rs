//! Checks of a Pod's status: the states of containers, resource claims and IP addresses.

use std::collections::{BTreeMap, BTreeSet};

use quilt_values::field;
use quilt_values::field_error::FieldError;
use serde_json::Value;

use crate::rules::validate::tables::{Findings, Subject};

fn name(item: &Value) -> &str {
    field::text_or_empty(item, &["name"])
}

/// Checks that a terminated container stays terminated, unless its restart policy restarts it.
pub(super) fn check_states(subject: &Subject<'_>, findings: &mut Findings) {
    let Some(old) = subject.old else { return };
    let spec = &subject.object["spec"];
    let has_rules = || super::Container::all(spec).any(|container| container.value.get("restartPolicyRules").is_some());

    for (statuses, list) in [
        ("containerStatuses", "containers"),
        ("initContainerStatuses", "initContainers"),
        ("ephemeralContainerStatuses", "ephemeralContainers"),
    ] {
        let now = field::items(subject.value, &[statuses]).iter();
        let alive: BTreeSet<&str> =
            now.filter(|one| field::get(one, &["state", "terminated"]).is_none()).map(name).collect();
        // Skip the list if all its containers are terminated, or if any container has `restartPolicyRules`, because
        // such a rule may restart all containers.
        if alive.is_empty() || (list != "ephemeralContainers" && has_rules()) {
            continue;
        }

        let own_policies = field::items(spec, &[list]).iter();
        let own_policies: BTreeMap<&str, &str> =
            own_policies.filter_map(|one| Some((name(one), field::text(one, &["restartPolicy"])?))).collect();
        for (index, before) in field::items(old, &[statuses]).iter().enumerate() {
            let Some(end) = field::get(before, &["state", "terminated"]) else { continue };
            let policy = own_policies.get(name(before)).copied().or_else(|| field::text(spec, &["restartPolicy"]));
            let restarts = match policy {
                _ if list == "ephemeralContainers" => false,
                Some("Never") => false,
                Some("OnFailure") => field::int(end, &["exitCode"]).unwrap_or(0) != 0,
                _ => true,
            };

            if !restarts && alive.contains(name(before)) {
                let at = subject.path().child(statuses).index(index).child("state");
                findings.errors.push(FieldError::forbidden(&at, "may not be transitioned to non-terminated state"));
            }
        }
    }
}

pub(super) fn check_claims(subject: &Subject<'_>, findings: &mut Findings) {
    let known: BTreeSet<&str> = field::items(subject.object, &["spec", "resourceClaims"]).iter().map(name).collect();
    for (index, status) in field::items(subject.value, &[]).iter().enumerate() {
        if !known.contains(name(status)) {
            let detail = "must match the name of an entry in `spec.resourceClaims`";
            let at = subject.path().index(index).child("name");
            findings.errors.push(FieldError::invalid(&at, &name(status).into(), detail));
        }
    }
}

pub(super) fn check_ip_families(subject: &Subject<'_>, findings: &mut Findings) {
    let is_v6 = |item: &Value| field::text_or_empty(item, &["ip"]).contains(':');
    match field::items(subject.value, &[]) {
        [] | [_] => {}
        [first, second] if is_v6(first) != is_v6(second) => {}
        _ => findings.refuse(subject, "may specify no more than one IP for each IP family"),
    }
}

pub(super) fn check_host_ip(subject: &Subject<'_>, findings: &mut Findings) {
    let Some(first) = field::items(subject.value, &[]).first() else { return };
    let first = field::text_or_empty(first, &["ip"]);
    if first != field::text_or_empty(subject.object, &["status", "hostIP"]) {
        let at = subject.path().index(0).child("ip");
        findings.errors.push(FieldError::invalid(&at, &first.into(), "must be equal to `hostIP`"));
    }
}
