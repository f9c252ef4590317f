//! Defaults of Namespaces, Nodes, Secrets, volumes, claims, quotas and LimitRanges.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_values::field;
use serde_json::{Value, json};

use super::pod;

/// Gives a namespace its name as a label, so that selectors can match it.
pub(super) fn namespace_defaults(object: &mut Value) {
    if let Some(name) = field::text(object, &["metadata", "name"]).filter(|name| !name.is_empty()).map(str::to_owned) {
        field::set(object, &["metadata", "labels", "kubernetes.io/metadata.name"], name);
    }
}

/// Gives a new namespace the finalizer that stays until its content is deleted. On update, keeps `spec.finalizers`,
/// which changes only through the `finalize` subresource.
pub(super) fn namespace_prepare(new: &mut Value, old: Option<&Value>) {
    match old {
        Some(old) => field::keep(new, old, &["spec", "finalizers"]),
        None => {
            let listed = field::items(new, &["spec", "finalizers"]);
            if !listed.iter().any(|finalizer| finalizer.as_str() == Some("kubernetes")) {
                let mut finalizers = listed.to_vec();
                finalizers.push("kubernetes".into());
                field::set(new, &["spec", "finalizers"], finalizers);
            }
        }
    }
}

pub(super) fn node_defaults(object: &mut Value) {
    for list in ["capacity", "allocatable"] {
        if let Some(amounts) = field::get_mut(object, &["status", list]) {
            pod::quantities(amounts);
        }
    }

    if field::get(object, &["status", "allocatable"]).is_none()
        && let Some(capacity) = field::get(object, &["status", "capacity"]).cloned()
    {
        field::set(object, &["status", "allocatable"], capacity);
    }
}

pub(super) fn secret_defaults(object: &mut Value) {
    field::fill_text(object, "type", "Opaque");
    merge_string_data(object);
}

/// Merges `stringData`, which is write-only, into `data`.
pub(super) fn merge_string_data(object: &mut Value) {
    let Some(Value::Object(texts)) = field::remove(object, &["stringData"]) else { return };
    if let Some(data) = field::ensure_map(object, &["data"]) {
        for (key, text) in texts {
            data.insert(key, STANDARD.encode(text.as_str().unwrap_or_default()).into());
        }
    }
}

pub(super) fn persistent_volume_defaults(object: &mut Value) {
    let Some(spec) = field::get_mut(object, &["spec"]) else { return };
    field::fill_text(spec, "persistentVolumeReclaimPolicy", "Retain");
    field::fill(spec, "volumeMode", "Filesystem");

    if let Some(capacity) = field::get_mut(spec, &["capacity"]) {
        pod::quantities(capacity);
    }
    pod::volume_source(spec);
}

pub(super) fn claim_defaults(object: &mut Value) {
    let Some(spec) = field::get_mut(object, &["spec"]) else { return };
    field::fill(spec, "volumeMode", "Filesystem");
    for list in ["requests", "limits"] {
        if let Some(amounts) = field::get_mut(spec, &["resources", list]) {
            pod::quantities(amounts);
        }
    }
}

pub(super) fn storage_class_defaults(object: &mut Value) {
    field::fill(object, "reclaimPolicy", "Delete");
    field::fill(object, "volumeBindingMode", "Immediate");
}

pub(super) fn quota_defaults(object: &mut Value) {
    if let Some(hard) = field::get_mut(object, &["spec", "hard"]) {
        pod::quantities(hard);
    }
}

/// Sets the defaults of a LimitRange. For containers, default limits default to the maxima, and default requests to the
/// default limits, then to the minima.
pub(super) fn limit_range_defaults(object: &mut Value) {
    for limit in field::items_mut(object, &["spec", "limits"]) {
        for list in ["default", "defaultRequest", "max", "min", "maxLimitRequestRatio"] {
            if let Some(amounts) = field::get_mut(limit, &[list]) {
                pod::quantities(amounts);
            }
        }

        if field::text(limit, &["type"]) != Some("Container") {
            continue;
        }

        for (target, sources) in [("default", ["max"].as_slice()), ("defaultRequest", &["default", "min"])] {
            for source in sources {
                let Some(amounts) = field::map(limit, &[source]).cloned() else { continue };
                if let Some(filled) = field::ensure_map(limit, &[target]) {
                    for (resource, amount) in amounts {
                        filled.entry(resource).or_insert_with(|| json!(amount));
                    }
                }
            }
        }
    }
}
