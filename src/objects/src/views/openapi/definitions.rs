//! Writes the OpenAPI definitions of built-in types, generated from the table of built-in kinds.

use std::collections::BTreeSet;
use std::io;

use serde_json::{Map, Value, json};

use super::entries::Entries;
use super::{Describe, Dialect, gvk_value, put};
use crate::kinds::schema::{Field, ListType, Node, Object, Shape, TypeId, UnknownFields};

/// Writes each definition once.
pub(super) struct Definitions<'d> {
    dialect: Dialect,
    describe: &'d Describe<'d>,
    written: BTreeSet<String>,
}

impl<'d> Definitions<'d> {
    pub(super) fn new(dialect: Dialect, describe: &'d Describe<'d>) -> Self {
        Self { dialect, describe, written: BTreeSet::new() }
    }

    /// Writes a named type and all types it refers to.
    pub(super) fn add(&mut self, node: Node<'_>, entries: &mut Entries<'_>) -> io::Result<()> {
        let mut open = vec![node.id()];
        while let Some(id) = open.pop() {
            let node = node.at(id);
            let ty = node.ty();
            if ty.name.is_empty() {
                continue;
            }
            let is_new = self.written.insert(ty.name.clone().into_owned());
            if !is_new {
                continue;
            }

            let mut schema = self.shape(node, &mut open);
            if let Some(text) = (self.describe)(&ty.name, None) {
                put(&mut schema, "description", text);
            }
            if ty.atomic {
                put(&mut schema, "x-kubernetes-map-type", "atomic");
            }
            if !ty.gvks.is_empty() {
                let gvks: Vec<Value> = ty.gvks.iter().map(gvk_value).collect();
                put(&mut schema, "x-kubernetes-group-version-kind", gvks);
            }
            entries.put(&ty.name, &schema)?;
        }
        Ok(())
    }

    /// Returns the schema of `node`. Named types in it become references, and are added to `refers_to`.
    fn shape(&self, node: Node<'_>, refers_to: &mut Vec<TypeId>) -> Value {
        match node.shape() {
            Shape::Bool => json!({"type": "boolean"}),
            Shape::Int32 => json!({"type": "integer", "format": "int32"}),
            Shape::Int64 => json!({"type": "integer", "format": "int64"}),
            Shape::Double => json!({"type": "number", "format": "double"}),
            Shape::String | Shape::Duration => json!({"type": "string"}),
            Shape::Bytes => json!({"type": "string", "format": "byte"}),
            // v2 cannot declare that a value has one of two types.
            Shape::Quantity if self.dialect == Dialect::V2 => json!({"type": "string"}),
            Shape::Quantity => json!({"oneOf": [{"type": "string"}, {"type": "number"}]}),
            Shape::IntOrString if self.dialect == Dialect::V2 => json!({"type": "string", "format": "int-or-string"}),
            Shape::IntOrString => {
                json!({"oneOf": [{"type": "integer"}, {"type": "string"}], "format": "int-or-string"})
            }
            Shape::Time | Shape::MicroTime => json!({"type": "string", "format": "date-time"}),
            Shape::RawExtension | Shape::FieldsV1 => json!({"type": "object"}),
            Shape::Json | Shape::OrArray(_) | Shape::OrBool(_) | Shape::OrStrings(_) => json!({}),
            Shape::List(element, _) => self.holder("array", "items", node.at(*element), refers_to),
            Shape::Map(element) => self.holder("object", "additionalProperties", node.at(*element), refers_to),
            Shape::Object(object) => self.object(node, object, refers_to),
        }
    }

    fn holder(&self, kind: &str, key: &str, element: Node<'_>, refers_to: &mut Vec<TypeId>) -> Value {
        let mut out = json!({"type": kind});
        put(&mut out, key, self.used(element, refers_to));
        out
    }

    /// Returns the schema for a use of `node`: a reference if its type has a name.
    fn used(&self, node: Node<'_>, refers_to: &mut Vec<TypeId>) -> Value {
        let name = &node.ty().name;
        if name.is_empty() {
            return self.shape(node, refers_to);
        }
        refers_to.push(node.id());
        self.dialect.used(name)
    }

    fn object(&self, node: Node<'_>, object: &Object, refers_to: &mut Vec<TypeId>) -> Value {
        let mut out = json!({"type": "object"});

        let mut properties = Map::new();
        for field in object.fields() {
            let schema = self.field(node, field, refers_to);
            properties.insert(field.name.clone().into_owned(), schema);
        }
        if !properties.is_empty() {
            put(&mut out, "properties", properties);
        }

        let required: Vec<Value> =
            object.fields().iter().filter(|field| field.required).map(|field| Value::from(&*field.name)).collect();
        if !required.is_empty() {
            put(&mut out, "required", required);
        }

        if object.unknown() == UnknownFields::Preserve {
            put(&mut out, "x-kubernetes-preserve-unknown-fields", true);
        }
        out
    }

    fn field(&self, holder: Node<'_>, field: &Field, refers_to: &mut Vec<TypeId>) -> Value {
        let mut out = self.used(holder.at(field.ty), refers_to);
        if let Some(text) = (self.describe)(&holder.ty().name, Some(&field.name)) {
            put(&mut out, "description", text);
        }
        if !field.format.is_empty() && out.get("type").is_some() {
            put(&mut out, "format", &*field.format);
        }

        // Like Kubernetes, publish defaults and allowed values only in v3.
        if self.dialect == Dialect::V3 {
            default_and_enumeration(field, &mut out);
        }

        match &field.list_type {
            Some(ListType::Atomic) => put(&mut out, "x-kubernetes-list-type", "atomic"),
            Some(ListType::Set) => put(&mut out, "x-kubernetes-list-type", "set"),
            Some(ListType::Map(keys)) => {
                put(&mut out, "x-kubernetes-list-type", "map");
                let keys: Vec<Value> = keys.iter().map(|key| Value::from(&**key)).collect();
                put(&mut out, "x-kubernetes-list-map-keys", keys);
            }
            None => {}
        }
        if field.atomic || field.is_granular() {
            put(&mut out, "x-kubernetes-map-type", if field.atomic { "atomic" } else { "granular" });
        }

        let strategy = match (field.patch.merge, field.patch.retain_keys) {
            (true, true) => "merge,retainKeys",
            (true, false) => "merge",
            (false, true) => "retainKeys",
            (false, false) => "",
        };
        if !strategy.is_empty() {
            put(&mut out, "x-kubernetes-patch-strategy", strategy);
        }
        if !field.patch.merge_key.is_empty() {
            put(&mut out, "x-kubernetes-patch-merge-key", &*field.patch.merge_key);
        }
        out
    }
}

fn default_and_enumeration(field: &Field, out: &mut Value) {
    if let Some(default) = &field.default {
        put(out, "default", default.clone());
    }
    if !field.enumeration.is_empty() {
        let words: Vec<Value> = field.enumeration.iter().map(|word| Value::from(&**word)).collect();
        // For a list, the allowed values apply to its items.
        match out.get_mut("items") {
            Some(items) => put(items, "enum", words),
            None => put(out, "enum", words),
        }
    }
}
