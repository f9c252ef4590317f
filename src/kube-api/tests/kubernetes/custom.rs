//! Tests that custom resources are served like built-in kinds, always under their current CustomResourceDefinition.

use axum::body::Body;
use http::Method;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::support::{ADMIN, Plane, TestResponse};

pub(crate) const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
pub(crate) const DATABASES: &str = "/apis/example.com/v1/namespaces/default/databases";
pub(crate) const MERGE: &str = "application/merge-patch+json";
pub(crate) const APPLY: &str = "application/apply-patch+yaml";

fn schema(properties: &Value) -> Value {
    json!({"openAPIV3Schema": {"type": "object", "properties": {
        "spec": {"type": "object", "properties": properties},
        "status": {"type": "object", "properties": {"replicas": {"type": "integer"}, "phase": {"type": "string"}}}}}})
}

/// Returns a definition of `databases` in `example.com/v1`, with the subresources `status` and `scale`.
fn definition() -> Value {
    let properties = json!({"engine": {"type": "string"}, "replicas": {"type": "integer", "default": 1}});
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "databases.example.com"},
        "spec": {"group": "example.com", "scope": "Namespaced",
            "names": {"plural": "databases", "singular": "database", "kind": "Database", "listKind": "DatabaseList"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema(&properties),
                "subresources": {"status": {},
                    "scale": {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}}}]}})
}

fn database(name: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {"app": name}}, "spec": {"engine": "postgres"}})
}

impl Plane {
    /// Creates a CustomResourceDefinition, and sets its condition `Established` as a controller would.
    pub(crate) async fn define(&self, definition: &Value) {
        self.post(DEFINITIONS, definition).await.expect(201);
        self.establish(definition["metadata"]["name"].as_str().expect("a name")).await;
    }

    async fn establish(&self, name: &str) {
        let conditions =
            json!([{"type": "NamesAccepted", "status": "True"}, {"type": "Established", "status": "True"}]);
        let path = format!("{DEFINITIONS}/{name}/status");
        self.patch(&path, MERGE, &json!({"status": {"conditions": conditions}})).await.expect(200);
    }

    /// Changes the definition of the databases.
    pub(crate) async fn redefine(&self, change: &Value) {
        self.patch(&format!("{DEFINITIONS}/databases.example.com"), MERGE, change).await.expect(200);
    }

    pub(crate) async fn defined() -> Self {
        let plane = Self::start().await;
        plane.define(&definition()).await;
        plane
    }
}

fn warnings(response: &TestResponse) -> Vec<&str> {
    response.headers.get_all("warning").iter().map(|value| value.to_str().expect("text")).collect()
}

fn names(list: &Value) -> Vec<&str> {
    let items = list["items"].as_array().expect("items");
    items.iter().map(|item| item["metadata"]["name"].as_str().expect("a name")).collect()
}

/// A resource exists from the moment its definition is established, until it is deleted.
#[tokio::test]
async fn a_resource_exists_as_long_as_its_definition() {
    let plane = Plane::start().await;
    plane.get(DATABASES).await.refusal(404, "NotFound");

    plane.post(DEFINITIONS, &definition()).await.expect(201);
    plane.post(DATABASES, &database("a")).await.refusal(404, "NotFound");

    plane.establish("databases.example.com").await;
    let created = plane.post(DATABASES, &database("a")).await.expect(201);
    assert_eq!(created["apiVersion"], "example.com/v1");
    assert_eq!(created["kind"], "Database");
    assert_eq!(created["spec"], json!({"engine": "postgres", "replicas": 1}), "defaults of the schema");
    assert_eq!(created["metadata"]["generation"], 1);
    assert_eq!(plane.get(&format!("{DATABASES}/a")).await.expect(200), created);

    plane.get("/apis/example.com/v2/namespaces/default/databases").await.refusal(404, "NotFound");
    plane.get("/apis/example.com/v1/databases/a").await.refusal(404, "NotFound");
    plane.get("/clusters/c1/apis/example.com/v1/databases").await.refusal(404, "NotFound");

    let mut watch = plane.watch(&format!("{DATABASES}?watch=1")).await;
    assert_eq!(watch.named().await, ("ADDED".to_owned(), "a".to_owned()));

    plane.delete(&format!("{DATABASES}/a"), &Value::Null).await.expect(200);
    plane.delete(&format!("{DEFINITIONS}/databases.example.com"), &Value::Null).await.expect(200);
    plane.get(DATABASES).await.refusal(404, "NotFound");
    plane.post(DATABASES, &database("b")).await.refusal(404, "NotFound");
    assert_eq!(watch.named().await, ("DELETED".to_owned(), "a".to_owned()));
    assert!(watch.ends().await, "nothing can change any more");
}

