//! Applies the defaults in a custom resource's structural schema, as Kubernetes does.

use serde_json::Value;

use crate::kinds::crd::structural::{Additional, Structural};

/// Approximate maximum size of the defaults in one object. No object may be that large, so one that reaches the limit
/// is refused later.
const BYTES_MAX: usize = 4 << 20;

/// Sets each field to its default if it is absent, or null although the schema does not allow that. Idempotent.
pub fn fill(schema: &Structural, object: &mut Value) {
    let mut budget = BYTES_MAX;
    fill_value(schema, object, &mut budget);
}

fn fill_value(schema: &Structural, value: &mut Value, budget: &mut usize) {
    match value {
        Value::Object(map) => {
            for (name, property) in &schema.properties {
                if map.get(name).is_none_or(|value| value.is_null() && !property.nullable)
                    && let Some(default) = default_of(name, property, budget)
                {
                    map.insert(name.clone(), default);
                }
            }

            for (key, value) in map.iter_mut() {
                match (schema.properties.get(key), &schema.additional) {
                    (Some(property), _) => fill_value(property, value, budget),
                    (None, Additional::Schema(values)) => fill_element(values, value, budget),
                    (None, Additional::None | Additional::Any) => {}
                }
            }
        }
        Value::Array(items) => {
            if let Some(schema) = &schema.items {
                items.iter_mut().for_each(|item| fill_element(schema, item, budget));
            }
        }
        _ => {}
    }
}

fn fill_element(schema: &Structural, value: &mut Value, budget: &mut usize) {
    if value.is_null()
        && !schema.nullable
        && let Some(default) = default_of("", schema, budget)
    {
        *value = default;
    }

    fill_value(schema, value, budget);
}

/// Returns a copy of the schema's default, and charges its size to `budget`. Returns `None` if there is no default or
/// it exceeds the budget.
fn default_of(name: &str, schema: &Structural, budget: &mut usize) -> Option<Value> {
    let default = schema.default.as_ref()?;
    *budget = budget.checked_sub(name.len() + size(default))?;
    Some(default.clone())
}

/// The approximate length of the JSON text.
fn size(value: &Value) -> usize {
    match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => 8,
        Value::String(text) => text.len() + 8,
        Value::Array(items) => items.iter().map(size).sum::<usize>() + 8,
        Value::Object(map) => map.iter().map(|(key, value)| key.len() + size(value)).sum::<usize>() + 8,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn absent_fields_get_their_default() {
        let schema = Structural::parse(&json!({"type": "object", "properties": {
            "size": {"type": "integer", "default": 3},
            "none": {"type": "string", "nullable": true, "default": "x"},
            "inner": {"type": "object", "default": {}, "properties": {"a": {"type": "string", "default": "b"}}},
            "absent": {"type": "object", "properties": {"a": {"type": "string", "default": "b"}}},
            "list": {"type": "array", "items": {"type": "object", "properties": {"a": {"type": "string", "default": "b"}}}},
            "map": {"type": "object", "additionalProperties": {"type": "integer", "default": 1}},
        }}));
        let table = [
            (json!({}), json!({"size": 3, "none": "x", "inner": {"a": "b"}})),
            (
                json!({"size": null, "none": null, "inner": {"a": "c"}}),
                json!({"size": 3, "none": null, "inner": {"a": "c"}}),
            ),
            (
                json!({"size": 1, "none": "", "inner": {}, "list": [{}, {"a": 1}], "map": {"k": null}, "absent": {}}),
                json!({"size": 1, "none": "", "inner": {"a": "b"}, "list": [{"a": "b"}, {"a": 1}], "map": {"k": 1}, "absent": {"a": "b"}}),
            ),
        ];

        for (mut object, filled) in table {
            fill(&schema, &mut object);
            assert_eq!(object, filled);
        }
    }

    /// A long default in each item of a long list does not exhaust memory, because the total size of the defaults is
    /// limited.
    #[test]
    fn defaults_are_bounded() {
        let item = json!({"type": "object", "properties": {"a": {"type": "string", "default": "x".repeat(100_000)}}});
        let schema = Structural::parse(&json!({"type": "array", "items": item}));
        let mut object = Value::from(vec![json!({}); 100_000]);

        fill(&schema, &mut object);
        assert!(size(&object) < 2 * BYTES_MAX);
    }

    #[test]
    fn the_names_of_defaults_count() {
        let name = "x".repeat(1_000_000);
        let schema = Structural::parse(&serde_json::json!({"items": {"properties": {&name: {"default": 1}}}}));
        let mut list = Value::from(vec![serde_json::json!({}); 10]);

        fill(&schema, &mut list);
        assert!(list[3].get(&name).is_some());
        assert!(list[4].get(&name).is_none());
    }
}
