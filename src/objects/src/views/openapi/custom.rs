//! Writes the OpenAPI definitions of custom kinds, from the schemas of their `CustomResourceDefinitions`.
//!
//! OpenAPI v3 has the whole schema. v2 has only the part that it can express, and omits what would make kubectl refuse
//! valid objects.

use std::io;

use serde_json::{Map, Value, json};

use super::entries::Entries;
use super::{Describe, Dialect, definition_of, put};
use crate::kinds::Kind;
use crate::kinds::crd::structural::{Additional, JsonType, Limits, Rule, Structural};
use crate::kinds::schema::ListType;

const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";
/// The source of the descriptions of `apiVersion`, `kind` and `metadata`, which are the same for every kind.
const ANY_KIND: &str = "io.k8s.api.core.v1.ConfigMap";
const ANY_LIST: &str = "io.k8s.api.core.v1.ConfigMapList";
const CONVENTIONS: &str = "https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md";

/// Writes the definitions of a kind and of its list.
pub(super) fn add(
    kind: &Kind,
    schema: &Structural,
    dialect: Dialect,
    describe: &Describe<'_>,
    entries: &mut Entries<'_>,
) -> io::Result<()> {
    let writer = SchemaWriter { dialect, describe };
    let name = definition_of(kind, &kind.kind);
    let mut own = writer.root(schema);
    put(&mut own, "x-kubernetes-group-version-kind", json!([gvk(kind, &kind.kind)]));
    entries.put(&name, &own)?;

    if kind.list_kind.is_empty() || kind.list_kind == kind.kind {
        return Ok(());
    }
    entries.put(&definition_of(kind, &kind.list_kind), &writer.list(kind, &name))
}

fn gvk(kind: &Kind, name: &str) -> Value {
    json!({"group": kind.group, "version": kind.version, "kind": name})
}

struct SchemaWriter<'d> {
    dialect: Dialect,
    describe: &'d Describe<'d>,
}

impl SchemaWriter<'_> {
    fn root(&self, schema: &Structural) -> Value {
        // In v2, omit the properties of a schema that preserves unknown fields, because kubectl refuses fields that are
        // not among the properties.
        let is_open = schema.preserves_unknown_fields && self.dialect == Dialect::V2;
        if is_open || (schema.ty.is_none() && schema.properties.is_empty()) {
            return json!({"type": "object"});
        }

        let mut out = self.schema(schema);
        self.envelope(ANY_KIND, "ObjectMeta", &mut out);
        out
    }

    fn list(&self, kind: &Kind, item: &str) -> Value {
        let mut items = json!({"type": "array", "items": self.dialect.used(item)});
        put(&mut items, "description", format!("List of {}. More info: {CONVENTIONS}", kind.plural));

        let mut out = json!({"type": "object", "required": ["items"], "properties": {"items": items}});
        put(&mut out, "description", format!("{} is a list of {}", kind.list_kind, kind.kind));
        put(&mut out, "x-kubernetes-group-version-kind", json!([gvk(kind, &kind.list_kind)]));
        self.envelope(ANY_LIST, "ListMeta", &mut out);
        out
    }

    /// Adds `apiVersion`, `kind` and `metadata`, which every object has.
    fn envelope(&self, described_by: &str, metadata: &str, out: &mut Value) {
        let mut properties = match out.get_mut("properties").map(Value::take) {
            Some(Value::Object(properties)) => properties,
            _ => Map::new(),
        };

        let metadata = self.dialect.used(&format!("{META}.{metadata}"));
        for (field, mut schema) in
            [("apiVersion", json!({"type": "string"})), ("kind", json!({"type": "string"})), ("metadata", metadata)]
        {
            if let Some(text) = (self.describe)(described_by, Some(field)) {
                put(&mut schema, "description", text);
            }
            properties.insert(field.to_owned(), schema);
        }

        put(out, "properties", properties);
    }

    fn schema(&self, schema: &Structural) -> Value {
        let mut out = json!({});
        let is_v2 = self.dialect == Dialect::V2;
        // v2 cannot declare that null is valid, so the type is omitted: kubectl then accepts any value.
        let is_untyped = is_v2 && schema.nullable;
        let is_open = is_untyped || is_v2 && schema.preserves_unknown_fields;

        for (key, text) in [("title", &schema.title), ("description", &schema.description)] {
            if !text.is_empty() {
                put(&mut out, key, &**text);
            }
        }
        if !is_untyped && let Some(ty) = schema.ty {
            put(&mut out, "type", ty.name());
        }
        if schema.nullable && !is_v2 {
            put(&mut out, "nullable", true);
        }
        if let Some(default) = &schema.default {
            put(&mut out, "default", default.clone());
        }

        if !is_open {
            self.members(schema, &mut out);
        }
        self.limits(&schema.limits, &mut out);
        if schema.int_or_string && !is_v2 {
            declare_int_or_string(&schema.limits, &mut out);
        }
        extensions(schema, &mut out);

        if schema.embedded_resource && !is_open {
            self.envelope(ANY_KIND, "ObjectMeta", &mut out);
            let mut required = schema.limits.required.clone();
            for field in ["kind", "apiVersion"] {
                if !required.iter().any(|name| name == field) {
                    required.push(field.to_owned());
                }
            }
            put(&mut out, "required", required);
        }

        out
    }

    fn members(&self, schema: &Structural, out: &mut Value) {
        if !schema.properties.is_empty() {
            let properties = schema.properties.iter().map(|(name, property)| (name.clone(), self.schema(property)));
            put(out, "properties", properties.collect::<Map<_, _>>());
        }
        match &schema.additional {
            Additional::None => {}
            Additional::Any => put(out, "additionalProperties", true),
            Additional::Schema(values) => put(out, "additionalProperties", self.schema(values)),
        }
        if let Some(items) = &schema.items {
            put(out, "items", self.schema(items));
        }
    }

    fn limits(&self, limits: &Limits, out: &mut Value) {
        for (key, text) in [("format", &limits.format), ("pattern", &limits.pattern)] {
            if !text.is_empty() {
                put(out, key, &**text);
            }
        }

        for (key, exclusive, bound) in
            [("minimum", "exclusiveMinimum", &limits.minimum), ("maximum", "exclusiveMaximum", &limits.maximum)]
        {
            let Some(bound) = bound else { continue };
            put(out, key, bound.value.clone());
            if bound.exclusive {
                put(out, exclusive, true);
            }
        }
        if let Some(factor) = &limits.multiple_of {
            put(out, "multipleOf", factor.clone());
        }

        for (key, number) in [
            ("minLength", limits.min_length),
            ("maxLength", limits.max_length),
            ("minItems", limits.min_items),
            ("maxItems", limits.max_items),
            ("minProperties", limits.min_properties),
            ("maxProperties", limits.max_properties),
        ] {
            if let Some(number) = number {
                put(out, key, number);
            }
        }

        if limits.unique_items {
            put(out, "uniqueItems", true);
        }
        if !limits.enumeration.is_empty() {
            put(out, "enum", limits.enumeration.clone());
        }
        if !limits.required.is_empty() {
            put(out, "required", limits.required.clone());
        }

        if self.dialect == Dialect::V2 {
            return;
        }
        for (key, schemas) in [("allOf", &limits.all_of), ("anyOf", &limits.any_of), ("oneOf", &limits.one_of)] {
            if !schemas.is_empty() {
                put(out, key, schemas.iter().map(|schema| self.schema(schema)).collect::<Vec<_>>());
            }
        }
        if let Some(not) = &limits.not {
            put(out, "not", self.schema(not));
        }
    }
}

