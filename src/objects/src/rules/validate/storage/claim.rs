//! Checks of PersistentVolumeClaims. The checks of sizes and access modes also apply to PersistentVolumes.

use quilt_values::field_error::{FieldError, Path};
use quilt_values::quantity::Quantity;
use quilt_values::volumes::{CLASS_ANNOTATION, complete_data_sources};
use quilt_values::{field, go_struct};
use serde_json::{Value, json};

use crate::rules::validate::IMMUTABLE;
use crate::rules::validate::tables::{Findings, Rules, Subject};

const SIZE: [&str; 3] = ["resources", "requests", "storage"];
const SPEC_SHAPE: &str = "AccessModes? Selector? { matchLabels matchExpressions { key operator values } } \
    Resources={} { Limits? Requests? } VolumeName StorageClassName? VolumeMode? DataSource? { APIGroup? Kind Name } \
    DataSourceRef? { APIGroup? Kind Name Namespace? } VolumeAttributesClassName?";
const RESIZE_STATUSES: [&str; 5] = [
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];

fn amount(holder: &Value, path: &[&str]) -> Quantity {
    field::get(holder, path).and_then(|value| Quantity::from_value(value).ok()).unwrap_or(Quantity::ZERO)
}

fn class_annotation(claim: &Value) -> Option<&str> {
    field::text(claim, &["metadata", "annotations", CLASS_ANNOTATION])
}

fn not_positive(at: &Path, size: Quantity) -> FieldError {
    FieldError::invalid(at, &size.to_string().into(), "must be greater than zero")
}

pub(super) fn check_positive_amount(size: &Subject<'_>, findings: &mut Findings) {
    let quantity = amount(size.value, &[]);
    if quantity <= Quantity::ZERO {
        findings.errors.push(not_positive(&size.path(), quantity));
    }
}

pub(super) fn check_valid_amount(size: &Subject<'_>, findings: &mut Findings) {
    let quantity = amount(size.value, &[]);
    if quantity.is_negative() {
        let detail = "must be a valid resource quantity";
        findings.errors.push(FieldError::invalid(&size.path(), &quantity.value().into(), detail));
    }
}

pub(super) fn check_only_storage(capacity: &Subject<'_>, findings: &mut Findings) {
    if !capacity.value.as_object().is_some_and(|amounts| amounts.keys().eq(["storage"])) {
        findings.errors.push(FieldError::not_supported(&capacity.path(), capacity.value, &["storage"]));
    }
}

/// Checks the requested size of a claim. The oldest rules (`Rules::LEVEL_1`) accept a size of 0.
pub(super) fn check_size(resources: &Subject<'_>, findings: &mut Findings) {
    const REQUEST: [&str; 2] = ["requests", "storage"];
    let size = amount(resources.value, &REQUEST);
    if field::get(resources.value, &REQUEST).is_none() {
        findings.errors.push(FieldError::required(&resources.path().key("storage"), ""));
    } else if size.is_negative() || (size <= Quantity::ZERO && resources.rules >= Rules::LEVEL_2) {
        findings.errors.push(not_positive(&resources.path().key("storage"), size));
    }

    for list in ["requests", "limits"] {
        let size = amount(resources.value, &[list, "storage"]);
        if !size.is_whole() {
            let at = resources.path().child(list).key("storage");
            findings.warnings.push(format!("{at}: fractional byte value \"{size}\" is invalid, must be an integer"));
        }
    }
}

pub(super) fn check_single_pod_mode(modes: &Subject<'_>, findings: &mut Findings) {
    let has = |mode: &str| field::items(modes.value, &[]).iter().any(|listed| listed == mode);
    if has("ReadWriteOncePod") && ["ReadWriteOnce", "ReadOnlyMany", "ReadWriteMany"].into_iter().any(has) {
        let detail = "may not use ReadWriteOncePod with other access modes";
        findings.errors.push(FieldError::forbidden(&modes.path(), detail));
    }
}

pub(super) fn warn_of_class_annotation(object: &Subject<'_>, findings: &mut Findings) {
    if class_annotation(object.value).is_some() {
        let advice = "deprecated since v1.8; use \"storageClassName\" attribute instead";
        findings.warnings.push(format!("metadata.annotations[{CLASS_ANNOTATION}]: {advice}"));
    }
}

pub(super) fn check_template_metadata(metadata: &Subject<'_>, findings: &mut Findings) {
    let fields = metadata.value.as_object().into_iter().flatten();
    for (name, _) in fields.filter(|(name, value)| !value.is_null() && *name != "labels" && *name != "annotations") {
        findings.errors.push(FieldError::forbidden(&metadata.path().child(name), "cannot be set"));
    }
}

pub(super) fn check_same_data_source(spec: &Subject<'_>, findings: &mut Findings) {
    let get = |name| field::get(spec.value, &[name]);
    let (Some(source), Some(reference)) = (get("dataSource"), get("dataSourceRef")) else { return };

    let differs = |field: &&str| field::get(source, &[field]) != field::get(reference, &[field]);
    let detail = if !field::text_or_empty(reference, &["namespace"]).is_empty() {
        "may not be specified when dataSourceRef.namespace is specified"
    } else if ["apiGroup", "kind", "name"].iter().any(differs) {
        "must match dataSourceRef"
    } else {
        return;
    };
    findings.errors.push(FieldError::invalid(&spec.path(), &json!({}), detail));
}

