//! Protects the fields that only the control plane may write: the `quilt.sh/*` labels and annotations of Nodes, Pods
//! and Pod templates, and `Workload.status`. Even cluster admins may not change them.
//!
//! The one exception is `quilt.sh/application`, which users set themselves.

use quilt_objects::kinds::Kind;
use quilt_values::field;
use quilt_values::well_known::{APPLICATION, GPU_IDS, PREFIX, REPLICA_INDEX};
use serde_json::Value;

use crate::access::identity::{Identity, IdentityKind};
use crate::http::problem::Problem;

/// The reserved parts of one kind.
struct Reserved {
    group: &'static str,
    resource: &'static str,
    /// The paths of the `metadata` blocks whose `quilt.sh/*` labels and annotations are reserved.
    metadata: &'static [&'static [&'static str]],
    /// The paths of fields that are reserved as a whole.
    fields: &'static [&'static [&'static str]],
}

const TEMPLATE: &[&[&str]] = &[&["spec", "template", "metadata"]];

const RESERVED: [Reserved; 10] = [
    Reserved { group: "", resource: "nodes", metadata: &[&["metadata"]], fields: &[] },
    Reserved { group: "", resource: "pods", metadata: &[&["metadata"]], fields: &[] },
    Reserved { group: "quilt.sh", resource: "workloads", metadata: &[], fields: &[&["status"]] },
    Reserved { group: "apps", resource: "deployments", metadata: TEMPLATE, fields: &[] },
    Reserved { group: "apps", resource: "replicasets", metadata: TEMPLATE, fields: &[] },
    Reserved { group: "apps", resource: "statefulsets", metadata: TEMPLATE, fields: &[] },
    Reserved { group: "apps", resource: "daemonsets", metadata: TEMPLATE, fields: &[] },
    Reserved { group: "batch", resource: "jobs", metadata: TEMPLATE, fields: &[] },
    Reserved { group: "", resource: "replicationcontrollers", metadata: TEMPLATE, fields: &[] },
    Reserved { group: "", resource: "podtemplates", metadata: &[&["template", "metadata"]], fields: &[] },
];

/// Removes the scheduler's annotations from a new Pod that a client has copied from an existing one. `kubectl debug
/// --copy-to`, `kubectl replace --force` and restored backups all send these annotations back.
pub(crate) fn forget_placement(identity: &Identity, kind: &Kind, new: &mut Value) {
    if identity.kind == IdentityKind::ControlPlane || kind.plural != "pods" || !kind.group.is_empty() {
        return;
    }

    for name in [REPLICA_INDEX, GPU_IDS] {
        field::remove(new, &["metadata", "annotations", name]);
    }

    let annotations = ["metadata", "annotations"];
    if field::map(new, &annotations).is_some_and(Map::is_empty) {
        field::remove(new, &annotations);
    }
}

/// Keeps the scheduler's annotations of a Pod when a client replaces all of its annotations.
pub(crate) fn keep_placement(identity: &Identity, kind: &Kind, old: &Value, new: &mut Value) {
    if identity.kind == IdentityKind::ControlPlane || kind.plural != "pods" || !kind.group.is_empty() {
        return;
    }

    for path in [REPLICA_INDEX, GPU_IDS].map(|name| ["metadata", "annotations", name]) {
        if let Some(value) = field::get(old, &path)
            && field::get(new, &path).is_none()
        {
            field::set(new, &path, value.clone());
        }
    }
}

/// Refuses a change of a reserved field unless the control plane makes it.
pub(crate) fn check(identity: &Identity, kind: &Kind, old: Option<&Value>, new: &Value) -> Result<(), Problem> {
    if identity.kind == IdentityKind::ControlPlane {
        return Ok(());
    }
    let Some(reserved) = RESERVED.iter().find(|entry| entry.resource == kind.plural && entry.group == kind.group)
    else {
        return Ok(());
    };

    let empty = Value::Null;
    let is_new = old.is_none();
    let old = old.unwrap_or(&empty);
    let name = field::text_or_empty(new, &["metadata", "name"]);
    let refuse =
        |field: String| Err(Problem::forbidden(kind, name, &format!("{field} is written by the control plane only")));

    for path in reserved.fields {
        // Do not check the status of a new object, because creating an object resets its status anyway.
        let is_reset = is_new && path.first() == Some(&"status");
        if !is_reset && field::get(old, path) != field::get(new, path) {
            return refuse(path.join("."));
        }
    }

    for path in reserved.metadata {
        for part in ["labels", "annotations"] {
            let path: Vec<&str> = path.iter().copied().chain([part]).collect();
            if let Some(key) = find_changed_key(field::map(old, &path), field::map(new, &path)) {
                return refuse(format!("{}[{key}]", path.join(".")));
            }
        }
    }

    Ok(())
}

type Map = serde_json::Map<String, Value>;

/// Returns the first reserved key whose value differs between the two maps.
fn find_changed_key(old: Option<&Map>, new: Option<&Map>) -> Option<String> {
    let is_reserved = |key: &&String| key.starts_with(PREFIX) && *key != APPLICATION;
    let differs = |key: &&String| old.and_then(|map| map.get(*key)) != new.and_then(|map| map.get(*key));

    let keys = old.into_iter().chain(new).flat_map(Map::keys);
    keys.filter(is_reserved).find(differs).cloned()
}
