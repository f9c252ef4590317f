//! Tests that compare the documents of both OpenAPI versions with each other and with the discovery documents.

mod gnostic;

use std::sync::Arc;

use prost::Message;

use super::*;
use crate::kinds::Verb;
use crate::rules::custom::kind::kinds;

fn no_descriptions(_: &str, _: Option<&str>) -> Option<String> {
    None
}

fn all() -> Catalogue<'static> {
    Catalogue::from(registry())
}

/// A custom kind with every keyword that the two versions publish differently.
fn database() -> Arc<Kind> {
    let schema = json!({
        "type": "object",
        "description": "A database.",
        "required": ["spec"],
        "properties": {
            "metadata": {"type": "object"},
            "spec": {
                "type": "object",
                "properties": {
                    "size": {"type": "integer", "minimum": 1, "maximum": 10, "default": 3},
                    "port": {"x-kubernetes-int-or-string": true},
                    "owner": {"type": "object", "nullable": true, "properties": {"name": {"type": "string"}}},
                    "options": {"type": "object", "x-kubernetes-preserve-unknown-fields": true,
                        "properties": {"known": {"type": "string"}}},
                    "template": {"type": "object", "x-kubernetes-embedded-resource": true,
                        "properties": {"spec": {"type": "object"}}},
                    "hosts": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                        "items": {"type": "object", "properties": {"name": {"type": "string", "maxLength": 9}}}},
                    "mode": {"type": "string", "enum": ["a", "b"], "oneOf": [{"pattern": "a"}, {"pattern": "b"}]},
                },
                "x-kubernetes-validations": [{"rule": "self.size < 9", "message": "too large"}],
            },
        },
    });

    let definition = json!({
        "metadata": {"name": "databases.example.com"},
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": {"plural": "databases", "singular": "database", "kind": "Database", "listKind": "DatabaseList"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema},
                "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"}}}],
        },
    });
    kinds(&definition).pop().expect("a kind")
}

/// The document of these kinds.
fn document(format: Format, kinds: &[&Kind], describe: &Describe<'_>) -> Vec<u8> {
    let mut paths = Vec::new();
    let mut definitions = Vec::new();
    let (custom, built_in): (Vec<&Kind>, Vec<&Kind>) = kinds.iter().partition(|kind| kind.custom.is_some());
    let mut part = PartWriters { paths: &mut paths, definitions: &mut definitions };
    match custom.first() {
        Some(kind) if built_in.is_empty() => write_base(&kind.group, &kind.version, describe, &mut part),
        _ => write_built_in(&all(), &built_in, format, describe, &mut part),
    }
    .expect("written");

    for kind in custom {
        write_custom(kind, format, describe, &mut part).expect("written");
    }

    let Frame { head, middle, tail } = format.frame(paths.len(), definitions.len());
    [head, paths, middle, definitions, tail].concat()
}

fn json(format: Format, kinds: &[&Kind]) -> Value {
    serde_json::from_slice(&document(format, kinds, &no_descriptions)).expect("JSON")
}

fn references(value: &Value, found: &mut Vec<String>) {
    match value {
        Value::Object(map) => {
            for (key, value) in map {
                match value.as_str() {
                    Some(text) if key == "$ref" => found.push(text.rsplit('/').next().unwrap_or_default().to_owned()),
                    _ => references(value, found),
                }
            }
        }
        Value::Array(items) => items.iter().for_each(|item| references(item, found)),
        _ => {}
    }
}

fn assert_references_resolve(document: &Value, definitions: &Value) {
    let mut found = Vec::new();
    references(document, &mut found);
    for name in found {
        assert!(definitions.get(&name).is_some(), "{name} is referred to and missing");
    }
}

/// The verbs that the paths of a document have for a kind.
fn verbs(document: &Value, kind: &Kind) -> Vec<&'static str> {
    let group = if kind.group.is_empty() { "/api".to_owned() } else { format!("/apis/{}", kind.group) };
    let namespace = if kind.is_namespaced() { "namespaces/{namespace}/" } else { "" };
    let collection = format!("{group}/{}/{namespace}{}", kind.version, kind.plural);
    let object = format!("{collection}/{{name}}");

    let has = |path: &str, method: &str| document["paths"][path].get(method).is_some();
    let served = |verb: &Verb| match verb {
        Verb::Create => has(&collection, "post"),
        Verb::Delete => has(&object, "delete"),
        Verb::DeleteCollection => has(&collection, "delete"),
        Verb::Get => has(&object, "get"),
        Verb::List | Verb::Watch => has(&collection, "get"),
        Verb::Patch => has(&object, "patch"),
        Verb::Update => has(&object, "put"),
    };
    Verb::ALL.iter().filter(|verb| served(verb)).map(|verb| verb.name()).collect()
}

