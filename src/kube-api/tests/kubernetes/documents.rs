//! Tests the paths that are not resources: version, health, discovery and OpenAPI.

use axum::body::Body;
use http::Method;
use serde_json::{Value, json};

use crate::support::{OTHER, Plane, TENANT};

#[tokio::test]
async fn version_health_and_discovery() {
    let plane = Plane::start().await;
    let version = plane.get("/version").await.expect(200);
    assert_eq!(version["major"], "1");
    assert_eq!(version["minor"], "36");
    assert_eq!(version["gitVersion"], "v1.36.0+quilt.test");

    for path in ["/healthz", "/livez", "/readyz", "/readyz/ping", "/clusters/c1/readyz"] {
        let answer = plane.get(path).await;
        assert_eq!(answer.status, 200, "{path}");
        assert_eq!(&*answer.bytes, b"ok".as_slice(), "{path}");
    }
    assert_eq!(plane.get("/readyz/nothing").await.status, 404);
    let verbose = plane.get("/readyz?verbose").await;
    assert!(String::from_utf8_lossy(&verbose.bytes).contains("[+]state ok"));

    assert_eq!(plane.get("/api").await.expect(200)["versions"], json!(["v1"]));
    assert_eq!(plane.get("/apis").await.expect(200)["kind"], "APIGroupList");
    assert_eq!(plane.get("/apis/apps").await.expect(200)["preferredVersion"]["version"], "v1");
    let resources = plane.get("/clusters/c1/apis/apps/v1").await.expect(200);
    assert!(
        resources["resources"].as_array().is_some_and(|all| all.iter().any(|one| one["name"] == "deployments/scale"))
    );
    plane.get("/apis/none.example.com/v1").await.refusal(404, "NotFound");

    let aggregated = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json";
    let answer = plane.get_as("/apis", aggregated).await;
    assert_eq!(answer.headers["content-type"], "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList");
    assert_eq!(answer.body["kind"], "APIGroupDiscoveryList");

    let tag = answer.headers["etag"].clone();
    let request = Plane::request(Method::GET, "/apis").header("accept", aggregated).header("if-none-match", tag);
    let known = plane.call(request.body(Body::empty()).expect("a request")).await;
    assert_eq!(known.status, 304);
    assert_eq!(known.bytes.len(), 0);
}

