//! Converts the OpenAPI schema of a custom kind to a table of types (`Schema`) like that of the built-in kinds. The
//! types say which fields there are, and how lists and maps merge.
//!
//! Where any value is allowed the type is [`Shape::Json`], or an object that preserves unknown fields.

use std::collections::{HashMap, HashSet};

use crate::kinds::crd::structural::{Additional, JsonType, Structural};
use crate::kinds::registry::registry;
use crate::kinds::schema::{Field, Gvk, ListWire, Object, Schema, Shape, Type, TypeId, UnknownFields};

const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";
const SCALE: &str = "io.k8s.api.autoscaling.v1.Scale";

/// Returns the types of the kind, of its list and of `Scale`, and the id of the kind's type. `ObjectMeta` and the like
/// are copied from the built-in kinds.
pub(crate) fn types(group: &str, version: &str, kind: &str, list_kind: &str, root: &Structural) -> (Schema, TypeId) {
    let mut builder = TypesBuilder { types: Schema::default(), copied: HashMap::new() };
    builder.built_in(SCALE);

    let package: Vec<&str> = group.rsplit('.').chain([version]).collect();
    let package = package.join(".");
    let named = |kind: &str, object: Object| Type {
        name: format!("{package}.{kind}").into(),
        shape: Shape::Object(object),
        gvks: vec![Gvk {
            group: group.to_owned().into(),
            version: version.to_owned().into(),
            kind: kind.to_owned().into(),
        }],
        atomic: false,
    };

    let own = builder.object(root, true);
    let own = builder.types.add(named(kind, own));

    if !list_kind.is_empty() && list_kind != kind {
        let items = builder.types.add_shape(Shape::List(own, ListWire::Repeated));
        let items = Field { required: true, ..Field::new("items", 0, items) };
        let mut fields = builder.envelope("ListMeta");
        fields.push(items);
        builder.types.add(named(list_kind, Object::new(fields, UnknownFields::Prune)));
    }

    (builder.types, own)
}

struct TypesBuilder {
    types: Schema,
    /// The id of the copy of each built-in type that was copied so far.
    copied: HashMap<TypeId, TypeId>,
}

impl TypesBuilder {
    fn value(&mut self, schema: &Structural) -> TypeId {
        let shape = match schema.ty {
            _ if schema.int_or_string => Shape::IntOrString,
            Some(JsonType::Boolean) => Shape::Bool,
            Some(JsonType::Integer) if schema.limits.format == "int32" => Shape::Int32,
            Some(JsonType::Integer) => Shape::Int64,
            Some(JsonType::Number) => Shape::Double,
            Some(JsonType::String) => Shape::String,
            Some(JsonType::Array) => {
                let item = match &schema.items {
                    Some(items) => self.value(items),
                    None => self.types.add_shape(Shape::Json),
                };
                Shape::List(item, ListWire::Repeated)
            }
            Some(JsonType::Object) => match &schema.additional {
                Additional::Schema(values) if schema.properties.is_empty() => Shape::Map(self.value(values)),
                Additional::Any if schema.properties.is_empty() => Shape::Map(self.types.add_shape(Shape::Json)),
                _ => Shape::Object(self.object(schema, schema.embedded_resource)),
            },
            None => Shape::Json,
        };

        self.types.add(Type { name: "".into(), shape, gvks: Vec::new(), atomic: schema.atomic })
    }

    /// Builds the type of an object. A resource (`is_resource`) has `apiVersion`, `kind` and `metadata` even if its
    /// schema does not declare them.
    fn object(&mut self, schema: &Structural, is_resource: bool) -> Object {
        let mut fields = if is_resource { self.envelope("ObjectMeta") } else { Vec::new() };

        // A schema may have thousands of properties, so the checks for a duplicate and for `required` avoid a scan of
        // all of them.
        let envelope = fields.len();
        let required = schema.limits.required.iter().collect::<HashSet<_>>();
        for (name, property) in &schema.properties {
            if fields.iter().take(envelope).any(|field| *field.name == **name) {
                continue;
            }
            fields.push(Field {
                required: required.contains(name),
                list_type: property.list_type.clone(),
                atomic: property.atomic,
                format: property.limits.format.clone().into(),
                default: property.default.clone(),
                ..Field::new(name.clone(), 0, self.value(property))
            });
        }

        let preserves = schema.preserves_unknown_fields || schema.additional != Additional::None;
        Object::new(fields, if preserves { UnknownFields::Preserve } else { UnknownFields::Prune })
    }

    fn envelope(&mut self, metadata: &str) -> Vec<Field> {
        let text = self.types.add_shape(Shape::String);
        let metadata = self.built_in(&format!("{META}.{metadata}"));
        vec![Field::new("apiVersion", 0, text), Field::new("kind", 0, text), Field::new("metadata", 0, metadata)]
    }

    fn built_in(&mut self, name: &str) -> TypeId {
        let id = registry().types().id(name).expect("the kinds table has this type: a test builds a custom kind");
        self.copy(id)
    }

    fn copy(&mut self, from: TypeId) -> TypeId {
        if let Some(known) = self.copied.get(&from) {
            return *known;
        }

        // The copy is registered before its parts are copied, so that a recursive type finds it.
        let ty = registry().types().get(from);
        let id = self.types.add(Type { shape: Shape::Json, ..ty.clone() });
        self.copied.insert(from, id);

        let shape = match &ty.shape {
            Shape::OrArray(inner) => Shape::OrArray(self.copy(*inner)),
            Shape::OrBool(inner) => Shape::OrBool(self.copy(*inner)),
            Shape::OrStrings(inner) => Shape::OrStrings(self.copy(*inner)),
            Shape::List(inner, wire) => Shape::List(self.copy(*inner), *wire),
            Shape::Map(inner) => Shape::Map(self.copy(*inner)),
            Shape::Object(object) => {
                let fields = object.fields().iter();
                let fields = fields.map(|field| Field { ty: self.copy(field.ty), ..field.clone() }).collect();
                Shape::Object(Object::new(fields, object.unknown()))
            }
            plain => plain.clone(),
        };

        self.types.replace(id, Type { shape, ..ty.clone() });
        id
    }
}
