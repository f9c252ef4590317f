//! Tests the conversion webhooks of custom resources. The webhook runs in the process of the tests, on loopback.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use http::{Request, Response};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use quilt_proto::Key;
use quilt_raft::Consistency;
use serde_json::{Value, json};

use crate::custom::{APPLY, DATABASES, DEFINITIONS, MERGE};
use crate::https_server::HttpsServer;
use crate::support::Plane;

/// The path of the Databases in `v2`. They are stored as `v1`, so requests to this path need the webhook.
const V2: &str = "/apis/example.com/v2/namespaces/default/databases";

/// The behaviour of the webhook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Converts,
    Fails,
    SendsGarbage,
    SendsTooMuch,
    Redirects,
    ChangesReview,
    ChangesUid,
    ChangesVersion,
    DropsObject,
    Sleeps,
    /// Holds each call until the test sets another mode, and then converts.
    Holds,
    IsBusyOnce,
}

struct Hook {
    server: HttpsServer,
    mode: Arc<Mutex<Mode>>,
    calls: Arc<AtomicUsize>,
}

/// Converts an object. `v1` has a host and a port, and `v2` has one string for both. The result in `v2` also has a
/// field that its schema does not know, which the API must drop.
fn converted(object: &Value, to: &str) -> Value {
    let mut new = object.clone();
    let spec = &object["spec"];
    new["apiVersion"] = json!(to);
    new["spec"] = if to == "example.com/v2" {
        json!({"address": format!("{}:{}", spec["host"].as_str().unwrap_or_default(), spec["port"]), "unknown": 1})
    } else {
        let (host, port) = spec["address"].as_str().and_then(|text| text.split_once(':')).unwrap_or_default();
        json!({"host": host, "port": port.parse::<u16>().unwrap_or_default()})
    };
    new
}

async fn answer(request: Request<hyper::body::Incoming>, mode: &Mutex<Mode>) -> Response<Body> {
    assert_eq!(request.uri(), "/convert?timeout=30s");
    let body = request.into_body().collect().await.expect("a body").to_bytes();
    let review: Value = serde_json::from_slice(&body).expect("JSON");

    let asked = &review["request"];
    let to = review["request"]["desiredAPIVersion"].as_str().expect("a version");
    let mut objects: Vec<Value> =
        asked["objects"].as_array().expect("objects").iter().map(|object| converted(object, to)).collect();
    let mut uid = asked["uid"].clone();
    let mut result = json!({"status": "Success"});

    let own = *mode.lock();
    match own {
        Mode::Converts => {}
        Mode::Fails => result = json!({"status": "Failure", "message": "the address is not known"}),
        Mode::SendsGarbage => return Response::new(Body::from("<html>")),
        Mode::SendsTooMuch => return Response::new(Body::from(vec![b' '; 8 << 20])),
        Mode::Redirects => {
            let response = Response::builder().status(302).header("location", "https://127.0.0.1:1/");
            return response.body(Body::empty()).expect("a response");
        }
        Mode::ChangesReview => uid = json!("other"),
        Mode::ChangesUid => {
            for object in &mut objects {
                object["metadata"]["uid"] = json!("other");
            }
        }
        Mode::ChangesVersion => {
            for object in &mut objects {
                object["apiVersion"] = json!("example.com/v3");
            }
        }
        Mode::DropsObject => objects.truncate(objects.len() - 1),
        Mode::Sleeps => tokio::time::sleep(Duration::from_secs(60)).await,
        Mode::Holds => {
            while *mode.lock() == Mode::Holds {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        Mode::IsBusyOnce => {
            *mode.lock() = Mode::Converts;
            let response = Response::builder().status(503).header("retry-after", "0");
            return response.body(Body::empty()).expect("a response");
        }
    }

    let response = json!({"uid": uid, "convertedObjects": objects, "result": result});
    let review = json!({"apiVersion": review["apiVersion"], "kind": "ConversionReview", "response": response});
    Response::new(Body::from(review.to_string()))
}

impl Hook {
    async fn start() -> Self {
        let mode = Arc::new(Mutex::new(Mode::Converts));
        let calls = Arc::new(AtomicUsize::new(0));
        let state = (Arc::clone(&mode), Arc::clone(&calls));
        let server = HttpsServer::start(move |request| {
            let (mode, calls) = state.clone();
            calls.fetch_add(1, Ordering::Relaxed);
            async move { answer(request, &mode).await }
        });
        Self { server: server.await, mode, calls }
    }

    fn set(&self, mode: Mode) {
        *self.mode.lock() = mode;
    }

    /// Returns the number of webhook calls since this function was last called.
    fn calls(&self) -> usize {
        self.calls.swap(0, Ordering::Relaxed)
    }

    /// Returns the definition of Databases in two versions, stored as `v1`.
    fn definition(&self) -> Value {
        let version = |name: &str, fields: Value| {
            let spec = json!({"type": "object", "properties": fields});
            let status = json!({"type": "object", "properties": {"phase": {"type": "string"}}});
            json!({"name": name, "served": true, "storage": name == "v1", "subresources": {"status": {}},
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec, "status": status}}}})
        };
        let config = self.server.client_config("convert");
        json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": "databases.example.com"},
            "spec": {"group": "example.com", "scope": "Namespaced",
                "names": {"plural": "databases", "singular": "database", "kind": "Database", "listKind": "DatabaseList"},
                "conversion": {"strategy": "Webhook",
                    "webhook": {"conversionReviewVersions": ["v1"], "clientConfig": config}},
                "versions": [version("v1", json!({"host": {"type": "string"}, "port": {"type": "integer"}})),
                    version("v2", json!({"address": {"type": "string"}}))]}})
    }

    /// Starts a control plane with the definition.
    async fn plane(&self) -> Plane {
        let plane = self.server.plane().await;
        plane.define(&self.definition()).await;
        plane
    }
}

