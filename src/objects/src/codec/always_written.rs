//! Fields that Kubernetes always writes, even if they are zero: typed clients fail on objects without them.
//!
//! Go omits a zero value only if the field is a pointer or has `omitempty`; the generated table of built-in kinds
//! records both. Objects are stored with the always-written fields. Objects that earlier releases of quiltd stored may
//! lack them: parsing adds the fields, and [`Missing`] finds the objects that must be parsed instead of being served as
//! stored.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use serde_json::{Map, Value};

use crate::codec::decode::zero;
use crate::kinds::registry::registry;
use crate::kinds::schema::{Field, Node, Shape, TypeId};
use crate::kinds::{Kind, Origin};

/// Adds the missing fields to `object`. Idempotent.
///
/// Fields of a spec that users have to set are not added, so that validation reports them.
pub fn fill(kind: &Kind, object: &mut Value) {
    if applies(kind)
        && let Value::Object(map) = object
    {
        fill_object(kind.node(), map, Section::Root);
    }
}

/// Whether the kind has always-written fields. Custom resources and this project's own kinds (the group `quilt.sh`)
/// have only the fields that a client wrote.
fn applies(kind: &Kind) -> bool {
    kind.origin == Origin::BuiltIn && kind.group != "quilt.sh"
}

#[derive(Clone, Copy, PartialEq)]
enum Section {
    Root,
    Spec,
    /// The status, which controllers and nodes write. Kubernetes does not validate its fields.
    Status,
}

impl Section {
    /// Returns the section to which `field`, a field within this section, belongs. `None` for `apiVersion`, `kind` and
    /// `metadata`, where nothing is always written.
    fn of_field(self, field: &Field) -> Option<Self> {
        match (self, &*field.name) {
            (Self::Root, "apiVersion" | "kind" | "metadata") => None,
            (Self::Root, "status") => Some(Self::Status),
            (Self::Root, _) => Some(Self::Spec),
            (part, _) => Some(part),
        }
    }

    /// Whether `field` of this section is present even if it was never set.
    fn always_has(self, field: &Field, node: Node<'_>) -> bool {
        // Go writes a time even with `omitempty`, because it is a struct. Only top-level times are added here: nested
        // ones, as in conditions, would take too much storage.
        let is_time = self == Self::Root && matches!(node.shape(), Shape::Time | Shape::MicroTime);
        !field.pointer && (is_time || (!field.omitempty && (self == Self::Status || !field.required)))
    }
}

fn fill_object(node: Node<'_>, map: &mut Map<String, Value>, part: Section) {
    let Some(object) = node.object() else { return };
    object.complete(map, |field, value| {
        let inner = part.of_field(field)?;
        let node = node.at(field.ty);

        match value.filter(|value| !value.is_null()) {
            Some(value) => {
                fill_value(node, value, inner);
                None
            }
            None if part.always_has(field, node) => {
                // Add an absent list as null, as Go does, with two exceptions that get an empty list: a required field,
                // whose null typed clients refuse, and a field in a spec, whose null would count as a change to objects
                // that earlier releases stored.
                let is_null = part != Section::Spec && !field.required && matches!(node.shape(), Shape::List(..));
                let mut value = if is_null { Value::Null } else { zero(node) };
                fill_value(node, &mut value, inner);
                Some(value)
            }
            // Add the missing status if it has any always-written field.
            None if inner == Section::Status && part == Section::Root && node.object().is_some() => {
                let mut status = Map::new();
                fill_object(node, &mut status, inner);
                (!status.is_empty()).then(|| status.into())
            }
            None => None,
        }
    });
}

fn fill_value(node: Node<'_>, value: &mut Value, part: Section) {
    match (node.shape(), value) {
        (Shape::Object(_), Value::Object(map)) => fill_object(node, map, part),
        (Shape::List(element, _), Value::Array(items)) => {
            items.iter_mut().for_each(|item| fill_value(node.at(*element), item, part));
        }
        (Shape::Map(element), Value::Object(map)) => {
            map.values_mut().for_each(|item| fill_value(node.at(*element), item, part));
        }
        _ => {}
    }
}

/// Finds stored objects of one kind that lack fields that [`fill`] adds.
#[derive(Debug, Default)]
pub struct Missing {
    /// The keys that every complete object has, as JSON text. Most kinds have none.
    keys: Vec<Vec<u8>>,
}

impl Missing {
    /// Returns the finder for `kind`. Every request needs one, so all are computed once.
    #[must_use]
    pub fn for_kind(kind: &Kind) -> &'static Self {
        static NONE: Missing = Missing { keys: Vec::new() };
        static BY_TYPE: LazyLock<HashMap<TypeId, Missing>> = LazyLock::new(|| {
            let find = |kind: &Arc<Kind>| {
                let mut found = Missing::default();
                found.add(kind.node(), Section::Root);
                (kind.schema, found)
            };
            registry().kinds().iter().map(find).collect()
        });