/// Discovery and OpenAPI list a custom kind as long as it is served, with its current schema, and only in the cluster
/// that defines it.
#[tokio::test]
async fn documents_follow_the_definitions() {
    let plane = Plane::start().await;
    let before = plane.get("/openapi/v3").await.expect(200);

    plane.post(DEFINITIONS, &definition()).await.expect(201);
    plane.get("/apis/example.com/v1").await.refusal(404, "NotFound");

    plane.establish("databases.example.com").await;
    let listed = plane.get("/apis/example.com/v1").await.expect(200);
    let names: Vec<&Value> = listed["resources"].as_array().expect("a list").iter().map(|one| &one["name"]).collect();
    assert_eq!(names, ["databases", "databases/scale", "databases/status"]);
    let groups = plane.get("/apis").await.expect(200);
    assert!(groups["groups"].as_array().expect("groups").iter().any(|group| group["name"] == "example.com"));

    let path = "/apis/example.com/v1/namespaces/{namespace}/databases/{name}";
    let engine = |definitions: &Value| {
        definitions["com.example.v1.Database"]["properties"]["spec"]["properties"]["engine"].clone()
    };
    let url = async || {
        let index = plane.get("/openapi/v3").await.expect(200);
        index["paths"]["apis/example.com/v1"]["serverRelativeURL"].as_str().expect("a URL").to_owned()
    };

    let old = url().await;
    let v3 = plane.get(&old).await.expect(200);
    assert_eq!(engine(&v3["components"]["schemas"]), json!({"type": "string"}));
    assert_eq!(v3["paths"][path]["patch"]["x-kubernetes-group-version-kind"]["kind"], "Database");

    let v2 = plane.get("/openapi/v2").await.expect(200);
    assert_eq!(engine(&v2["definitions"]), json!({"type": "string"}));
    assert!(v2["paths"].get(path).is_some());
    assert!(v2["definitions"].get("io.k8s.api.core.v1.Pod").is_some());

    let properties = json!({"engine": {"type": "string", "enum": ["postgres"]}});
    let versions = json!([{"name": "v1", "served": true, "storage": true, "schema": schema(&properties)}]);
    plane.redefine(&json!({"spec": {"versions": versions}})).await;

    let new = url().await;
    assert_ne!(new, old);
    assert_eq!(plane.get(&old).await.status, 301);
    let changed = json!({"type": "string", "enum": ["postgres"]});
    assert_eq!(engine(&plane.get(&new).await.expect(200)["components"]["schemas"]), changed);
    assert_eq!(engine(&plane.get("/openapi/v2").await.expect(200)["definitions"]), changed);

    let other = plane.get("/clusters/c1/openapi/v2").await.expect(200);
    assert_eq!(engine(&other["definitions"]), Value::Null);
    plane.get("/clusters/c1/apis/example.com").await.refusal(404, "NotFound");

    plane.delete(&format!("{DEFINITIONS}/databases.example.com"), &Value::Null).await.expect(200);
    assert_eq!(plane.get("/openapi/v3").await.expect(200), before);
}