fn v1(name: &str) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Database", "metadata": {"name": name}, "spec": {"host": "a", "port": 1}})
}

fn v2(name: &str, address: &str) -> Value {
    json!({"apiVersion": "example.com/v2", "kind": "Database", "metadata": {"name": name}, "spec": {"address": address}})
}

/// Returns the `apiVersion` in which an object is stored.
async fn stored_version(plane: &Plane, name: &str) -> Value {
    let view = plane.replica.read(Consistency::Linearizable, Duration::from_secs(10)).await.expect("a view");
    let key = Key::new("default", "example.com", "databases", "default", name).expect("a key");
    let record = view.get(&key).expect("reads").expect("is stored");
    serde_json::from_slice::<Value>(&record.value).expect("JSON")["apiVersion"].clone()
}

/// Every verb works in both versions, and all objects are stored as `v1`. Requests in `v1` do not call the webhook, and
/// a converted object is cached.
#[tokio::test]
async fn verbs_work_in_every_version() {
    let hook = Hook::start().await;
    let plane = hook.plane().await;

    plane.post(DATABASES, &v1("a")).await.expect(201);
    assert_eq!(plane.get(DATABASES).await.expect(200)["items"][0]["spec"], json!({"host": "a", "port": 1}));
    assert_eq!(hook.calls(), 0);

    let read = plane.get(&format!("{V2}/a")).await.expect(200);
    assert_eq!(read["apiVersion"], "example.com/v2");
    assert_eq!(read["spec"], json!({"address": "a:1"}));
    assert_eq!(plane.get(V2).await.expect(200)["items"], json!([read]));
    assert_eq!(hook.calls(), 1, "the list has it from the cache");

    let created = plane.post(V2, &v2("b", "b:2")).await.expect(201);
    assert_eq!(created["spec"], json!({"address": "b:2"}));
    assert_eq!(stored_version(&plane, "b").await, "example.com/v1");

    let generated = json!({"metadata": {"generateName": "db-"}, "spec": {"address": "c:3"}});
    let generated = plane.post(V2, &generated).await.expect(201);
    plane
        .delete(&format!("{V2}/{}", generated["metadata"]["name"].as_str().expect("a name")), &Value::Null)
        .await
        .expect(200);
    let mut b = plane.get(&format!("{DATABASES}/b")).await.expect(200);
    assert_eq!(b["spec"], json!({"host": "b", "port": 2}));

    let mut watch = [plane.watch(&format!("{V2}?watch=1")).await, plane.watch(&format!("{DATABASES}?watch=1")).await];
    for (watch, spec) in watch.iter_mut().zip([json!({"address": "a:1"}), json!({"host": "a", "port": 1})]) {
        assert_eq!(watch.next().await.expect("an event")["object"]["spec"], spec);
        assert_eq!(watch.named().await, ("ADDED".to_owned(), "b".to_owned()));
    }

    b["spec"]["port"] = json!(3);
    plane.put(&format!("{DATABASES}/b"), &b).await.expect(200);
    let path = format!("{V2}/b");
    let patched = plane.patch(&path, MERGE, &json!({"spec": {"address": "b:4"}})).await.expect(200);
    let mut updated = patched.clone();
    updated["spec"]["address"] = json!("b:5");
    plane.put(&path, &updated).await.expect(200);
    plane.put(&path, &patched).await.refusal(409, "Conflict");

    let status =
        plane.patch(&format!("{path}/status"), MERGE, &json!({"status": {"phase": "Ready"}})).await.expect(200);
    assert_eq!(status["spec"], json!({"address": "b:5"}));
    assert_eq!(status["status"], json!({"phase": "Ready"}));

    plane.delete(&path, &Value::Null).await.expect(200);
    for address in ["b:3", "b:4", "b:5", "b:5", "b:5"] {
        let event = watch[0].next().await.expect("an event");
        assert_eq!(event["object"]["spec"], json!({"address": address}), "{event}");
    }
    assert_eq!(plane.get(&format!("{V2}?labelSelector=x")).await.expect(200)["items"], json!([]));
}