/// The index at `/openapi/v3` has the URLs of the OpenAPI documents with their hashes, so that clients can cache the
/// documents for ever.
#[tokio::test]
async fn open_api() {
    let plane = Plane::start().await;
    for prefix in ["", "/clusters/c1"] {
        let index = plane.get(&format!("{prefix}/openapi/v3")).await.expect(200);
        let url = index["paths"]["apis/apps/v1"]["serverRelativeURL"].as_str().expect("a URL").to_owned();
        assert!(url.starts_with(&format!("{prefix}/openapi/v3/apis/apps/v1?hash=")), "{url}");

        let document = plane.get(&url).await;
        assert_eq!(document.headers["cache-control"], "public, immutable");
        let document = document.expect(200);
        let patch = &document["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
        assert_eq!(patch["x-kubernetes-group-version-kind"]["kind"], "Deployment");
        let parameters = patch["parameters"].as_array().expect("parameters");
        assert!(parameters.iter().any(|parameter| parameter["name"] == "fieldValidation"));

        let old = plane.get(&format!("{prefix}/openapi/v3/apis/apps/v1?hash=OLD")).await;
        assert_eq!(old.status, 301);
    }

    assert_ne!(plane.get("/openapi/v3/api/v1").await.expect(200)["components"], Value::Null);
}

/// A single OpenAPI v2 document describes the whole API. It is served as JSON and as the protobuf that kubectl
/// requests, compressed if the client accepts that.
#[tokio::test]
async fn open_api_v2() {
    let plane = Plane::start().await;
    let document = plane.get("/clusters/c1/openapi/v2").await.expect(200);
    assert_eq!(document["swagger"], "2.0");
    let containers = &document["definitions"]["io.k8s.api.core.v1.PodSpec"]["properties"]["containers"];
    assert_eq!(containers["x-kubernetes-patch-merge-key"], "name");
    assert!(containers["description"].as_str().is_some_and(|text| text.starts_with("List of containers")));
    assert!(document["paths"].get("/api/v1/namespaces/{namespace}/pods/{name}/resize").is_some());

    let protobuf = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";
    let plain = plane.get_as("/openapi/v2", protobuf).await;
    assert_eq!(plain.headers["content-type"], "application/com.github.proto-openapi.spec.v2.v1.0+protobuf");
    assert!(plain.bytes.starts_with(b"\x0a\x032.0"));

    let request =
        Plane::request(Method::GET, "/openapi/v2").header("accept", protobuf).header("accept-encoding", "gzip");
    let gzip = plane.call(request.body(Body::empty()).expect("a request")).await;
    assert_eq!(gzip.headers["content-encoding"], "gzip");
    assert_eq!(gzip.headers["etag"], plain.headers["etag"]);
    assert_eq!(gzip.headers["content-length"], gzip.bytes.len().to_string());
    assert!(gzip.bytes.len() < plain.bytes.len() / 3);

    assert_eq!(plane.get_as("/openapi/v2", "text/html").await.status, 406);
}

/// Clients rely on what discovery lists, so it lists nothing that would return 405.
#[tokio::test]
async fn discovery_lists_what_is_served() {
    let plane = Plane::start().await;
    let names = async |path: &str| -> Vec<String> {
        let list = plane.get(path).await.expect(200);
        let all = list["resources"].as_array().expect("a list").iter();
        all.filter_map(|one| Some(one["name"].as_str()?.to_owned())).collect()
    };

    let core = names("/api/v1").await;
    for served in [
        "pods",
        "pods/log",
        "pods/exec",
        "pods/eviction",
        "pods/resize",
        "pods/proxy",
        "services/proxy",
        "nodes/proxy",
        "bindings",
        "namespaces/finalize",
        "serviceaccounts/token",
    ] {
        assert!(core.iter().any(|name| name == served), "{served} is missing");
    }

    assert_eq!(names("/apis/authentication.k8s.io/v1").await, ["selfsubjectreviews", "tokenreviews"]);
}

/// The root path, both forms of discovery and the OpenAPI index list the group `metrics.k8s.io`. `kubectl top` looks
/// for it in discovery.
#[tokio::test]
async fn the_metrics_group_is_listed() {
    let plane = Plane::start().await;
    let aggregated = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json";
    for answer in [
        plane.get_as("/apis", aggregated).await,
        plane.get("/apis").await,
        plane.get("/").await,
        plane.get("/openapi/v3").await,
    ] {
        let text = answer.expect(200).to_string();
        assert!(text.contains("metrics.k8s.io"), "{text}");
    }

    let list = plane.get("/apis/metrics.k8s.io/v1beta1").await.expect(200);
    let resources = list["resources"].as_array().expect("a list").iter();
    let resources: Vec<_> = resources.map(|one| (one["name"].as_str(), one["verbs"].to_string())).collect();
    let verbs = r#"["get","list"]"#.to_owned();
    assert_eq!(resources, [(Some("nodes"), verbs.clone()), (Some("pods"), verbs)]);
}

/// A client without access to a cluster's discovery gets a Status. A client of aggregated discovery gets the error as
/// plain text, because such a client shows its user only errors in plain text.
#[tokio::test]
async fn errors_of_discovery() {
    let plane = Plane::start().await;
    let aggregated = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json";
    let ask = async |key: &str, path: &str, accept: &str| {
        let request =
            http::Request::get(path).header("accept", accept).header("authorization", format!("Bearer {key}"));
        plane.call(request.body(Body::empty()).expect("a request")).await
    };

    let refused = ask(TENANT, "/api", "application/json").await.refusal(403, "Forbidden");
    let words = "forbidden: User \"quilt:tenant:t1\" cannot get path \"/api\"";
    assert_eq!(refused["message"], words);

    for (key, path, status, words) in [
        (TENANT, "/api", 403, words),
        (TENANT, "/clusters/none/apis", 404, "the server could not find the requested resource"),
        (OTHER, "/clusters/c1/apis", 404, "the server could not find the requested resource"),
        ("qk_unknown", "/apis", 401, "Unauthorized"),
    ] {
        let answer = ask(key, path, aggregated).await;
        assert_eq!(answer.status, status, "{path}");
        assert_eq!(answer.headers["content-type"], "text/plain; charset=utf-8");
        assert_eq!(String::from_utf8_lossy(&answer.bytes).trim(), words);
    }

    assert_eq!(ask(TENANT, "/clusters/c1/apis", aggregated).await.status, 200);
}

#[tokio::test]
async fn head_is_answered_like_get() {
    let plane = Plane::start().await;

    for path in ["/version", "/healthz", "/metrics", "/metrics/slis"] {
        let request = Plane::request(Method::HEAD, path).body(Body::empty()).expect("a request");
        assert_eq!(plane.send(request).await.status(), 200, "{path}");
    }
}
