//! Classes, attachments, and what CSI drivers say about themselves.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::validate::rules::{Findings, Subject};
use crate::validate::{FieldError, IMMUTABLE, invalid};
use crate::well_known::LOCAL_VOLUMES;
use crate::{names, place};

const PARAMETERS_MAX: usize = 512;
const MAP_BYTES_MAX: usize = 256 << 10;

pub(super) fn check_name(name: &Subject<'_>, findings: &mut Findings) {
    let lower = name.value.as_str().unwrap_or_default().to_lowercase();
    invalid(&mut findings.errors, &name.path(), &lower, names::qualified_name(&lower));
}

/// The class `local-path` comes back when it is deleted, so another provisioner can only take it over. Volumes that exist
/// name their driver themselves.
pub(super) fn check_provisioner_change(provisioner: &Subject<'_>, findings: &mut Findings) {
    let Some(old) = provisioner.old.filter(|old| *old != provisioner.value) else { return };
    if *old == LOCAL_VOLUMES {
        findings.unchecked.push(provisioner.path().to_string());
    } else {
        findings.errors.push(FieldError::forbidden(&provisioner.path(), "updates to provisioner are forbidden."));
    }
}

pub(super) fn check_parameters(parameters: &Subject<'_>, findings: &mut Findings) {
    if parameters.value.as_object().is_some_and(|map| map.len() > PARAMETERS_MAX) {
        findings.errors.push(FieldError::too_long(&parameters.path(), PARAMETERS_MAX));
        return;
    }
    if parameters.value.get("").is_some() {
        findings.errors.push(FieldError::invalid(&parameters.path(), &"".into(), "field can not be empty."));
    }
    check_map_size(parameters, findings);
}

pub(super) fn check_map_size(map: &Subject<'_>, findings: &mut Findings) {
    let entries = map.value.as_object().into_iter().flatten();
    if entries.map(|(key, value)| key.len() + value.as_str().map_or(0, str::len)).sum::<usize>() > MAP_BYTES_MAX {
        findings.errors.push(FieldError::too_long(&map.path(), MAP_BYTES_MAX));
    }
}

pub(super) fn check_distinct_topologies(terms: &Subject<'_>, findings: &mut Findings) {
    let mut seen = BTreeSet::new();
    for (index, term) in place::items(terms.value, &[]).iter().enumerate() {
        let labels = place::items(term, &["matchLabelExpressions"]).iter().map(|expression| {
            let values: BTreeSet<&str> =
                place::items(expression, &["values"]).iter().filter_map(Value::as_str).collect();
            (place::text_or_empty(expression, &["key"]), values)
        });
        let labels: BTreeMap<_, _> = labels.collect();
        if labels.is_empty() || !seen.insert(labels) {
            let at = terms.path().index(index).child("matchLabelExpressions");
            findings.errors.push(FieldError::duplicate(&at, &"".into()));
        }
    }
}

pub(super) fn check_attachment_source(source: &Subject<'_>, findings: &mut Findings) {
    const DETAIL: &str = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    let at = source.path();
    let error = match (place::text(source.value, &["persistentVolumeName"]), source.value.get("inlineVolumeSpec")) {
        (None, None) => FieldError::required(&at, DETAIL),
        (Some(_), Some(_)) => FieldError::forbidden(&at, DETAIL),
        (Some(""), None) => {
            FieldError::required(&at.child("persistentVolumeName"), "must specify non empty persistentVolumeName")
        }
        _ => return,
    };
    findings.errors.push(error);
}

/// Unlike with `unique`, the empty audience counts.
pub(super) fn check_token_audiences(requests: &Subject<'_>, findings: &mut Findings) {
    let mut seen = BTreeSet::new();
    for (index, request) in place::items(requests.value, &[]).iter().enumerate() {
        let audience = place::text_or_empty(request, &["audience"]);
        if !seen.insert(audience) {
            let at = requests.path().index(index).child("audience");
            findings.errors.push(FieldError::duplicate(&at, &audience.into()));
        }
    }
}

/// Drivers come and go. Of one that stays, only the number of volumes can change.
pub(super) fn check_node_drivers_change(drivers: &Subject<'_>, findings: &mut Findings) {
    let before = drivers.old.map_or(&[][..], |old| place::items(old, &[]));
    let before: BTreeMap<_, _> = before.iter().map(|driver| (place::text(driver, &["name"]), driver)).collect();
    for driver in place::items(drivers.value, &[]) {
        let Some(old) = before.get(&place::text(driver, &["name"])) else { continue };
        if old.get("nodeID") != driver.get("nodeID")
            || place::items(old, &["topologyKeys"]) != place::items(driver, &["topologyKeys"])
        {
            findings.errors.push(FieldError::invalid(&drivers.path(), driver, IMMUTABLE));
        }
    }
}