/// Server-side apply records each manager's fields by their names in the API version that the manager used, and still
/// finds conflicts between managers that use different versions.
#[tokio::test]
async fn owners_of_different_versions_conflict() {
    let hook = Hook::start().await;
    let plane = hook.plane().await;
    let path = |collection: &str, manager: &str| format!("{collection}/a?fieldManager={manager}");
    plane.patch(&path(DATABASES, "old"), APPLY, &v1("a")).await.expect(201);
    plane.patch(&path(V2, "new"), APPLY, &v2("a", "a:1")).await.expect(200);

    let refused = plane.patch(&path(V2, "new"), APPLY, &v2("a", "b:1")).await.refusal(409, "Conflict");
    assert_eq!(refused["message"], "Apply failed with 1 conflict: conflict with \"old\": .spec.host");

    let forced = format!("{}&force=true", path(V2, "new"));
    let taken = plane.patch(&forced, APPLY, &v2("a", "b:1")).await.expect(200);
    let owned = |manager: &str| {
        let entries = taken["metadata"]["managedFields"].as_array().expect("records");
        entries.iter().find(|entry| entry["manager"] == manager).expect("an owner")["fieldsV1"].clone()
    };
    assert_eq!(owned("old"), json!({"f:spec": {"f:port": {}}}));
    assert_eq!(owned("new"), json!({"f:spec": {"f:address": {}}}));

    let created = plane.patch(&format!("{V2}/b?fieldManager=new"), APPLY, &v2("b", "b:1")).await.expect(201);
    assert_eq!(created["spec"], json!({"address": "b:1"}));
}

/// Every wrong answer of the webhook becomes the message of a 500. Requests in the stored version are not affected, and
/// all requests work once the webhook does again.
#[tokio::test]
async fn wrong_answers_are_clear_errors() {
    const FAILED: &str = "conversion webhook for example.com/v1, Kind=Database";
    let hook = Hook::start().await;
    let plane = hook.plane().await;
    let path = format!("{V2}/a");
    plane.post(DATABASES, &v1("a")).await.expect(201);

    for (mode, message) in [
        (Mode::Fails, "failed: the address is not known"),
        (Mode::SendsGarbage, "failed: the response is not a ConversionReview: "),
        (Mode::SendsTooMuch, "failed: Post \""),
        (Mode::Redirects, "failed: Post \""),
        (Mode::ChangesReview, "failed: expected response.uid="),
        (Mode::ChangesUid, "returned invalid object: must have the same UID: "),
        (
            Mode::ChangesVersion,
            "returned invalid object at index 0: invalid groupVersion (expected example.com/v2, received example.com/v3)",
        ),
        (Mode::DropsObject, "returned 0 objects, expected 1"),
    ] {
        hook.set(mode);
        for refused in [
            plane.get(&path).await,
            plane.get(V2).await,
            plane.patch(&path, MERGE, &json!({"spec": {"address": "b:1"}})).await,
        ] {
            let refused = refused.expect(500);
            let text = refused["message"].as_str().expect("a message");
            assert!(text.starts_with(&format!("{FAILED} {message}")), "{mode:?}: {text}");
            assert_eq!(refused["kind"], "Status");
            assert_eq!(refused.get("reason"), None);
        }

        let mut watch = plane.watch(&format!("{V2}?watch=1")).await;
        assert_eq!(watch.next().await.expect("an event")["type"], "ERROR");
        assert!(watch.ends().await);
        plane.get(DATABASES).await.expect(200);
    }

    hook.set(Mode::IsBusyOnce);
    assert_eq!(plane.get(&path).await.expect(200)["spec"], json!({"address": "a:1"}));
    plane.post(V2, &v2("b", "b:1")).await.expect(201);

    hook.set(Mode::DropsObject);
    let refused = plane.post(V2, &v2("c", "c:1")).await.expect(500);
    assert!(
        refused["message"].as_str().is_some_and(|text| text.ends_with("returned 0 objects, expected 1")),
        "{refused}"
    );
    plane.get(&format!("{DATABASES}/c")).await.refusal(404, "NotFound");
}