/// Checks an update of a claim. A claim can get a volume and a class once. When it is bound, its size and its
/// attributes class can change.
pub(super) fn check_change(claim: &Subject<'_>, findings: &mut Findings) {
    let Some(old) = claim.old else { return };
    let empty = json!({});
    let [spec, old_spec] = [claim.value, old].map(|claim| claim.get("spec").unwrap_or(&empty));

    // `rest` is the new spec with the allowed changes undone. The oldest rules (`Rules::LEVEL_1`) allow every change
    // except that of `volumeName`.
    let mut rest = if claim.rules >= Rules::LEVEL_2 { spec.clone() } else { old_spec.clone() };
    let has_volume = !field::text_or_empty(old_spec, &["volumeName"]).is_empty();
    let mut before = old_spec.clone();
    field::keep(&mut rest, spec, &["volumeName"]);
    if !has_volume {
        field::keep(&mut before, spec, &["volumeName"]);
    }

    let annotated = class_annotation(claim.value);
    let old_annotated = class_annotation(old);
    let class = field::text(spec, &["storageClassName"]);
    let gets_class = class.is_some()
        && field::get(old_spec, &["storageClassName"]).is_none()
        && (old_annotated.is_none() || old_annotated == class);
    if gets_class {
        field::remove(&mut rest, &["storageClassName"]);
    }
    let is_moved_to_field = gets_class && annotated.is_none();
    if claim.rules >= Rules::LEVEL_2 && !is_moved_to_field && annotated.unwrap_or("") != old_annotated.unwrap_or("") {
        let at = Path::new("metadata.annotations").child(CLASS_ANNOTATION);
        findings.errors.push(FieldError::invalid(&at, &annotated.unwrap_or("").into(), IMMUTABLE));
    }

    let is_bound = field::text(old, &["status", "phase"]) == Some("Bound");
    let size = amount(spec, &SIZE);
    let old_size = amount(old_spec, &SIZE);
    if (is_bound && field::get(spec, &["resources", "requests"]).is_some()) || size == old_size {
        field::keep(&mut rest, old_spec, &SIZE);
    }
    if is_bound {
        field::keep(&mut rest, old_spec, &["volumeAttributesClassName"]);
    }

    // Fill in `dataSource` and `dataSourceRef` from each other in both specs before comparing them, because the stored
    // claim may have only one of the two.
    complete_data_sources(&mut before, true);
    complete_data_sources(&mut rest, true);

    let mut refuse = |at: &str, detail: &str| findings.errors.push(FieldError::forbidden(&Path::new(at), detail));
    if rest != before {
        let detail = "spec is immutable after creation except resources.requests and volumeAttributesClassName for \
                      bound claims";
        refuse("spec", &format!("{detail}{}", go_struct::diff(&before, &rest, SPEC_SHAPE)));
    }
    if claim.rules < Rules::LEVEL_2 {
        return;
    }

    // A smaller size is allowed as long as it exceeds the current capacity, so that an expansion that failed can be
    // retried with less.
    if size < old_size && size <= amount(old, &["status", "capacity", "storage"]) {
        refuse("spec.resources.requests.storage", "field can not be less than status.capacity");
    }

    let attributes = field::text(spec, &["volumeAttributesClassName"]);
    if attributes != field::text(old_spec, &["volumeAttributesClassName"])
        && attributes.is_none_or(str::is_empty)
        && field::get(old, &["status", "currentVolumeAttributesClassName"]).is_some()
    {
        let value = if attributes.is_none() { "nil" } else { "empty string" };
        let detail = format!("update to {value} is forbidden when status.currentVolumeAttributesClassName is not nil");
        refuse("spec.volumeAttributesClassName", &detail);
    }
}

/// Checks the name of a resource in a claim's status. `storage` is the only allowed name that belongs to Kubernetes.
pub(super) fn check_resource_name(key: &Subject<'_>, findings: &mut Findings) {
    let name = key.value.as_str().unwrap_or_default();
    let is_native = !name.contains('/') || name.contains("kubernetes.io/");
    if is_native && name != "storage" && quilt_values::names::qualified_name(name).is_empty() {
        let at = key.path().to_string();
        let map = at.split('[').next().unwrap_or_default();
        findings.errors.push(FieldError::not_supported(&Path::new(map), key.value, &["storage"]));
    }
}

pub(super) fn check_resize_statuses(statuses: &Subject<'_>, findings: &mut Findings) {
    for (name, status) in statuses.value.as_object().into_iter().flatten() {
        if !RESIZE_STATUSES.contains(&status.as_str().unwrap_or_default()) {
            findings.errors.push(FieldError::not_supported(&statuses.path(), &name.as_str().into(), &RESIZE_STATUSES));
        }
    }
}
