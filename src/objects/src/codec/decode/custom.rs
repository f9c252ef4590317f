//! Decodes objects of custom kinds. Checks `apiVersion`, `kind` and `metadata` as in any object, and removes fields
//! that the schema does not know. The other values are checked later, by validation.

use quilt_values::document::{Place, name_of};
use serde_json::Value;

use super::check::{Mismatch, check};
use crate::codec::prune;
use crate::kinds::crd::structural::Structural;
use crate::kinds::schema::Node;

/// Checks the metadata and embedded resources of a custom object, and removes unknown fields, whose paths it adds to
/// `unknown`.
pub(super) fn check_custom(
    node: Node<'_>,
    schema: &Structural,
    object: &mut Value,
    unknown: &mut Vec<String>,
) -> Result<(), Mismatch> {
    let Some((_, metadata)) = node.field("metadata") else { return Ok(()) };
    check_metadata(metadata, object, &Place::ROOT, unknown)?;

    unknown.extend(prune::prune(schema, object));
    prune::nulls(schema, object);

    check_embedded(metadata, schema, object, &Place::ROOT, unknown)
}

fn check_metadata(
    node: Node<'_>,
    object: &mut Value,
    place: &Place<'_>,
    unknown: &mut Vec<String>,
) -> Result<(), Mismatch> {
    let Value::Object(map) = object else { return Ok(()) };
    match map.get_mut("metadata") {
        Some(Value::Null) => {
            map.remove("metadata");
            Ok(())
        }
        Some(metadata) => check(node, metadata, &place.key("metadata"), unknown),
        None => Ok(()),
    }
}

/// Checks `apiVersion`, `kind` and `metadata` of embedded resources.
fn check_embedded(
    node: Node<'_>,
    schema: &Structural,
    value: &mut Value,
    place: &Place<'_>,
    unknown: &mut Vec<String>,
) -> Result<(), Mismatch> {
    if schema.embedded_resource {
        check_metadata(node, value, place, unknown)?;
        for key in ["apiVersion", "kind"] {
            if let Some(other) = value.get(key).filter(|value| !value.is_string()) {
                let problem = format!("expected a string, got {}", name_of(other));
                return Err(Mismatch { path: place.key(key).to_string(), problem });
            }
        }
    }

    match value {
        Value::Object(map) => {
            for (key, value) in map.iter_mut() {
                if let Some(below) = schema.member(key) {
                    check_embedded(node, below, value, &place.key(key), unknown)?;
                }
            }
        }
        Value::Array(items) => {
            if let Some(below) = &schema.items {
                for (index, item) in items.iter_mut().enumerate() {
                    check_embedded(node, below, item, &place.index(index), unknown)?;
                }
            }
        }
        _ => {}
    }
    Ok(())
}