/// A slow webhook delays requests that need it, up to their timeout, and no others.
#[tokio::test]
async fn slow_webhooks_delay_only_their_own_requests() {
    // This is more than the number of webhook calls that may run at once, and than the reads for which the operators
    // have seats on two cores.
    const SLOW_REQUESTS: usize = 100;

    let hook = Hook::start().await;
    let plane = hook.plane().await;
    plane.post(DATABASES, &v1("a")).await.expect(201);
    plane.post(DATABASES, &v1("b")).await.expect(201);

    // The webhook answers only after the other requests have ended. If they waited for the slow requests, the slow
    // requests would time out.
    hook.set(Mode::Holds);
    let earlier_calls = hook.calls.load(Ordering::Relaxed);
    let path = format!("{V2}/a");
    let slow = futures::future::join_all((0..SLOW_REQUESTS).map(|_| plane.get(&path)));
    let others = Box::pin(async {
        while hook.calls.load(Ordering::Relaxed) == earlier_calls {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }

        for _ in 0..5 {
            plane.get(DATABASES).await.expect(200);
            plane
                .patch(&format!("{DATABASES}/a"), MERGE, &json!({"metadata": {"labels": {"a": "b"}}}))
                .await
                .expect(200);
        }
        hook.set(Mode::Converts);
    });

    let both = futures::future::join(slow, others);
    let (answers, ()) = tokio::time::timeout(Duration::from_secs(60), both).await.expect("all requests end");
    for answer in answers {
        answer.expect(200);
    }

    // Read `b`, whose conversion is not cached. With `resourceVersion=0` the read does not wait for the Raft leader, so
    // only the conversion can time out.
    hook.set(Mode::Sleeps);
    let path = format!("{V2}/b?resourceVersion=0&timeout=1500ms");
    let answers = futures::future::join_all((0..SLOW_REQUESTS).map(|_| plane.get(&path))).await;
    for answer in answers {
        let refused = answer.expect(500);
        let text = refused["message"].as_str().expect("a message");
        let is_late = text.ends_with("context deadline exceeded") || text.ends_with("took too long");
        assert!(is_late, "{text}");
    }
}

/// Without its webhook, an object can still be deleted in every version, by itself and in a collection, with and without
/// finalizers.
#[tokio::test]
async fn objects_can_be_deleted_without_their_webhook() {
    let hook = Hook::start().await;
    let plane = hook.plane().await;
    let mut held = v1("held");
    held["metadata"]["finalizers"] = json!(["example.com/wait"]);
    let held = plane.post(DATABASES, &held).await.expect(201);
    // The managed fields of this object now name fields of the other version.
    plane.patch(&format!("{V2}/held?fieldManager=new"), APPLY, &v2("held", "a:1")).await.expect(200);
    for name in ["a", "b", "c"] {
        plane.post(DATABASES, &v1(name)).await.expect(201);
    }

    let address = hook.server.address;
    hook.server.stop().await;

    let refused = plane.get(&format!("{V2}/a")).await.expect(500);
    assert_eq!(
        refused["message"],
        format!(
            "conversion webhook for example.com/v1, Kind=Database failed: Post \"https://{address}/convert?timeout=30s\": \
                 dial tcp {address}: connect: connection refused"
        )
    );

    assert_eq!(plane.delete(&format!("{V2}/a"), &Value::Null).await.expect(200)["status"], "Success");
    let marked = plane.delete(&format!("{V2}/held"), &Value::Null).await.expect(200);
    assert_eq!(marked["kind"], "Status");
    assert_eq!(marked["details"]["uid"], held["metadata"]["uid"]);
    let marked = plane.get(&format!("{DATABASES}/held")).await.expect(200);
    assert!(marked["metadata"]["deletionTimestamp"].is_string(), "{marked}");
    assert!(marked["spec"]["host"] == "a", "{marked}");

    plane.delete_as(V2, "application/json").await.expect(200);
    let left = plane.get(DATABASES).await.expect(200);
    assert_eq!(left["items"].as_array().map(Vec::len), Some(1), "{left}");

    let released = json!({"metadata": {"finalizers": null}});
    plane.patch(&format!("{DATABASES}/held"), MERGE, &released).await.expect(200);
    assert_eq!(plane.get(DATABASES).await.expect(200)["items"], json!([]));
}

