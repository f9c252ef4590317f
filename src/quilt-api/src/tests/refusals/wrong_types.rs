//! Tests wrong values at every position of every request body. The routes and the positions come from the OpenAPI
//! schemas.

use serde_json::{Value, json};

use super::{Who, World, refused_by_name};
use crate::openapi::paths;
use crate::openapi::route::Credential;
use crate::openapi::schemas::{REQUESTS, fields, is_nullable, json_type, reference, referenced};
use crate::request::fields::type_name;

/// Follows the reference if `schema` is one.
fn resolve(schema: &Value) -> &Value {
    referenced(schema).map_or(schema, |name| &REQUESTS[name])
}

/// Builds a value of the right type, without optional fields.
fn build_sample(schema: &Value) -> Value {
    let schema = resolve(schema);
    match json_type(schema) {
        _ if schema["enum"].is_array() => schema["enum"][0].clone(),
        "string" => json!("a"),
        "integer" | "number" => json!(1),
        "boolean" => json!(false),
        "array" => json!([]),
        _ => {
            let required = fields(schema).filter(|(_, field)| !is_nullable(field));
            required.map(|(name, field)| (name, build_sample(field))).collect()
        }
    }
}

/// Builds values that match `schema` except at one position, for each position. `choose` returns the wrong values for a
/// type.
fn build_variants(schema: &Value, choose: fn(&str) -> Vec<Value>) -> Vec<Value> {
    let schema = resolve(schema);
    if json_type(schema).is_empty() {
        return Vec::new();
    }

    let mut variants = choose(json_type(schema));
    variants.extend(build_variants(&schema["items"], choose).into_iter().map(|item| json!([item, item])));
    for (name, field) in fields(schema).chain([("example.com/a", &schema["additionalProperties"])]) {
        for value in build_variants(field, choose) {
            let mut object = build_sample(schema);
            object[name] = value;
            variants.push(object);
        }
    }
    variants
}

/// Sends each variant of each body. `check` gets the response, the name of the changed field, and the request as text.
async fn send_variants(choose: fn(&str) -> Vec<Value>, check: fn(&crate::tests::Answer, &str, &str)) {
    let mut world = World::start().await;
    world.join = world.plane.join_token(&world.node.cluster, 1_000).await;

    for (path, operation) in paths().flat_map(|path| path.operations.iter().map(move |operation| (path, operation))) {
        let Some(schema) = operation.request.map(reference) else { continue };
        let who = match path.credential() {
            Credential::AdminKey => Who::Operator,
            Credential::JoinToken => Who::Joiner,
            Credential::NodeToken => Who::Agent,
            Credential::Tenant | Credential::None => Who::Tenant,
        };
        let uri = path.template.replace("{cluster}", &world.node.cluster).replace("{node}", &world.node.id);
        let uri = uri.replace("{tenant}", &world.other_tenant.0).replace(['{', '}'], "");

        for (name, field) in fields(resolve(&schema)) {
            for value in build_variants(field, choose) {
                let mut body = resolve(&schema)["examples"].get(0).cloned().unwrap_or_else(|| build_sample(&schema));
                body[name] = value;
                let answer = world.plane.send(operation.method, &uri, &[world.credential(who)], body.to_string()).await;
                check(&answer, name, &format!("{} {body}", operation.id));
            }
        }
    }
}

#[tokio::test]
async fn a_wrong_type_at_any_depth_is_refused_with_its_field() {
    let choose = |expected: &str| {
        let mut values = vec![json!("a"), json!(1.5), json!(true), json!([]), json!({})];
        values.retain(|value| type_name(value) != expected);
        values
    };
    send_variants(choose, refused_by_name).await;
}

#[tokio::test]
async fn no_extreme_or_absent_value_is_an_internal_error() {
    let choose = |expected: &str| match expected {
        "integer" | "number" => vec![Value::Null, json!(-1), json!(i64::MIN), json!(u64::MAX), json!(1e300)],
        "object" => vec![Value::Null, json!({})],
        _ => vec![Value::Null],
    };
    send_variants(choose, |answer, _, request| assert!(answer.status < 500, "{request}: {}", answer.body)).await;
}