/// Every kind is in discovery and in both versions of OpenAPI with the same verbs, and a PATCH has `fieldValidation`.
#[test]
fn every_kind_is_described() {
    let custom = database();
    let catalogue = all().with([&*custom]);
    let v2 = json(Format::V2, catalogue.kinds());
    assert_references_resolve(&v2, &v2["definitions"]);

    for (group, version) in catalogue.group_versions() {
        let v3 = json(Format::V3, &catalogue.of(group, version));
        assert_references_resolve(&v3, &v3["components"]["schemas"]);
        let discovery = crate::views::discovery::resources(&catalogue, group, version).expect("served");
        for kind in catalogue.of(group, version) {
            let gvk = json!({"group": kind.group, "version": kind.version, "kind": kind.kind});
            let listed = discovery["resources"].as_array().expect("a list").iter();
            let listed = listed.clone().find(|one| one["name"] == json!(kind.plural)).expect("listed");
            // A watch has no path of its own, so `verbs` reports one for every kind that can be listed. The loop below
            // drops it for the kinds that cannot be watched.
            let expected: Vec<&str> =
                listed["verbs"].as_array().expect("verbs").iter().filter_map(Value::as_str).collect();
            for (document, definitions) in [(&v2, &v2["definitions"]), (&v3, &v3["components"]["schemas"])] {
                let mut found = verbs(document, kind);
                found.retain(|verb| *verb != "watch" || kind.allows(Verb::Watch));
                assert_eq!(found, expected, "{gvk}");

                let definition = &definitions[definition_of(kind, &kind.kind)];
                let gvks = definition["x-kubernetes-group-version-kind"].as_array().expect("a kind");
                assert!(gvks.contains(&gvk), "{gvk}");

                let paths = document["paths"].as_object().expect("paths").values();
                let patch =
                    paths.map(|item| &item["patch"]).find(|patch| patch["x-kubernetes-group-version-kind"] == gvk);
                let parameters = patch.map(|patch| patch["parameters"].as_array().expect("parameters"));
                let validates = parameters.map(|all| all.iter().any(|one| one["name"] == json!("fieldValidation")));
                assert_eq!(validates, kind.allows(Verb::Patch).then_some(true), "{gvk}");
            }
        }
    }
}