        if !applies(kind) {
            return &NONE;
        }
        BY_TYPE.get(&kind.schema).unwrap_or(&NONE)
    }

    /// Adds the always-written keys at the root, in the spec and in the status. Keys of list items are left out, since
    /// a list may be empty.
    fn add(&mut self, node: Node<'_>, part: Section) {
        for field in node.object().into_iter().flat_map(|object| object.fields()) {
            let Some(inner) = part.of_field(field) else { continue };
            if part.always_has(field, node.at(field.ty)) {
                self.keys.push(format!("\"{}\":", field.name).into_bytes());
            } else if part == Section::Root && matches!(&*field.name, "spec" | "status") {
                self.add(node.at(field.ty), inner);
            }
        }
    }

    /// Whether `stored` has to be parsed and completed before it is served.
    ///
    /// This is a substring search for each key with its quotes. It cannot match within a string, where quotes are
    /// escaped. It can match a key of the same name elsewhere in the object, which hides that the field is missing. The
    /// object is then served without the field, as by earlier releases.
    #[must_use]
    pub fn is_in(&self, stored: &[u8]) -> bool {
        // Searches from the end: keys are sorted, so `status`, which has most of these fields, comes last.
        let has = |key: &Vec<u8>| stored.windows(key.len()).rev().any(|window| window == key.as_slice());
        !self.keys.iter().all(has)
    }
}

#[cfg(test)]
mod tests {
    use quilt_values::canonical;
    use serde_json::json;

    use super::*;

    fn kind(group: &str, version: &str, name: &str) -> &'static Kind {
        registry().kind(group, version, name).expect("in the table")
    }

    /// Fields that typed clients need are added, and nothing else.
    #[test]
    fn missing_fields_are_added() {
        let table = [
            (
                kind("autoscaling", "v2", "HorizontalPodAutoscaler"),
                json!({"spec": {"minReplicas": 1}}),
                json!({"spec": {"minReplicas": 1}, "status": {"currentMetrics": null, "desiredReplicas": 0}}),
            ),
            (
                kind("autoscaling", "v1", "HorizontalPodAutoscaler"),
                json!({"status": {"desiredReplicas": 2}}),
                json!({"status": {"currentReplicas": 0, "desiredReplicas": 2}}),
            ),
            (
                kind("storage.k8s.io", "v1", "VolumeAttachment"),
                json!({"status": {}}),
                json!({"status": {"attached": false}}),
            ),
            (
                kind("apps", "v1", "StatefulSet"),
                json!({"spec": {"replicas": 1}, "status": {"replicas": 1}}),
                json!({"spec": {"replicas": 1, "serviceName": ""}, "status": {"availableReplicas": 0, "replicas": 1}}),
            ),
            (kind("rbac.authorization.k8s.io", "v1", "Role"), json!({}), json!({"rules": null})),
            (
                kind("", "v1", "Event"),
                json!({"firstTimestamp": "2026-01-01T00:00:00Z", "reportingComponent": "x"}),
                json!({"eventTime": null, "firstTimestamp": "2026-01-01T00:00:00Z", "lastTimestamp": null,
                    "reportingComponent": "x", "reportingInstance": ""}),
            ),
            (
                kind("resource.k8s.io", "v1", "ResourceClaim"),
                json!({"spec": {}}),
                json!({"spec": {"devices": {"requests": []}}}),
            ),
            (
                kind("", "v1", "Pod"),
                json!({"spec": {"containers": [{"name": "c"}]}, "status": {"containerStatuses": [{"name": "c"}]}}),
                json!({"spec": {"containers": [{"name": "c"}]}, "status": {"containerStatuses": [
                    {"name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0}]}}),
            ),
            // Validation reports what a user has left out.
            (kind("apps", "v1", "Deployment"), json!({"spec": {}}), json!({"spec": {}})),
            (kind("quilt.sh", "v1", "Workload"), json!({"spec": {}}), json!({"spec": {}})),
        ];

        for (kind, mut object, expected) in table {
            fill(kind, &mut object);
            assert_eq!(object, expected, "{}", kind.kind);
            fill(kind, &mut object);
            assert_eq!(object, expected, "{} again", kind.kind);
        }
    }

    /// `Missing` detects an incomplete object that an earlier release stored, but not a complete one. For most kinds it
    /// has no keys to search for.
    #[test]
    fn old_records_are_found() {
        let sets = kind("apps", "v1", "StatefulSet");
        let mut object = json!({"metadata": {"annotations": {"a": "\"availableReplicas\":"}},
            "spec": {"serviceName": "x"}, "status": {"replicas": 1}});
        let missing = Missing::for_kind(sets);
        assert!(missing.is_in(&canonical::encode(&object).bytes));

        fill(sets, &mut object);
        assert!(!missing.is_in(&canonical::encode(&object).bytes));

        for name in ["Pod", "Service", "ConfigMap", "Secret", "Node", "Namespace"] {
            assert!(Missing::for_kind(kind("", "v1", name)).keys.is_empty(), "{name}");
        }
    }

    /// After [`fill`], an object has every field that [`Missing`] looks for.
    #[test]
    fn filled_objects_are_complete() {
        for kind in registry().kinds() {
            for mut object in [json!({}), json!({"spec": {}}), json!({"spec": {}, "status": {}})] {
                let has_spec = object.get("spec").is_some() || kind.node().field("spec").is_none();
                fill(kind, &mut object);
                let is_missing = Missing::for_kind(kind).is_in(object.to_string().as_bytes());
                assert!(!(has_spec && is_missing), "{} {}: {object}", kind.group, kind.kind);
            }
        }
    }
}