/// Every verb works like for built-in kinds.
#[tokio::test]
async fn verbs() {
    let plane = Plane::defined().await;
    plane.post(&format!("{DATABASES}?dryRun=All"), &database("dry")).await.expect(201);

    let generated = json!({"metadata": {"generateName": "db-"}, "spec": {}});
    let generated = plane.post(DATABASES, &generated).await.expect(201);
    let name = generated["metadata"]["name"].as_str().expect("a name");
    assert!(name.starts_with("db-"), "{name}");
    assert!(name.len() > 3, "{name}");

    let mut a = plane.post(DATABASES, &database("a")).await.expect(201);
    plane.post(DATABASES, &database("a")).await.refusal(409, "AlreadyExists");

    a["spec"]["engine"] = json!("mysql");
    let updated = plane.put(&format!("{DATABASES}/a"), &a).await.expect(200);
    assert_eq!(updated["spec"]["engine"], "mysql");
    assert_eq!(updated["metadata"]["generation"], 2);
    plane.put(&format!("{DATABASES}/a"), &a).await.refusal(409, "Conflict");

    let path = format!("{DATABASES}/a");
    let patched = plane.patch(&path, MERGE, &json!({"spec": {"engine": null}})).await.expect(200);
    assert_eq!(patched["spec"], json!({"replicas": 1}));
    let operations = json!([{"op": "add", "path": "/spec/engine", "value": "redis"}]);
    let patched = plane.patch(&path, "application/json-patch+json", &operations).await.expect(200);
    assert_eq!(patched["spec"]["engine"], "redis");

    let refused = plane.patch(&path, "application/strategic-merge-patch+json", &json!({})).await;
    assert_eq!(
        refused.refusal(415, "UnsupportedMediaType")["message"],
        "the body of the request was in an unknown format - accepted media types include: \
         application/json-patch+json, application/merge-patch+json, application/apply-patch+yaml"
    );
    let protobuf = "application/vnd.kubernetes.protobuf";
    plane.with_body(Method::POST, DATABASES, protobuf, "k8s\0").await.refusal(415, "UnsupportedMediaType");

    let mut applied = json!({"apiVersion": "example.com/v1", "kind": "Database", "metadata": {"name": "b"},
        "spec": {"engine": "sqlite"}});
    let path = format!("{DATABASES}/b?fieldManager=one");
    let created = plane.patch(&path, APPLY, &applied).await.expect(201);
    assert_eq!(created["spec"], json!({"engine": "sqlite", "replicas": 1}));

    let again = plane.patch(&path, APPLY, &applied).await.expect(200);
    assert_eq!(again["metadata"]["resourceVersion"], created["metadata"]["resourceVersion"]);
    applied["spec"] = json!({});
    assert_eq!(plane.patch(&path, APPLY, &applied).await.expect(200)["spec"], json!({"replicas": 1}));

    let list = plane.get(&format!("{DATABASES}?labelSelector=app%3Da")).await.expect(200);
    assert_eq!(list["kind"], "DatabaseList");
    assert_eq!(list["items"][0]["kind"], "Database");
    assert_eq!(names(&list), ["a"]);
    let list = plane.get(&format!("{DATABASES}?fieldSelector=metadata.name%3Db")).await.expect(200);
    assert_eq!(names(&list), ["b"]);
    plane.get(&format!("{DATABASES}?fieldSelector=spec.engine%3Dx")).await.refusal(400, "BadRequest");

    let table = plane.get_as(DATABASES, "application/json;as=Table;v=v1;g=meta.k8s.io").await.expect(200);
    assert_eq!(table["kind"], "Table");
    assert_eq!(table["rows"].as_array().map(Vec::len), Some(3));
    let metadata = "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io";
    let partial = plane.get_as(&format!("{DATABASES}/a"), metadata).await.expect(200);
    assert_eq!(partial["kind"], "PartialObjectMetadata");
    assert_eq!(partial["spec"], Value::Null);

    plane.delete(&format!("{DATABASES}?labelSelector=app"), &Value::Null).await.expect(200);
    assert_eq!(plane.get(DATABASES).await.expect(200)["items"].as_array().map(Vec::len), Some(2));
    plane.delete(&format!("{DATABASES}/a"), &Value::Null).await.refusal(404, "NotFound");
    plane.delete(DATABASES, &Value::Null).await.expect(200);
    assert_eq!(plane.get(DATABASES).await.expect(200)["items"], json!([]));
}