/// The protobuf form has the same content as the JSON form.
#[test]
fn both_formats_of_v2_are_equal() {
    let custom = database();
    let catalogue = all().with([&*custom]);
    let json = json(Format::V2, catalogue.kinds());
    let protobuf = document(Format::V2Protobuf, catalogue.kinds(), &no_descriptions);

    let decoded = gnostic::Document::decode(&*protobuf).expect("protobuf");
    assert_eq!(decoded.swagger, "2.0");
    assert_eq!(decoded.info.expect("info").title, "Kubernetes");

    let definitions = decoded.definitions.expect("definitions").json();
    for (name, definition) in json["definitions"].as_object().expect("definitions") {
        assert_eq!(definitions[name], *definition, "{name}");
    }
    assert_eq!(definitions.as_object().map(Map::len), json["definitions"].as_object().map(Map::len));

    let paths = decoded.paths.expect("paths").path;
    assert_eq!(paths.len(), json["paths"].as_object().expect("paths").len());
    let path = paths.iter().find(|path| path.name == "/api/v1/namespaces/{namespace}/pods/{name}").expect("the path");
    let item = path.value.as_ref().expect("an item");
    let names: Vec<&str> = item
        .parameters
        .iter()
        .filter_map(|one| Some(one.parameter.as_ref()?.other.as_ref()?.path.as_ref()?.name.as_str()))
        .collect();
    assert_eq!(names, ["namespace", "name"]);

    let patch = item.patch.as_ref().expect("PATCH");
    let query = |name: &str| {
        patch.parameters.iter().any(|one| {
            let other = one.parameter.as_ref().and_then(|parameter| parameter.other.as_ref());
            other.and_then(|other| other.query.as_ref()).is_some_and(|query| query.name == name)
        })
    };
    assert!(query("fieldValidation"));
    assert!(query("dryRun"));

    let gvk = patch.vendor_extension.iter().find(|one| one.name == "x-kubernetes-group-version-kind").expect("a kind");
    assert_eq!(gvk.value.as_ref().expect("a value").yaml, r#"{"group":"","kind":"Pod","version":"v1"}"#);

    let answer = &patch.responses.as_ref().expect("responses").response_code[0];
    let schema = answer.value.as_ref().and_then(|value| value.response.as_ref()?.schema.as_ref()?.schema.as_ref());
    assert_eq!(schema.expect("a schema").reference, "#/definitions/io.k8s.api.core.v1.Pod");
}

/// Fields have their descriptions, and the keywords that tell clients how to merge them.
#[test]
fn fields_carry_topology_and_descriptions() {
    let describe = |name: &str, field: Option<&str>| Some(format!("{name} {}", field.unwrap_or("itself")));
    let document = document(Format::V3, &all().of("apps", "v1"), &describe);
    let document: Value = serde_json::from_slice(&document).expect("JSON");

    let schemas = &document["components"]["schemas"];
    let containers = &schemas["io.k8s.api.core.v1.PodSpec"]["properties"]["containers"];
    assert_eq!(
        *containers,
        json!({"type": "array", "items": {"allOf": [{"$ref": "#/components/schemas/io.k8s.api.core.v1.Container"}]},
            "description": "io.k8s.api.core.v1.PodSpec containers", "x-kubernetes-list-type": "map",
            "x-kubernetes-list-map-keys": ["name"], "x-kubernetes-patch-strategy": "merge", "x-kubernetes-patch-merge-key": "name"})
    );

    let deployment = &schemas["io.k8s.api.apps.v1.Deployment"];
    assert_eq!(deployment["description"], json!("io.k8s.api.apps.v1.Deployment itself"));
    let spec = &schemas["io.k8s.api.apps.v1.DeploymentSpec"];
    assert_eq!(spec["required"], json!(["selector", "template"]));
    assert_eq!(spec["properties"]["replicas"]["format"], json!("int32"));
    assert_eq!(
        spec["properties"]["template"]["allOf"],
        json!([{"$ref": "#/components/schemas/io.k8s.api.core.v1.PodTemplateSpec"}])
    );
}

/// The v2 definitions equal those of kube-apiserver.
#[test]
fn v2_definitions() {
    let document = json(Format::V2, all().kinds());
    let definitions = &document["definitions"];
    assert_eq!(
        definitions["io.k8s.apimachinery.pkg.util.intstr.IntOrString"],
        json!({"type": "string", "format": "int-or-string"})
    );
    assert_eq!(definitions["io.k8s.apimachinery.pkg.api.resource.Quantity"], json!({"type": "string"}));
    assert_eq!(
        definitions["io.k8s.api.core.v1.PodSpec"]["properties"]["containers"],
        json!({"type": "array", "items": {"$ref": "#/definitions/io.k8s.api.core.v1.Container"},
            "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
            "x-kubernetes-patch-strategy": "merge", "x-kubernetes-patch-merge-key": "name"})
    );
}

/// v3 has the whole schema of a custom kind.
#[test]
fn v3_of_a_custom_kind() {
    let custom = database();
    let document = json(Format::V3, &[&*custom]);

    let schemas = &document["components"]["schemas"];
    let database = &schemas["com.example.v1.Database"];
    assert_eq!(database["description"], json!("A database."));
    assert_eq!(
        database["properties"]["metadata"]["allOf"][0]["$ref"],
        json!("#/components/schemas/io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta")
    );

    let spec = &database["properties"]["spec"];
    assert_eq!(spec["x-kubernetes-validations"], json!([{"rule": "self.size < 9", "message": "too large"}]));
    let fields = &spec["properties"];
    assert_eq!(fields["size"], json!({"type": "integer", "minimum": 1, "maximum": 10, "default": 3}));
    assert_eq!(
        fields["port"],
        json!({"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]})
    );
    assert_eq!(fields["owner"]["nullable"], json!(true));
    assert_eq!(fields["options"]["properties"]["known"], json!({"type": "string"}));
    assert_eq!(fields["template"]["required"], json!(["kind", "apiVersion"]));
    assert_eq!(fields["mode"]["oneOf"], json!([{"pattern": "a"}, {"pattern": "b"}]));

    let items = &schemas["com.example.v1.DatabaseList"]["properties"]["items"];
    assert_eq!(items["items"]["allOf"][0]["$ref"], json!("#/components/schemas/com.example.v1.Database"));

    let patch = &document["paths"]["/apis/example.com/v1/namespaces/{namespace}/databases/{name}"]["patch"];
    let media = patch["requestBody"]["content"].as_object().expect("media types");
    assert!(!media.contains_key("application/strategic-merge-patch+json"), "{media:?}");
    assert_eq!(patch["operationId"], json!("patchExampleComV1NamespacedDatabase"));
}

/// v2 omits what it cannot express, so that kubectl accepts every valid object.
#[test]
fn v2_of_a_custom_kind() {
    let custom = database();
    let document = json(Format::V2, all().with([&*custom]).kinds());

    let fields = &document["definitions"]["com.example.v1.Database"]["properties"]["spec"]["properties"];
    assert_eq!(fields["port"], json!({"x-kubernetes-int-or-string": true}));
    assert_eq!(fields["owner"], json!({}));
    assert_eq!(fields["options"], json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}));
    assert_eq!(fields["mode"], json!({"type": "string", "enum": ["a", "b"]}));
    assert_eq!(fields["hosts"]["x-kubernetes-list-map-keys"], json!(["name"]));
}

/// A custom kind never replaces a type of Kubernetes.
#[test]
fn names_of_built_in_types_are_kept() {
    let kind = Kind { group: "core.api.k8s.io".into(), kind: "Pod".into(), ..(*database()).clone() };
    assert_eq!(definition_of(&kind, "Pod"), "io.k8s.api.core.v1.Pod_v2");
    assert_eq!(definition_of(&kind, "Other"), "io.k8s.api.core.v1.Other");
}

/// URLs in the index have the cluster's path and the document's hash.
#[test]
fn index_has_urls() {
    assert_eq!(
        index("/clusters/c", [("", "v1", "AB"), ("apps", "v1", "CD")]),
        json!({"paths": {"api/v1": {"serverRelativeURL": "/clusters/c/openapi/v3/api/v1?hash=AB"},
            "apis/apps/v1": {"serverRelativeURL": "/clusters/c/openapi/v3/apis/apps/v1?hash=CD"}}})
    );
}
