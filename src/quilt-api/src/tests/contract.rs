//! Compares every request and answer in this crate's tests with the API's OpenAPI document. A test fails if it gets an
//! undocumented field, status, header or error code, or if a documented field is missing.

use std::sync::LazyLock;

use serde_json::{Value, json};

use super::{Answer, Plane};
use crate::openapi::operation::Operation;
use crate::openapi::route::Credential;
use crate::openapi::schemas::{REQUESTS, reference, referenced};
use crate::openapi::{document, find, paths};
use crate::request::observed::Reads;

static DOCUMENT: LazyLock<Value> = LazyLock::new(document);

/// Fails if the request or its answer differs from the document.
#[track_caller]
pub(super) fn check(method: &str, uri: &str, answer: &Answer, reads: &Reads) {
    let Some((path, _)) = find(uri.split('?').next().unwrap_or_default()) else {
        assert_eq!(answer.status, 404, "{uri} is no route");
        return;
    };
    let method = if method == "HEAD" { "GET" } else { method };
    let Some(operation) = path.operations.iter().find(|operation| operation.method == method) else {
        assert_eq!(answer.status, 405, "{method} {uri} is not allowed");
        return;
    };

    let place = format!("{method} {}", path.template);
    let status = answer.status.to_string();
    let described = &DOCUMENT["paths"][path.template][method.to_ascii_lowercase()]["responses"][&status];
    let described = resolve(described);
    assert!(described.is_object(), "{place}: the document lacks the answer {status} {}", answer.body);

    let headers = described["headers"].as_object().expect("every answer has headers");
    const STANDARD_HEADERS: [&str; 3] = ["content-type", "content-length", "date"];
    for name in answer.headers.keys().filter(|name| !STANDARD_HEADERS.contains(&name.as_str())) {
        let is_described = headers.keys().any(|header| header.eq_ignore_ascii_case(name.as_str()));
        assert!(is_described, "{place}: the document lacks the header {name} of {status}");
    }

    match described.pointer("/content/application~1json/schema") {
        Some(schema) => {
            conforms(schema, &answer.body, "").unwrap_or_else(|error| panic!("{place}: {status}{error}"));
        }
        None => assert_eq!(answer.body, Value::Null, "{place}: {status} has no body"),
    }

    if answer.status >= 400 {
        let codes = &path.errors(operation)[&answer.status];
        let code = answer.body["error_code"].as_str();
        assert!(codes.iter().any(|known| Some(known.word()) == code), "{place}: the document lacks {code:?}");
    }

    check_request(&place, operation, reads);
}

#[track_caller]
fn check_request(place: &str, operation: &Operation, reads: &Reads) {
    let Some(name) = &reads.request else { return };
    let documented = operation.request.map(reference).unwrap_or_default();
    assert_eq!(referenced(&documented), Some(name.as_str()), "{place}: type of the request");

    for (field, (min, max)) in &reads.ranges {
        let schema = field.split('.').fold(&REQUESTS[name], |object, field| {
            &referenced(object).map_or(object, |name| &REQUESTS[name])["properties"][field]
        });
        let ends = if schema["minLength"].is_null() { ["minimum", "maximum"] } else { ["minLength", "maxLength"] };
        assert_eq!(ends.map(|end| schema[end].as_i64()), [Some(*min), Some(*max)], "{place}: range of {field}");
    }
}

/// Follows a `$ref` into the document.
fn resolve(described: &Value) -> &Value {
    match described["$ref"].as_str().and_then(|reference| reference.strip_prefix('#')) {
        Some(pointer) => DOCUMENT.pointer(pointer).unwrap_or_else(|| panic!("{pointer} is missing")),
        None => described,
    }
}

/// Checks a value against a schema. A field that the schema does not list is an error, unless the schema allows
/// additional fields.
fn conforms(schema: &Value, value: &Value, at: &str) -> Result<(), String> {
    let schema = resolve(schema);
    if let Some(choices) = schema["oneOf"].as_array() {
        let results = choices.iter().map(|choice| conforms(choice, value, at));
        return results.reduce(|first, next| if first.is_ok() { first } else { next.or(first) }).unwrap_or(Ok(()));
    }

    let kind = match value {
        Value::Number(number) if number.is_i64() || number.is_u64() => "integer",
        other => crate::request::fields::type_name(other),
    };
    let is_kind = |name: &Value| name == kind || (name == "number" && kind == "integer");
    let is_valid = match &schema["type"] {
        Value::Null => true,
        Value::Array(kinds) => kinds.iter().any(is_kind),
        single => is_kind(single),
    };
    if !is_valid {
        return Err(format!("{at} is {value}, not {}", schema["type"]));
    }
    if let Some(words) = schema["enum"].as_array().filter(|words| !words.contains(value)) {
        return Err(format!("{at} is {value}, not one of {words:?}"));
    }

    match value {
        Value::Object(fields) => {
            for name in schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str) {
                if !fields.contains_key(name) {
                    return Err(format!("{at} lacks the field {name}"));
                }
            }
            for (name, value) in fields {
                let others = &schema["additionalProperties"];
                let at = format!("{at}.{name}");
                match schema["properties"].get(name) {
                    Some(schema) => conforms(schema, value, &at)?,
                    None if others.is_object() => conforms(others, value, &at)?,
                    None if *others == true || schema["type"].is_null() => {}
                    None => return Err(format!("{at} is not in the document")),
                }
            }
            Ok(())
        }
        Value::Array(items) => items
            .iter()
            .enumerate()
            .try_for_each(|(index, item)| conforms(&schema["items"], item, &format!("{at}[{index}]"))),
        _ => Ok(()),
    }
}