/// Unknown fields are dropped with a warning, dropped silently, or refused, depending on `fieldValidation`.
#[tokio::test]
async fn unknown_fields() {
    let plane = Plane::defined().await;
    let mut object = database("a");
    object["spec"]["size"] = json!(3);

    let created = plane.post(DATABASES, &object).await;
    assert_eq!(warnings(&created), [r#"299 - "unknown field \"spec.size\"""#]);
    assert_eq!(created.expect(201)["spec"]["size"], Value::Null);

    let refused = plane.post(&format!("{DATABASES}?fieldValidation=Strict"), &object).await;
    let refused = refused.refusal(400, "BadRequest");
    assert!(refused["message"].as_str().is_some_and(|text| text.contains(r#"unknown field "spec.size""#)), "{refused}");

    object["metadata"]["name"] = json!("b");
    let created = plane.post(&format!("{DATABASES}?fieldValidation=Ignore"), &object).await;
    assert!(warnings(&created).is_empty());
    created.expect(201);
}

#[tokio::test]
async fn status_and_scale() {
    let plane = Plane::defined().await;
    let mut object = database("a");
    object["status"] = json!({"phase": "Ready"});
    let created = plane.post(DATABASES, &object).await.expect(201);
    assert_eq!(created["status"], Value::Null, "the status has a way of its own");

    let path = format!("{DATABASES}/a");
    let change = json!({"spec": {"engine": "x"}, "status": {"phase": "Ready", "replicas": 1}});
    let patched = plane.patch(&format!("{path}/status"), MERGE, &change).await.expect(200);
    assert_eq!(patched["spec"]["engine"], "postgres");
    assert_eq!(patched["status"]["phase"], "Ready");
    assert_eq!(patched["metadata"]["generation"], 1);

    let scaled = plane.patch(&format!("{path}/scale"), MERGE, &json!({"spec": {"replicas": 4}})).await.expect(200);
    assert_eq!(scaled["kind"], "Scale");
    assert_eq!(scaled["status"]["replicas"], 1);
    let read = plane.get(&path).await.expect(200);
    assert_eq!(read["spec"]["replicas"], 4);
    assert_eq!(read["status"]["phase"], "Ready");

    plane
        .redefine(&json!({"spec": {"versions": [{"name": "v1", "served": true, "storage": true,
        "schema": schema(&json!({}))}]}}))
        .await;
    plane.get(&format!("{path}/scale")).await.refusal(404, "NotFound");
    plane.patch(&format!("{path}/status"), MERGE, &change).await.refusal(404, "NotFound");
}

/// An object can be read and written in every served version, whatever version it is stored in. Changing the storage
/// version later does not affect stored objects.
#[tokio::test]
async fn versions() {
    let plane = Plane::start().await;
    let version = |name: &str, served: bool, storage: bool, own: &str| {
        let properties = json!({"engine": {"type": "string"}, own: {"type": "string"}});
        json!({"name": name, "served": served, "storage": storage, "schema": schema(&properties)})
    };
    let mut old = version("v1beta1", true, true, "disk");
    old["deprecated"] = json!(true);
    let mut both = definition();
    both["spec"]["versions"] = json!([old, version("v1", true, false, "volume")]);
    plane.define(&both).await;

    let beta = "/apis/example.com/v1beta1/namespaces/default/databases";
    let mut object = database("a");
    object["spec"]["disk"] = json!("ssd");
    let created = plane.post(beta, &object).await;
    assert_eq!(
        warnings(&created),
        [r#"299 - "example.com/v1beta1 Database is deprecated; use example.com/v1 Database""#]
    );
    assert_eq!(created.expect(201)["spec"], json!({"engine": "postgres", "disk": "ssd"}));

    let read = plane.get(&format!("{DATABASES}/a")).await;
    assert!(warnings(&read).is_empty());
    let read = read.expect(200);
    assert_eq!(read["apiVersion"], "example.com/v1");
    assert_eq!(read["spec"], json!({"engine": "postgres"}));

    both["spec"]["versions"][0]["storage"] = json!(false);
    both["spec"]["versions"][1]["storage"] = json!(true);
    plane.redefine(&json!({"spec": both["spec"]})).await;
    for (path, expected) in [(beta, "example.com/v1beta1"), (DATABASES, "example.com/v1")] {
        let list = plane.get(path).await.expect(200);
        assert_eq!(list["items"][0]["apiVersion"], expected);
        let one = plane.get(&format!("{path}/a")).await.expect(200);
        assert_eq!(one["apiVersion"], json!(expected));
        assert_eq!(one["metadata"]["uid"], read["metadata"]["uid"]);
        let mut watch = plane.watch(&format!("{path}?watch=1")).await;
        assert_eq!(watch.next().await.expect("an event")["object"]["apiVersion"], expected);
    }

    let change = json!({"spec": {"volume": "fast"}});
    let changed = plane.patch(&format!("{DATABASES}/a"), MERGE, &change).await.expect(200);
    assert_eq!(changed["spec"], json!({"engine": "postgres", "volume": "fast"}));
    let read = plane.get(&format!("{beta}/a")).await.expect(200);
    assert_eq!(read["spec"], json!({"engine": "postgres"}));

    plane.delete(&format!("{beta}/a"), &Value::Null).await.expect(200);
    assert_eq!(plane.get(DATABASES).await.expect(200)["items"], json!([]));
}

/// Stored objects that do not match a new schema can still be read, changed and deleted.
#[tokio::test]
async fn objects_that_violate_a_new_schema_stay_usable() {
    let plane = Plane::defined().await;
    let mut object = database("a");
    object["metadata"]["finalizers"] = json!(["example.com/wait"]);
    plane.post(DATABASES, &object).await.expect(201);
    plane.post(DATABASES, &database("b")).await.expect(201);

    let mut strict = schema(&json!({"engine": {"type": "integer"}, "size": {"type": "integer"}}));
    strict["openAPIV3Schema"]["properties"]["spec"]["required"] = json!(["size"]);
    plane
        .redefine(&json!({"spec": {"versions": [{"name": "v1", "served": true, "storage": true, "schema": strict}]}}))
        .await;

    assert_eq!(names(&plane.get(DATABASES).await.expect(200)), ["a", "b"]);
    assert_eq!(plane.get(&format!("{DATABASES}/a")).await.expect(200)["spec"]["engine"], "postgres");
    plane.get_as(DATABASES, "application/json;as=Table;v=v1;g=meta.k8s.io").await.expect(200);

    plane.delete(&format!("{DATABASES}/b"), &Value::Null).await.expect(200);
    let deleted = plane.delete(&format!("{DATABASES}/a"), &Value::Null).await.expect(200);
    assert!(deleted["metadata"]["deletionTimestamp"].is_string());
    let released = json!({"metadata": {"finalizers": null}});
    plane.patch(&format!("{DATABASES}/a"), MERGE, &released).await.expect(200);
    assert_eq!(plane.get(DATABASES).await.expect(200)["items"], json!([]));
}

/// A new schema applies to the next request. Requests during the change succeed.
#[tokio::test]
async fn a_new_schema_applies_at_once() {
    let plane = Plane::defined().await;
    for round in 0..8 {
        let field = format!("field{round}");
        let mut object = database(&format!("db{round}"));
        object["spec"][&field] = json!("kept");
        let properties = json!({"engine": {"type": "string"}, &field: {"type": "string"}});
        let change = json!({"spec": {"versions": [{"name": "v1", "served": true, "storage": true,
            "schema": schema(&properties)}]}});

        let writers = (0..4).map(|writer| {
            let plane = &plane;
            let field = &field;
            async move {
                let object = json!({"metadata": {"name": format!("w{round}-{writer}")}, "spec": {field: "x"}});
                plane.post(DATABASES, &object).await.expect(201);
            }
        });
        tokio::join!(plane.redefine(&change), futures::future::join_all(writers));

        let created = plane.post(DATABASES, &object).await.expect(201);
        assert_eq!(created["spec"][&field], "kept");
    }
}

/// A new default shows in objects that were stored without it, also in the event of their deletion.
#[tokio::test]
async fn deleted_objects_have_the_defaults_of_today() {
    let plane = Plane::defined().await;
    plane.post(DATABASES, &database("a")).await.expect(201);

    let versions = json!([{"name": "v1", "served": true, "storage": true,
        "schema": schema(&json!({"size": {"type": "integer", "default": 3}}))}]);
    plane.redefine(&json!({"spec": {"versions": versions}})).await;

    let mut watch = plane.watch(&format!("{DATABASES}?watch=1")).await;
    assert_eq!(watch.next().await.expect("an event")["object"]["spec"], json!({"size": 3}));

    plane.delete(&format!("{DATABASES}/a"), &Value::Null).await.expect(200);
    let event = watch.next().await.expect("an event");
    assert_eq!(event["type"], "DELETED");
    assert_eq!(event["object"]["spec"], json!({"size": 3}));
}

/// Defaults can make objects much larger than their stored form. Lists and watches then split the response into chunks
/// of limited size, and still send every object.
#[tokio::test]
async fn large_defaults_are_sent_in_pieces() {
    let plane = Plane::defined().await;
    for number in 10..34 {
        plane.post(DATABASES, &database(&format!("db{number}"))).await.expect(201);
    }

    let properties = json!({"note": {"type": "string", "default": "x".repeat(100_000)}});
    let versions = json!([{"name": "v1", "served": true, "storage": true, "schema": schema(&properties)}]);
    plane.redefine(&json!({"spec": {"versions": versions}})).await;

    let request = Plane::request(Method::GET, DATABASES).body(Body::empty()).expect("a request");
    let mut body = plane.send(request).await.into_body();
    let mut largest = 0;
    let mut all = Vec::new();

    while let Some(frame) = body.frame().await {
        let piece = frame.expect("no error").into_data().expect("data");
        largest = largest.max(piece.len());
        all.extend_from_slice(&piece);
    }

    assert!(largest < 1_300_000, "{largest}");
    let list: Value = serde_json::from_slice(&all).expect("JSON");
    assert_eq!(names(&list).len(), 24);

    // With this limit, the last object of the page is also the one that fills the first chunk of the response.
    let page = plane.get(&format!("{DATABASES}?limit=11")).await.expect(200);
    assert_eq!(names(&page).len(), 11);
    assert_eq!(page["metadata"]["remainingItemCount"], 13);

    let mut watch = plane.watch(&format!("{DATABASES}?watch=1")).await;
    for number in 10..34 {
        assert_eq!(watch.named().await, ("ADDED".to_owned(), format!("db{number}")));
    }
}

/// No objects can be created while their definition is being deleted.
#[tokio::test]
async fn a_terminating_definition_takes_no_objects() {
    let plane = Plane::defined().await;
    plane.post(DATABASES, &database("a")).await.expect(201);

    let conditions = json!([{"type": "Established", "status": "True"}, {"type": "Terminating", "status": "True"}]);
    let path = format!("{DEFINITIONS}/databases.example.com/status");
    plane.patch(&path, MERGE, &json!({"status": {"conditions": conditions}})).await.expect(200);

    let applied = json!({"apiVersion": "example.com/v1", "kind": "Database", "metadata": {"name": "b"}, "spec": {}});
    for refused in [
        plane.post(DATABASES, &database("b")).await,
        plane.patch(&format!("{DATABASES}/b?fieldManager=x"), APPLY, &applied).await,
    ] {
        assert_eq!(
            refused.refusal(403, "Forbidden")["message"],
            "databases.example.com \"b\" is forbidden: create not allowed while custom resource definition is terminating"
        );
    }

    plane.patch(&format!("{DATABASES}/a"), MERGE, &json!({"metadata": {"labels": {"x": "y"}}})).await.expect(200);
    plane.delete(&format!("{DATABASES}/a"), &Value::Null).await.expect(200);
}

/// Clients without a valid credential cannot find out which resources exist.
#[tokio::test]
async fn anonymous_requests_are_refused() {
    let plane = Plane::defined().await;
    let ask = async |path: &str, key: &str| {
        let request = http::Request::get(path).header("authorization", format!("Bearer {key}"));
        plane.call(request.body(Body::empty()).expect("a request")).await.status
    };

    for path in [DATABASES, "/apis/example.com/v1/namespaces/default/others"] {
        assert_eq!(ask(path, "qa_wrong").await, 401, "{path}");
        assert_eq!(ask(path, ADMIN).await == 200, path == DATABASES);
    }
}
