//! The JSON schemas of all bodies, derived from `quilt-api-types`. Requests are checked against them, and the OpenAPI
//! document and the API documentation show them.
//!
//! All schemas, also those of requests, are generated in the serialization mode of `schemars`. In that mode `required`
//! lists the fields in the order of their declaration. This module then marks a field of a request as optional if it
//! can be null.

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

/// The schemas of all requests and of the objects nested in them, by name.
pub(crate) static REQUESTS: LazyLock<Object> = LazyLock::new(|| {
    let mut all = generate(generator_with_defaults(), operations().filter_map(|it| it.request));
    all.extend(generate(generator(), paths().flat_map(|path| path.operations).filter_map(|it| it.request)));
    all
});

/// The schemas of all responses and of the objects nested in them, by name.
pub(super) static RESPONSES: LazyLock<Object> =
    LazyLock::new(|| generate(generator(), operations().map(|it| it.answer.1).chain([ERROR])));

fn operations() -> impl Iterator<Item = &'static Operation> {
    sections().flat_map(|(_, routes)| routes).map(|(_, operation)| operation)
}

fn generator() -> SchemaGenerator {
    let settings = SchemaSettings::draft2020_12().for_serialize().with_transform(RecursiveTransform(simplify));
    settings.with(|settings| settings.definitions_path = "/components/schemas".into()).into_generator()
}

/// Returns a generator for the requests of the routes in `routes::control_plane`, which other crates serve. serde reads
/// those requests directly, so a field with a default is optional too.
fn generator_with_defaults() -> SchemaGenerator {
    let mut settings = generator().settings().clone();
    settings.transforms.insert(0, Box::new(RecursiveTransform(make_defaulted_fields_optional)));
    settings.into_generator()
}

fn make_defaulted_fields_optional(schema: &mut Schema) {
    let fields = schema.get("properties").cloned().unwrap_or_default();
    let has_default = |field: &Value| !is_nullable(field) && !field["default"].is_null();

    if let Some(Value::Array(required)) = schema.get_mut("required") {
        required.retain(|name| !has_default(&fields[name.as_str().unwrap_or_default()]));
    }
}

fn generate(mut generator: SchemaGenerator, bodies: impl Iterator<Item = Body>) -> Object {
    for body in bodies {
        body(&mut generator);
    }
    generator.take_definitions(true)
}

/// Returns the `$ref` to the schema of a body.
pub(crate) fn reference(body: Body) -> Value {
    body(&mut generator()).to_value()
}

/// Removes the details of a schema that come from Rust and mean nothing to users of the API.
fn simplify(schema: &mut Schema) {
    let required = schema.get("required").and_then(Value::as_array).cloned().unwrap_or_default();
    for (name, field) in schema.get_mut("properties").and_then(Value::as_object_mut).into_iter().flatten() {
        if *field == true {
            *field = json!({});
        }
        // A response leaves out an optional field, and never sends it as null.
        if !required.contains(&json!(name)) && field["type"].is_array() {
            field["type"] = json!(json_type(field));
        }
    }

    if let Some(choices) = schema.remove("anyOf") {
        schema.insert("oneOf".into(), choices);
    }
    if let Some(Value::String(description)) = schema.get_mut("description") {
        *description = description.replace('\n', " ");
    }

    // Keep a default only for an optional request field. Other defaults come from `#[serde(default)]` on responses, and
    // mean nothing to clients.
    if !is_nullable(schema.as_value()) || schema.as_value()["default"].is_null() {
        schema.remove("default");
    }
    schema.remove("format");
}

/// Returns all schemas for `components.schemas` of the document.
pub(super) fn components() -> Object {
    let mut schemas = RESPONSES.clone();
    for (name, request) in REQUESTS.iter() {
        let mut schema = request.clone();
        schema["required"] = required_fields(request).collect();
        schemas.insert(name.clone(), schema);
    }
    schemas
}

/// Returns the fields of an object in the order of their declaration. Fields that a response may lack come last.
pub(crate) fn fields(object: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let declared = move || object["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let all = object["properties"].as_object().into_iter().flatten().map(|(name, _)| name.as_str());
    let others = all.filter(move |name| !declared().any(|known| known == *name));
    declared().chain(others).map(|name| (name, &object["properties"][name]))
}

/// Returns the fields that a request must have.
pub(super) fn required_fields(request: &Value) -> impl Iterator<Item = &str> {
    let declared = request["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
    declared.filter(|name| !is_nullable(&request["properties"][name]))
}

pub(crate) fn is_nullable(field: &Value) -> bool {
    field["type"][1] == "null" || field["oneOf"][1]["type"] == "null"
}

/// Returns the JSON type of a field besides null. It is empty for a reference, and for a field that can be anything.
pub(crate) fn json_type(field: &Value) -> &str {
    field["type"].as_str().or_else(|| field["type"][0].as_str()).unwrap_or_default()
}

/// Returns the name of the schema that a field or a body refers to.
pub(crate) fn referenced(field: &Value) -> Option<&str> {
    field["$ref"].as_str().or_else(|| field["oneOf"][0]["$ref"].as_str())?.rsplit('/').next()
}