/// An update without a change migrates an object to a new storage version. Clients send such updates before they remove
/// the old version from the definition.
#[tokio::test]
async fn updates_migrate_to_the_storage_version() {
    let hook = Hook::start().await;
    let plane = hook.plane().await;
    plane.post(DATABASES, &v1("a")).await.expect(201);

    let mut versions = hook.definition()["spec"]["versions"].clone();
    versions[0]["storage"] = json!(false);
    versions[1]["storage"] = json!(true);
    plane.redefine(&json!({"spec": {"versions": versions}})).await;

    let read = plane.get(&format!("{V2}/a")).await.expect(200);
    assert_eq!(stored_version(&plane, "a").await, "example.com/v1");

    let migrated = plane.put(&format!("{V2}/a"), &read).await.expect(200);
    assert_eq!(migrated["spec"], json!({"address": "a:1"}));
    assert_eq!(stored_version(&plane, "a").await, json!("example.com/v2"));

    let again = plane.put(&format!("{V2}/a"), &migrated).await.expect(200);
    assert_eq!(again["metadata"]["resourceVersion"], migrated["metadata"]["resourceVersion"]);
}

/// Exporting objects and restoring them into a new cluster calls no webhook, because the new cluster has no node on
/// which the server of the webhook could run.
#[tokio::test]
async fn a_clone_keeps_the_stored_version() {
    let hook = Hook::start().await;
    let plane = hook.plane().await;
    plane.post(DATABASES, &v1("a")).await.expect(201);

    let mut versions = hook.definition()["spec"]["versions"].clone();
    versions[0]["storage"] = json!(false);
    versions[1]["storage"] = json!(true);
    plane.redefine(&json!({"spec": {"versions": versions}})).await;

    let export = plane.get("/quilt/export").await.expect(200);
    hook.calls();
    plane.post("/clusters/c1/quilt/restore", &json!({"objects": export["items"]})).await.expect(200);

    assert_eq!(plane.get(&format!("/clusters/c1{DATABASES}/a")).await.expect(200)["spec"], v1("a")["spec"]);
    assert_eq!(hook.calls(), 0);
    let definition = "/clusters/c1/apis/apiextensions.k8s.io/v1/customresourcedefinitions/databases.example.com";
    assert_eq!(plane.get(definition).await.expect(200)["status"]["storedVersions"], json!(["v1", "v2"]));
}

/// The control plane calls only the hosts that its operator allows with `--webhook-allow`, and the error names that
/// flag.
#[tokio::test]
async fn other_hosts_are_not_called() {
    let hook = Hook::start().await;
    let plane = Plane::start().await;
    plane.define(&hook.definition()).await;
    plane.post(DATABASES, &v1("a")).await.expect(201);

    let refused = plane.get(&format!("{V2}/a")).await.expect(500);
    let text = refused["message"].as_str().expect("a message");
    assert!(text.ends_with(&format!("unless it runs with --webhook-allow {}", hook.server.address)), "{text}");

    let service = json!({"url": null, "service": {"name": "hook", "namespace": "default", "path": "/convert"}});
    plane.redefine(&json!({"spec": {"conversion": {"webhook": {"clientConfig": service}}}})).await;
    let refused = plane.get(&format!("{V2}/a")).await.expect(500);
    assert!(refused["message"].as_str().is_some_and(|text| text.ends_with("service \"hook\" not found")), "{refused}");

    assert_eq!(hook.calls(), 0);
    plane.delete(&format!("{DEFINITIONS}/databases.example.com"), &Value::Null).await.expect(200);
}