/// Declares that a value is an integer or a string, unless the schema already does.
fn declare_int_or_string(limits: &Limits, out: &mut Value) {
    let is_either = |schemas: &[Structural]| {
        let types: Vec<_> = schemas.iter().map(|schema| schema.ty).collect();
        types == [Some(JsonType::Integer), Some(JsonType::String)]
    };
    if is_either(&limits.any_of) || limits.all_of.iter().any(|schema| is_either(&schema.limits.any_of)) {
        return;
    }

    let either = json!([{"type": "integer"}, {"type": "string"}]);
    if limits.any_of.is_empty() {
        put(out, "anyOf", either);
    } else {
        quilt_values::field::push(out, &["allOf"], json!({"anyOf": either}));
    }
}

fn extensions(schema: &Structural, out: &mut Value) {
    for (key, flag) in [
        ("x-kubernetes-preserve-unknown-fields", schema.preserves_unknown_fields),
        ("x-kubernetes-embedded-resource", schema.embedded_resource),
        ("x-kubernetes-int-or-string", schema.int_or_string),
    ] {
        if flag {
            put(out, key, true);
        }
    }

    match &schema.list_type {
        None => {}
        Some(ListType::Atomic) => put(out, "x-kubernetes-list-type", "atomic"),
        Some(ListType::Set) => put(out, "x-kubernetes-list-type", "set"),
        Some(ListType::Map(keys)) => {
            put(out, "x-kubernetes-list-type", "map");
            put(out, "x-kubernetes-list-map-keys", keys.iter().map(|key| Value::from(&**key)).collect::<Vec<_>>());
        }
    }

    if schema.atomic {
        put(out, "x-kubernetes-map-type", "atomic");
    }
    if !schema.rules.is_empty() {
        put(out, "x-kubernetes-validations", schema.rules.iter().map(rule).collect::<Vec<_>>());
    }
}

fn rule(rule: &Rule) -> Value {
    let mut out = json!({"rule": rule.rule});
    for (key, text) in [
        ("message", &rule.message),
        ("messageExpression", &rule.message_expression),
        ("reason", &rule.reason),
        ("fieldPath", &rule.field_path),
    ] {
        if !text.is_empty() {
            put(&mut out, key, &**text);
        }
    }
    if rule.optional_old_self {
        put(&mut out, "optionalOldSelf", true);
    }
    out
}
