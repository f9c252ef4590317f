//! Prunes custom resources as Kubernetes does: removes the fields that their structural schema does not declare.

use quilt_values::document::PATH_BYTES_MAX;
use quilt_values::shorten::shortened;
use serde_json::Value;

use crate::kinds::crd::structural::{Additional, Structural};

/// Fields that every resource has, embedded ones included, even if its schema does not declare them.
pub(crate) const OWN_MEMBERS: [&str; 3] = ["apiVersion", "kind", "metadata"];
/// Maximum number of unknown fields reported for one object.
const MAX_REPORTED: usize = 100;

/// Removes unknown fields and returns their paths, such as `spec.x`. Keeps `apiVersion`, `kind` and `metadata`, also
/// those of embedded resources.
pub fn prune(schema: &Structural, object: &mut Value) -> Vec<String> {
    let mut pruner = Pruner::default();
    pruner.value(Some(schema), object, true, false);
    pruner.unknown
}

/// Removes unknown fields from a value that is not a whole object.
pub(crate) fn prune_value(schema: &Structural, value: &mut Value) -> Vec<String> {
    let mut pruner = Pruner::default();
    pruner.value(Some(schema), value, schema.embedded_resource, false);
    pruner.unknown
}

/// Removes nulls where the schema neither allows them nor has a default: clients send them for absent fields.
pub fn nulls(schema: &Structural, value: &mut Value) {
    match value {
        Value::Object(map) => map.retain(|key, value| {
            let Some(schema) = schema.member(key) else { return true };
            nulls(schema, value);
            !value.is_null() || schema.nullable || schema.default.is_some()
        }),
        Value::Array(items) => {
            if let Some(schema) = &schema.items {
                items.iter_mut().for_each(|item| nulls(schema, item));
            }
        }
        _ => {}
    }
}

/// Removes unknown fields from the defaults in `schema`. New CustomResourceDefinitions with such defaults are refused,
/// but earlier releases of quiltd have stored them.
pub(crate) fn defaults(schema: &mut Structural) {
    if let Some(mut default) = schema.default.take() {
        prune_value(schema, &mut default);
        schema.default = Some(default);
    }

    schema.properties.values_mut().for_each(defaults);
    if let Additional::Schema(values) = &mut schema.additional {
        defaults(values);
    }
    if let Some(items) = &mut schema.items {
        defaults(items);
    }
}

#[derive(Default)]
struct Pruner {
    path: String,
    unknown: Vec<String>,
}

impl Pruner {
    /// Prunes `value`. `is_resource` keeps its `apiVersion`, `kind` and `metadata`. `preserves` is set for the items of
    /// a list that preserves unknown fields. Without a schema, no field is known.
    fn value(&mut self, schema: Option<&Structural>, value: &mut Value, is_resource: bool, preserves: bool) {
        let preserves = preserves || schema.is_some_and(|schema| schema.preserves_unknown_fields);
        let length = self.path.len();

        match value {
            Value::Object(map) => map.retain(|key, value| {
                if is_resource && OWN_MEMBERS.contains(&key.as_str()) {
                    return true;
                }

                if length > 0 {
                    self.path.push('.');
                }
                self.path.push_str(key);

                let (known, below) = match schema {
                    Some(schema) => match (schema.properties.get(key), &schema.additional) {
                        (Some(property), _) => (true, Some(property)),
                        (None, Additional::Schema(values)) => (true, Some(&**values)),
                        // Allows any scalar, and objects without fields.
                        (None, Additional::Any) => (true, None),
                        (None, Additional::None) => (false, None),
                    },
                    None => (false, None),
                };

                if known {
                    self.value(below, value, below.is_some_and(|below| below.embedded_resource), false);
                } else if !preserves && self.unknown.len() < MAX_REPORTED {
                    self.unknown.push(shortened(&self.path, PATH_BYTES_MAX));
                }

                self.path.truncate(length);
                known || preserves
            }),
            Value::Array(items) => {
                let below = schema.and_then(|schema| schema.items.as_deref());
                if preserves && below.is_none() {
                    return;
                }

                for (index, item) in items.iter_mut().enumerate() {
                    self.path.push_str(&format!("[{index}]"));
                    self.value(below, item, below.is_some_and(|below| below.embedded_resource), preserves);
                    self.path.truncate(length);
                }
            }
            _ => {}
        }
    }
}

/// Applies the current schema to a stored object, which may have been written under an earlier one.
pub fn apply_schema(schema: &Structural, object: &mut Value) {
    prune(schema, object);
    nulls(schema, object);
    crate::codec::schema_defaults::fill(schema, object);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unknown_fields_are_removed() {
        let schema = Structural::parse(&json!({"type": "object", "properties": {
            "a": {"type": "object", "properties": {"x": {"type": "integer"}}},
            "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true,
                "properties": {"known": {"type": "object", "properties": {"x": {"type": "integer"}}}}},
            "map": {"type": "object", "additionalProperties": {"type": "object", "properties": {"x": {"type": "integer"}}}},
            "any": {"type": "object", "additionalProperties": true},
            "list": {"type": "array", "items": {"type": "object", "properties": {"x": {"type": "integer"}}}},
            "pod": {"type": "object", "x-kubernetes-embedded-resource": true, "properties": {"spec": {"type": "object"}}},
        }}));
        let table = [
            (
                json!({"metadata": {"any": 1}, "kind": "K", "b": 1}),
                json!({"metadata": {"any": 1}, "kind": "K"}),
                &["b"][..],
            ),
            (json!({"a": {"x": 1, "y": {"z": 1}}}), json!({"a": {"x": 1}}), &["a.y"]),
            (
                json!({"free": {"y": {"z": 1}, "known": {"x": 1, "y": 2}}}),
                json!({"free": {"y": {"z": 1}, "known": {"x": 1}}}),
                &["free.known.y"],
            ),
            (json!({"map": {"k": {"x": 1, "y": 1}}}), json!({"map": {"k": {"x": 1}}}), &["map.k.y"]),
            (json!({"any": {"k": 1, "l": {"x": 1}}}), json!({"any": {"k": 1, "l": {}}}), &["any.l.x"]),
            (json!({"list": [{"x": 1}, {"y": 1}]}), json!({"list": [{"x": 1}, {}]}), &["list[1].y"]),
            (
                json!({"pod": {"kind": "Pod", "metadata": {"z": 1}, "y": 1}}),
                json!({"pod": {"kind": "Pod", "metadata": {"z": 1}}}),
                &["pod.y"],
            ),
            (json!({"a": {"metadata": 1}}), json!({"a": {}}), &["a.metadata"]),
            (json!({"a": "text", "list": {"x": 1}}), json!({"a": "text", "list": {}}), &["list.x"]),
        ];

        for (mut object, pruned, unknown) in table {
            assert_eq!(prune(&schema, &mut object), unknown);
            assert_eq!(object, pruned);
        }
    }
}