#[test]
fn examples_match_their_schemas() {
    for (name, schema) in DOCUMENT["components"]["schemas"].as_object().expect("schemas") {
        for example in schema["examples"].as_array().into_iter().flatten() {
            conforms(schema, example, name).unwrap_or_else(|error| panic!("{error}"));
        }
    }
}

/// `conforms` finds undocumented and missing fields, wrong types, and unknown enum values.
#[test]
fn differences_are_found() {
    let schema = json!({"$ref": "#/components/schemas/Node"});
    let node = DOCUMENT["components"]["schemas"]["Node"]["examples"][0].clone();
    assert_eq!(conforms(&schema, &node, ""), Ok(()));

    let with = |name: &str, value: Value| {
        let mut node = node.clone();
        node[name] = value;
        conforms(&schema, &node, "").is_err()
    };
    assert!(with("surprise", json!(1)));
    assert!(with("name", Value::Null));
    assert!(with("created_at", json!(1.5)));
    assert!(with("state", json!("asleep")));
    assert!(with("taints", json!([{"key": "a"}])));

    let mut missing = node.clone();
    missing.as_object_mut().expect("object").remove("id");
    assert!(conforms(&schema, &missing, "").is_err());
}

/// Every operation has a handler, and a unique id, since the id names a function in generated clients.
#[tokio::test]
async fn every_operation_is_served() {
    let plane = Plane::start().await;
    let cluster = plane.cluster("c", "10.0.0.0/16", 24).await;

    let mut ids = std::collections::BTreeSet::new();
    for path in paths() {
        for operation in path.operations {
            let is_unique = ids.insert(operation.id);
            assert!(is_unique, "{} is the id of two operations", operation.id);

            let node = plane.register(&cluster, operation.id, json!({})).await;
            let join_token = plane.join_token(&cluster, 1).await;
            let (header, value) = match path.credential() {
                Credential::None => ("X-Request-Id", "none"),
                Credential::Tenant => ("X-Api-Key", plane.key.as_str()),
                Credential::JoinToken => ("X-Quilt-Join-Token", join_token.as_str()),
                Credential::NodeToken => ("X-Quilt-Node-Token", node.token.as_str()),
                Credential::AdminKey => ("X-Quilt-Admin-Key", plane.admin.as_str()),
            };

            let is_agents = matches!(path.credential(), Credential::JoinToken | Credential::NodeToken);
            let mut uri = path.template.to_owned();
            for id in path.ids() {
                let value = match id {
                    "cluster" if is_agents => cluster.as_str(),
                    "node" if is_agents => node.id.as_str(),
                    _ => "unknown",
                };
                uri = uri.replace(&format!("{{{id}}}"), value);
            }

            let answer = plane.send(operation.method, &uri, &[(header, value)], "").await;
            assert_ne!(answer.body["error"], "route not found", "{} {uri}", operation.method);
            assert_ne!(answer.status, 401, "{} {uri}", operation.method);
        }
    }
}

/// Every field of a heartbeat has an effect. Only heartbeats need this test: the other handlers destructure their
/// request, so the compiler finds a field that they do not read.
#[tokio::test]
async fn every_field_of_a_heartbeat_changes_the_node() {
    const NOT_STORED: [&str; 2] = ["metrics", "usage"];
    let samples = json!({
        "state": "draining", "labels": {"a": "b"}, "labels_json": r#"{"a": "b"}"#, "public_ip": "192.0.2.7",
        "private_ip": "10.9.9.9", "agent_version": "9", "taints_json": r#"[{"key": "a", "effect": "NoSchedule"}]"#,
        "gpu_devices": [{"id": "a"}], "gpu_runtime": {"a": 1}, "vmm_runtime": {"a": 1}, "capacity": {"cpu": "77"},
        "kubelet_port": 7, "kubelet_cert_sha256": "7".repeat(64), "system": {"os_image": "Debian"}, "pressure": ["pid"],
        "network": {"bridge_name": "pods0", "dns_port": 53, "egress_limit_mbit": 50},
        "host": {"id": "a"}, "network_problem": "a firewall", "tunnel": {"problem": "a proxy"}, "allocatable": {"cpu": "7"},
        "devices": {"example.com/card": {"capacity": 2, "healthy": 1}}, "features": {"declared": ["A"]},
        "images": [{"names": ["a:1"], "size_bytes": 7}],
        "peering": {"public_key": format!("{}=", "A".repeat(43)), "wireguard_port": 7, "dns_port": 7},
    });

    let plane = Plane::start().await;
    let cluster = plane.cluster("c", "10.0.0.0/16", 24).await;
    let fields = REQUESTS["Heartbeat"]["properties"].as_object().expect("fields").keys();
    for field in fields.filter(|field| !NOT_STORED.contains(&field.as_str())) {
        let node = plane.register(&cluster, &field.replace('_', "-"), json!({})).await;
        plane.ready(&node).await;
        // Some fields are read only together with `capacity` or `system`.
        let mut body = json!({"state": "ready", "capacity": {"cpu": "8"}, "system": {"os_image": "Ubuntu"}});
        plane.agent(&node, "POST", "heartbeat", body.clone()).await.expect(200);

        let before = plane.view().await.revision();
        body[field] = samples[field].clone();
        plane.agent(&node, "POST", "heartbeat", body).await.expect(200);
        assert!(plane.view().await.revision() > before, "nothing reads the field {field}, or it has no sample here");
    }
}
