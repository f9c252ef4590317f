//! Derives the CEL type of `self` from a schema, with the size bounds that cost estimates need. Undeclared fields and
//! fields without a type are not visible to rules.

use std::collections::HashSet;
use std::sync::Arc;

use crate::kinds::crd::structural::{Additional, JsonType, Structural};
use crate::kinds::schema::ListType;
use crate::rules::cel::declared::{Declared, Shape};

/// The request size that estimates assume, in bytes.
pub(super) const REQUEST_BYTES: u64 = 3 * 1024 * 1024;

/// Returns the CEL type of a value, or `None` if rules cannot see the value. `is_resource` is set for the root of an
/// object and for embedded resources.
pub(super) fn declare(schema: &Structural, is_resource: bool) -> Option<Arc<Declared>> {
    let limits = &schema.limits;
    let text_max = || limits.max_length.map_or(REQUEST_BYTES - 2, |length| length.saturating_mul(4));
    let declared =
        |shape, size_max, bytes_min| Some(Arc::new(Declared { shape, nullable: schema.nullable, size_max, bytes_min }));

    if schema.int_or_string {
        return declared(Shape::IntOrString, text_max(), 1);
    }
    match schema.ty? {
        JsonType::Boolean => declared(Shape::Bool, 0, 4),
        JsonType::Integer => declared(Shape::Int, 0, 1),
        JsonType::Number => declared(Shape::Double, 0, 1),
        JsonType::String => match limits.format.as_str() {
            "byte" => declared(Shape::Bytes, limits.max_length.unwrap_or(REQUEST_BYTES - 2), 2),
            "duration" => declared(Shape::Duration, 32, 3),
            "date" => declared(Shape::Date, 12, 12),
            "date-time" => declared(Shape::DateTime, 32, 21),
            _ if limits.max_length.is_none() && !limits.enumeration.is_empty() => {
                let lengths = limits.enumeration.iter().filter_map(|value| Some(value.as_str()?.len() as u64));
                declared(Shape::Text, lengths.max().unwrap_or(0), 2)
            }
            _ => declared(Shape::Text, text_max(), 2),
        },
        JsonType::Array => {
            let items = schema.items.as_deref()?;
            let items = declare(items, items.embedded_resource)?;
            let size_max = limits.max_items.unwrap_or((REQUEST_BYTES - 2) / (items.bytes_min + 1));
            let kind = schema.list_type.clone().unwrap_or(ListType::Atomic);
            declared(Shape::List { items, kind }, size_max, 2)
        }
        JsonType::Object => {
            if let Additional::Schema(values) = &schema.additional {
                let values = declare(values, values.embedded_resource)?;
                let size_max = limits.max_properties.unwrap_or((REQUEST_BYTES - 2) / (values.bytes_min + 6));
                return declared(Shape::Map(values), size_max, 2);
            }
            let (shape, bytes_min) = fields(schema, is_resource);
            declared(shape, 0, bytes_min)
        }
    }
}

/// Returns the shape with the visible fields, and the size of the smallest such object in bytes of JSON.
fn fields(schema: &Structural, is_resource: bool) -> (Shape, u64) {
    let mut fields = Vec::new();
    let mut bytes_min = 2;
    let required: HashSet<_> = schema.limits.required.iter().collect();
    for (name, property) in &schema.properties {
        let Some(value) = declare(property, property.embedded_resource) else { continue };
        if required.contains(name) && property.default.is_none() {
            bytes_min += name.len() as u64 + value.bytes_min + 4;
        }
        fields.push((name.as_str(), value));
    }

    if is_resource && !declares_metadata(schema) {
        let text = || Structural { ty: Some(JsonType::String), ..Structural::default() };
        let named = Structural {
            ty: Some(JsonType::Object),
            properties: ["name", "generateName"].map(|name| (name.to_owned(), text())).into(),
            ..Structural::default()
        };
        let always = [("apiVersion", text()), ("kind", text()), ("metadata", named)];
        fields.extend(always.iter().filter_map(|(name, property)| Some((*name, declare(property, false)?))));
    }

    (Shape::object(fields), bytes_min)
}

/// Whether a schema itself declares `apiVersion`, `kind`, `metadata.name` and `metadata.generateName` as strings.
fn declares_metadata(schema: &Structural) -> bool {
    let is_text = |schema: &Structural, name: &str| {
        schema.properties.get(name).is_some_and(|property| property.ty == Some(JsonType::String))
    };
    let names = schema.properties.get("metadata");
    let named = names.is_some_and(|metadata| is_text(metadata, "name") && is_text(metadata, "generateName"));
    is_text(schema, "apiVersion") && is_text(schema, "kind") && named
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Which fields are visible, and how large values can be.
    #[test]
    fn schemas_are_declared() {
        let schema = Structural::parse(&json!({
            "type": "object", "required": ["names"],
            "properties": {
                "names": {"type": "array", "items": {"type": "string", "maxLength": 5}},
                "free": {"x-kubernetes-preserve-unknown-fields": true},
                "$odd": {"type": "string"},
                "port": {"x-kubernetes-int-or-string": true},
            },
        }));

        let root = declare(&schema, true).expect("visible");
        let Shape::Object(fields) = &root.shape else { panic!("an object") };
        assert_eq!(fields.keys().collect::<Vec<_>>(), ["apiVersion", "kind", "metadata", "names", "port"]);

        let names = root.property("names").expect("declared");
        assert_eq!(names.size_max, (3 * 1024 * 1024 - 2) / 3);
        assert_eq!(root.bytes_min, 2 + 5 + 2 + 4);
        assert_eq!(names.elements().map(|item| item.size_max), Some(20));
    }
}
