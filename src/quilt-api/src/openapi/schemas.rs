//! The JSON schemas of all bodies, derived from `quilt-api-types`. Requests are checked against them, and the OpenAPI
//! document and the reference show them.
//!
//! They are generated for serialization, also those of requests: then `required` lists the fields in the order of their
//! declaration, and a field of a request is optional if it can be null.

use std::sync::LazyLock;

use quilt_api_types::Object;
use quilt_api_types::service::ErrorBody;
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{Schema, SchemaGenerator};
use serde_json::{Value, json};

use super::operation::Operation;
use super::{paths, sections};

/// The type of a body: adds its schema to a generator, and returns the reference to it.
pub(crate) type Body = fn(&mut SchemaGenerator) -> Schema;

pub(super) const ERROR: Body = SchemaGenerator::subschema_for::<ErrorBody>;

/// By name, with the objects in them.
pub(crate) static REQUESTS: LazyLock<Object> = LazyLock::new(|| {
    let mut all = generate(generator_with_defaults(), operations().filter_map(|it| it.request));
    all.extend(generate(generator(), paths().flat_map(|path| path.operations).filter_map(|it| it.request)));
    all
});
pub(super) static RESPONSES: LazyLock<Object> =
    LazyLock::new(|| generate(generator(), operations().map(|it| it.answer.1).chain([ERROR])));

fn operations() -> impl Iterator<Item = &'static Operation> {
    sections().flat_map(|(_, routes)| routes).map(|(_, operation)| operation)
}

fn generator() -> SchemaGenerator {
    let settings = SchemaSettings::draft2020_12().for_serialize().with_transform(RecursiveTransform(simplify));
    settings.with(|settings| settings.definitions_path = "/components/schemas".into()).into_generator()
}

/// For the routes of the control plane, whose requests serde reads: there a field with a default is optional too.
fn generator_with_defaults() -> SchemaGenerator {
    let mut settings = generator().settings().clone();
    settings.transforms.insert(
        0,
        Box::new(RecursiveTransform(|schema: &mut Schema| {
            let fields = schema.get("properties").cloned().unwrap_or_default();
            let has_default = |field: &Value| !is_nullable(field) && !field["default"].is_null();
            if let Some(Value::Array(required)) = schema.get_mut("required") {
                required.retain(|name| !has_default(&fields[name.as_str().unwrap_or_default()]));
            }
        })),
    );
    settings.into_generator()
}

fn generate(mut generator: SchemaGenerator, bodies: impl Iterator<Item = Body>) -> Object {
    for body in bodies {
        body(&mut generator);
    }
    generator.take_definitions(true)
}

pub(crate) fn reference(body: Body) -> Value {
    body(&mut generator()).to_value()
}

/// Removes what only the Rust types have.
fn simplify(schema: &mut Schema) {
    let required = schema.get("required").and_then(Value::as_array).cloned().unwrap_or_default();
    for (name, field) in schema.get_mut("properties").and_then(Value::as_object_mut).into_iter().flatten() {
        if *field == true {
            *field = json!({});
        }
        // A field of a response that is left out is never null.
        if !required.contains(&json!(name)) && field["type"].is_array() {
            field["type"] = json!(type_of(field));
        }
    }
    if let Some(choices) = schema.remove("anyOf") {
        schema.insert("oneOf".into(), choices);
    }
    if let Some(Value::String(description)) = schema.get_mut("description") {
        *description = description.replace('\n', " ");
    }
    // The others come from `#[serde(default)]`, which is for reading responses.
    if !is_nullable(schema.as_value()) || schema.as_value()["default"].is_null() {
        schema.remove("default");
    }
    schema.remove("format");
}

/// All schemas, as the document has them.
pub(super) fn components() -> Object {
    let mut schemas = RESPONSES.clone();
    for (name, request) in REQUESTS.iter() {
        let mut schema = request.clone();
        schema["required"] = required_fields(request).collect();
        schemas.insert(name.clone(), schema);
    }
    schemas
}

/// The fields of an object in the order of their declaration; those that a response may lack come last.
pub(crate) fn fields(object: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let declared = move || object["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let all = object["properties"].as_object().into_iter().flatten().map(|(name, _)| name.as_str());
    let others = all.filter(move |name| !declared().any(|known| known == *name));
    declared().chain(others).map(|name| (name, &object["properties"][name]))
}

/// The fields that a request must have.
pub(super) fn required_fields(request: &Value) -> impl Iterator<Item = &str> {
    let declared = request["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
    declared.filter(|name| !is_nullable(&request["properties"][name]))
}

pub(crate) fn is_nullable(field: &Value) -> bool {
    field["type"][1] == "null" || field["oneOf"][1]["type"] == "null"
}

/// The JSON type of a field besides null. Empty for a reference, and for a field that can be anything.
pub(crate) fn type_of(field: &Value) -> &str {
    field["type"].as_str().or_else(|| field["type"][0].as_str()).unwrap_or_default()
}

/// The name of the schema that a field or a body refers to.
pub(crate) fn referenced(field: &Value) -> Option<&str> {
    field["$ref"].as_str().or_else(|| field["oneOf"][0]["$ref"].as_str())?.rsplit('/').next()
}
