//! Tests headers, parameters and options that limit what a request may affect. They are applied or refused, but never
//! ignored.

use axum::body::Body;
use http::{Method, Request};
use serde_json::{Value, json};

use crate::support::{CONFIG_MAPS, OTHER, PODS, Plane, config_map, pod};

/// A request that impersonates a user without permissions is refused, whatever permissions the real client has.
///
/// The Quilt API, quiltd's own REST API with paths such as `/api/admin`, refuses all impersonation.
#[tokio::test]
async fn requests_of_impersonated_users() {
    let plane = Plane::start().await;
    plane.post(CONFIG_MAPS, &config_map("mine")).await.expect(201);
    let mine = format!("{CONFIG_MAPS}/mine");
    let in_cluster = format!("/clusters/default{mine}");

    for (method, path) in [
        (Method::GET, mine.as_str()),
        (Method::DELETE, &mine),
        (Method::DELETE, &in_cluster),
        (Method::DELETE, CONFIG_MAPS),
        (Method::GET, "/nothing"),
        (Method::DELETE, "/api/admin/tenants/t1"),
    ] {
        for (header, value, status) in
            [("Impersonate-User", "nobody", 403), ("Impersonate-Group", "nobody", 400), ("Impersonate-User", "", 400)]
        {
            let is_quilt = path.starts_with("/api/admin");
            let request = Plane::request(method.clone(), path).header(header, value).body(Body::empty());
            let answer = plane.call(request.expect("a request")).await;

            let text = String::from_utf8_lossy(&answer.bytes).into_owned();
            let expected = if is_quilt { 403 } else { status };
            assert_eq!(answer.status, expected, "{method} {path} with {header}: {text}");
            assert!(!is_quilt || text.contains("does not support impersonation"), "{text}");
        }
    }

    let discovery = Plane::request(Method::GET, "/apis")
        .header("Impersonate-User", "system:anonymous")
        .header("accept", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json");
    let answer = plane.call(discovery.body(Body::empty()).expect("a request")).await;
    assert_eq!(answer.status, 403);
    assert_eq!(answer.headers["content-type"].as_bytes(), b"text/plain; charset=utf-8".as_slice());
    plane.get(&mine).await.expect(200);
}

/// A DELETE request that is sent while the ConfigMaps `target` and `other` exist, with its expected status and the
/// names of the ConfigMaps that must be left afterwards.
struct Case {
    header: (&'static str, &'static str),
    path: &'static str,
    body: Value,
    status: u16,
    left: &'static [&'static str],
}

const PLAIN: (&str, &str) = ("accept", "application/json");

