//! Checks of StorageClasses, VolumeAttachments, CSIDrivers and CSINodes.

use std::collections::{BTreeMap, BTreeSet};

use quilt_values::field_error::FieldError;
use quilt_values::well_known::LOCAL_VOLUMES;
use quilt_values::{field, go_struct, names};
use serde_json::Value;

use super::sources::SOURCE_SHAPE;
use crate::rules::validate::pod::node_label_advice;
use crate::rules::validate::tables::{Findings, Subject};
use crate::rules::validate::{IMMUTABLE, invalid};

const PARAMETERS_MAX: usize = 512;
const MAP_BYTES_MAX: usize = 256 << 10;

pub(super) fn check_name(name: &Subject<'_>, findings: &mut Findings) {
    let lower = name.value.as_str().unwrap_or_default().to_lowercase();
    invalid(&mut findings.errors, &name.path(), &lower, names::qualified_name(&lower));
}

/// Refuses a change of a class's provisioner, unless the old one is the built-in provisioner of local volumes.
///
/// The built-in StorageClass `local-path` is created again when it is deleted, so another provisioner can take it over
/// only by an update. Existing volumes are not affected, since they name their driver themselves.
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
    for (index, term) in field::items(terms.value, &[]).iter().enumerate() {
        let labels = field::items(term, &["matchLabelExpressions"]).iter().map(|expression| {
            let values: BTreeSet<&str> =
                field::items(expression, &["values"]).iter().filter_map(Value::as_str).collect();
            (field::text_or_empty(expression, &["key"]), values)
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
    let error = match (field::text(source.value, &["persistentVolumeName"]), source.value.get("inlineVolumeSpec")) {
        (None, None) => FieldError::required(&at, DETAIL),
        (Some(_), Some(_)) => FieldError::forbidden(&at, DETAIL),
        (Some(""), None) => {
            FieldError::required(&at.child("persistentVolumeName"), "must specify non empty persistentVolumeName")
        }
        _ => return,
    };

    findings.errors.push(error);
}

pub(super) fn check_attachment_change(spec: &Subject<'_>, findings: &mut Findings) {
    if spec.old.is_some_and(|old| old != spec.value) {
        let shape = format!(
            "Attacher Source={{}} {{ PersistentVolumeName? InlineVolumeSpec? {{ Capacity? {SOURCE_SHAPE} AccessModes? \
             ClaimRef? PersistentVolumeReclaimPolicy StorageClassName MountOptions? VolumeMode? NodeAffinity? \
             VolumeAttributesClassName? }} }} NodeName"
        );
        findings.errors.push(go_struct::invalid(&spec.path(), spec.value, &shape, IMMUTABLE));
    }
}

pub(super) fn warn_of_topology_key(key: &Subject<'_>, findings: &mut Findings) {
    if let Some(advice) = node_label_advice(key.value.as_str().unwrap_or_default()) {
        findings.warnings.push(format!("{}: {advice}", key.path()));
    }
}

pub(super) fn warn_of_topology_labels(labels: &Subject<'_>, findings: &mut Findings) {
    for key in labels.value.as_object().into_iter().flat_map(serde_json::Map::keys) {
        if let Some(advice) = node_label_advice(key) {
            findings.warnings.push(format!("{}: {advice}", labels.path().child(key)));
        }
    }
}

/// Refuses duplicate audiences in the `tokenRequests` of a CSIDriver. Unlike the generic rule `unique` of the rule
/// tables (`kinds/rules/`), this also counts the empty audience.
pub(super) fn check_token_audiences(requests: &Subject<'_>, findings: &mut Findings) {
    let mut seen = BTreeSet::new();
    for (index, request) in field::items(requests.value, &[]).iter().enumerate() {
        let audience = field::text_or_empty(request, &["audience"]);
        if !seen.insert(audience) {
            let at = requests.path().index(index).child("audience");
            findings.errors.push(FieldError::duplicate(&at, &audience.into()));
        }
    }
}

/// Checks an update of a CSINode. Drivers may be added and removed, but in an existing driver only `allocatable`, the
/// limit on its volumes, can change.
pub(super) fn check_node_drivers_change(drivers: &Subject<'_>, findings: &mut Findings) {
    let before = drivers.old.map_or(&[][..], |old| field::items(old, &[]));
    let before: BTreeMap<_, _> = before.iter().map(|driver| (field::text(driver, &["name"]), driver)).collect();

    for driver in field::items(drivers.value, &[]) {
        let Some(old) = before.get(&field::text(driver, &["name"])) else { continue };
        if old.get("nodeID") != driver.get("nodeID")
            || field::items(old, &["topologyKeys"]) != field::items(driver, &["topologyKeys"])
        {
            let shape = "Name NodeID TopologyKeys? Allocatable? { Count? }";
            findings.errors.push(go_struct::invalid(&drivers.path(), driver, shape, IMMUTABLE));
        }
    }
}