fn case(path: &'static str, body: Value, status: u16, left: &'static [&'static str]) -> Case {
    Case { header: PLAIN, path, body, status, left }
}

/// A deletion never affects more than its parameters, headers and body allow.
#[tokio::test]
async fn limits_of_deletions() {
    const BOTH: &[&str] = &["other", "target"];
    const OTHER: &[&str] = &["other"];
    let header =
        |name, value, status, left| Case { header: (name, value), ..case("/target", Value::Null, status, left) };
    let mut cases = vec![
        // One object.
        case("/target", Value::Null, 200, OTHER),
        case("/target?unknown=1", Value::Null, 200, OTHER),
        case("/target?dryRun=All", Value::Null, 200, BOTH),
        case("/target?dryRun=All", json!({"gracePeriodSeconds": 0}), 200, BOTH),
        case("/target", json!({"dryRun": ["All"]}), 200, BOTH),
        case("/target?dryRun=Some", Value::Null, 422, BOTH),
        case("/target", json!({"dryRun": ["Some"]}), 422, BOTH),
        case("/target", json!({"preconditions": {"uid": "another"}}), 409, BOTH),
        case("/target", json!({"preconditions": {"resourceVersion": "1"}}), 409, BOTH),
        case("/target?uid=another", Value::Null, 409, BOTH),
        case("/target?resourceVersion=1", Value::Null, 409, BOTH),
        case("/target?uid=another", json!({"gracePeriodSeconds": 0}), 409, BOTH),
        case("/target?labelSelector=part%3Dother", Value::Null, 400, BOTH),
        case("/target?fieldSelector=metadata.name%3Dother", Value::Null, 400, BOTH),
        case("/target", json!({"propagationPolicy": "Sideways"}), 422, BOTH),
        case("/target?propagationPolicy=Orphan&orphanDependents=true", Value::Null, 422, BOTH),
        case("/target?gracePeriodSeconds=soon", Value::Null, 400, BOTH),
        case("/target?gracePeriodSeconds=-1", Value::Null, 200, OTHER),
        case("/target?ignoreStoreReadErrorWithClusterBreakingPotential=true", Value::Null, 200, OTHER),
        case("/target/status", Value::Null, 404, BOTH),
        header("If-Match", "\"1\"", 400, BOTH),
        header("If-Unmodified-Since", "Thu, 01 Jan 1970 00:00:00 GMT", 400, BOTH),
        // These two headers are ignored, as in upstream Kubernetes: they are not meant to limit a deletion.
        header("X-Remote-User", "nobody", 200, OTHER),
        header("X-HTTP-Method-Override", "GET", 200, OTHER),
        // A collection.
        case("", Value::Null, 200, &[]),
        case("?dryRun=All", Value::Null, 200, BOTH),
        case("", json!({"dryRun": ["All"]}), 200, BOTH),
        case("?labelSelector=part%3Dtarget", Value::Null, 200, OTHER),
        case("?fieldSelector=metadata.name%3Dtarget", Value::Null, 200, OTHER),
        case("?labelSelector=%3D%3D", Value::Null, 400, BOTH),
        case("?fieldSelector=spec.colour%3Dred", Value::Null, 400, BOTH),
        case("?limit=1", Value::Null, 200, &["target"]),
        case("?limit=some", Value::Null, 400, BOTH),
        case("?continue=another", Value::Null, 400, BOTH),
        case("?uid=another", Value::Null, 409, BOTH),
        case("", json!({"preconditions": {"uid": "another"}}), 409, BOTH),
        case("?resourceVersionMatch=Exact", Value::Null, 422, BOTH),
        case("?resourceVersionMatch=Exact&resourceVersion=BEFORE", Value::Null, 200, &["target"]),
    ];
    cases.push(Case { header: ("If-Match", "\"1\""), ..case("", Value::Null, 400, BOTH) });

    for Case { header, path, body, status, left } in cases {
        let plane = Plane::start().await;
        let mut versions = Vec::new();
        for name in ["other", "target"] {
            let mut map = config_map(name);
            map["metadata"]["labels"] = json!({"part": name});
            let created = plane.post(CONFIG_MAPS, &map).await.expect(201);
            versions.push(created["metadata"]["resourceVersion"].as_str().expect("a version").to_owned());
        }

        let path = path.replace("BEFORE", &versions[0]);
        let text = if body.is_null() { String::new() } else { body.to_string() };
        let request = Plane::request(Method::DELETE, &format!("{CONFIG_MAPS}{path}"))
            .header("content-type", "application/json")
            .header(header.0, header.1);
        let answer = plane.call(request.body(text.into()).expect("a request")).await;

        let what = format!("DELETE {path} {body} with {header:?}");
        assert_eq!(answer.status, status, "{what}: {}", String::from_utf8_lossy(&answer.bytes));

        let list = plane.get(CONFIG_MAPS).await.expect(200);
        let items = list["items"].as_array().expect("items");
        let names: Vec<&str> = items.iter().filter_map(|item| item["metadata"]["name"].as_str()).collect();
        assert_eq!(names, left, "{what}");
    }
}

/// A deletion with a `continue` token starts after the pages already listed. No request deletes the objects of all
/// namespaces.
#[tokio::test]
async fn partial_deletion_of_a_collection() {
    let plane = Plane::start().await;
    for name in ["a", "b", "c"] {
        plane.post(CONFIG_MAPS, &config_map(name)).await.expect(201);
    }
    let page = plane.get(&format!("{CONFIG_MAPS}?limit=2")).await.expect(200);
    let token = page["metadata"]["continue"].as_str().expect("there is more");

    plane.delete(&format!("{CONFIG_MAPS}?continue={token}"), &Value::Null).await.expect(200);

    plane.get(&format!("{CONFIG_MAPS}/b")).await.expect(200);
    plane.get(&format!("{CONFIG_MAPS}/c")).await.refusal(404, "NotFound");

    plane.delete("/api/v1/configmaps", &Value::Null).await.refusal(405, "MethodNotAllowed");
    plane.get(&format!("{CONFIG_MAPS}/a")).await.expect(200);
}

/// The old `/watch/` paths exist for collections and objects of every scope, and only serve watches.
#[tokio::test]
async fn old_watch_paths() {
    let plane = Plane::start().await;
    const SECRETS: &str = "/api/v1/namespaces/default/secrets";
    for name in ["mine", "other"] {
        plane.post(SECRETS, &json!({"metadata": {"name": name}, "stringData": {"p": name}})).await.expect(201);
        plane.post("/api/v1/nodes", &json!({"metadata": {"name": name}})).await.expect(201);
        plane.post(PODS, &pod(name)).await.expect(201);
        let role = json!({"metadata": {"name": name}, "rules": []});
        plane.post("/apis/rbac.authorization.k8s.io/v1/clusterroles", &role).await.expect(201);
    }
    let elsewhere = json!({"metadata": {"name": "elsewhere"}});
    plane.post("/api/v1/namespaces/kube-system/secrets", &elsewhere).await.expect(201);

    let cases: [(&str, &[&str]); 13] = [
        ("/api/v1/watch/namespaces/default/secrets/mine", &["mine"]),
        ("/api/v1/watch/namespaces/default/secrets/mine?fieldSelector=metadata.name%3Dmine", &["mine"]),
        ("/api/v1/watch/namespaces/default/secrets/mine?labelSelector=no%3Dsuch", &[]),
        ("/api/v1/watch/namespaces/default/secrets/absent", &[]),
        ("/api/v1/watch/namespaces/default/secrets", &["mine", "other"]),
        ("/api/v1/watch/secrets", &["mine", "other", "elsewhere"]),
        ("/clusters/default/api/v1/watch/namespaces/default/secrets/mine", &["mine"]),
        ("/api/v1/watch/namespaces/default/pods/other", &["other"]),
        ("/api/v1/watch/nodes/mine", &["mine"]),
        ("/api/v1/watch/nodes", &["mine", "other"]),
        ("/api/v1/watch/namespaces/default", &["default"]),
        ("/api/v1/watch/namespaces", &["default", "kube-system"]),
        ("/apis/rbac.authorization.k8s.io/v1/watch/clusterroles/other", &["other"]),
    ];
    for (path, expected) in cases {
        let join = if path.contains('?') { '&' } else { '?' };
        let marked = "sendInitialEvents=true&allowWatchBookmarks=true&resourceVersionMatch=NotOlderThan";
        let mut watch = plane.watch(&format!("{path}{join}{marked}")).await;

        let mut seen = Vec::new();
        loop {
            let (kind, name) = watch.named().await;
            if kind == "BOOKMARK" {
                break;
            }
            assert_eq!(kind, "ADDED", "{path}");
            seen.push(name);
        }

        assert_eq!(seen, expected, "{path}");
    }

    let one = "/api/v1/watch/namespaces/default/secrets/mine";
    plane.get(&format!("{one}?fieldSelector=metadata.name%3Dother")).await.refusal(400, "BadRequest");
    plane.get("/api/v1/watch/secrets/mine").await.refusal(404, "NotFound");
    plane.get("/api/v1/watch/namespaces/default/pods/mine/status").await.refusal(404, "NotFound");
    plane.delete(one, &Value::Null).await.refusal(405, "MethodNotAllowed");
    plane.delete("/api/v1/watch/namespaces/default/secrets", &Value::Null).await.refusal(405, "MethodNotAllowed");
    plane.put(one, &json!({"metadata": {"name": "mine"}})).await.refusal(405, "MethodNotAllowed");
    plane.get(&format!("{SECRETS}/mine")).await.expect(200);

    // A watch of one object only sends changes of that object.
    let mut watch = plane.watch(one).await;
    assert_eq!(watch.named().await, ("ADDED".to_owned(), "mine".to_owned()));
    plane.delete(&format!("{SECRETS}/other"), &Value::Null).await.expect(200);
    plane.delete(&format!("{SECRETS}/mine"), &Value::Null).await.expect(200);
    assert_eq!(watch.named().await, ("DELETED".to_owned(), "mine".to_owned()));
}

/// Authorization of a watch on one object uses the object's name.
#[tokio::test]
async fn old_watch_paths_are_authorized_by_name() {
    let plane = Plane::start().await;
    let request = |path: &str| {
        let request = Request::builder().uri(path).header("authorization", format!("Bearer {}", OTHER));
        request.body(Body::empty()).expect("a request")
    };

    let refused = plane.call(request("/api/v1/watch/namespaces/default/secrets/mine")).await.refusal(403, "Forbidden");

    let message = refused["message"].as_str().expect("a message");
    assert!(message.starts_with("secrets \"mine\" is forbidden"), "{message}");
    assert!(message.contains("cannot watch"), "{message}");
}
