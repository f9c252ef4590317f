//! Tests how `quiltd agent` gets its Pods and the objects that they refer to, and the size limits on the responses to
//! agents.

use quilt_kube_api::store::{CONFIG_MAPS, PODS, ResourceKind, StoredObject};
use serde_json::{Value, json};

use super::{Answer, Joined, Plane};

async fn start() -> (Plane, Joined) {
    let plane = Plane::start().await;
    let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&cluster, "n1", json!({})).await;
    (plane, node)
}

async fn put(plane: &Plane, node: &Joined, kind: ResourceKind, name: &str, mut object: Value) {
    object["metadata"] = json!({"namespace": "default", "name": name, "uid": name});
    plane.store(&StoredObject::new(kind.key(&node.cluster, "default", name).expect("a key"), object)).await;
}

/// Returns a Pod that mounts the key `k` of a ConfigMap under `paths` different paths.
fn pod(node: &str, config_map: &str, paths: usize) -> Value {
    let items: Vec<Value> = (0..paths).map(|n| json!({"key": "k", "path": format!("f{n}")})).collect();
    let volumes = [json!({"name": "v", "configMap": {"name": config_map, "items": items}})];
    json!({"spec": {"nodeName": node, "containers": [{"name": "main", "image": "i"}], "volumes": volumes}})
}

async fn poll(plane: &Plane, node: &Joined, last: Option<&Answer>) -> Answer {
    let tag = last.map_or("\"none\"", |last| last.headers["etag"].to_str().expect("a tag"));
    let headers = [("X-Quilt-Node-Token", node.token.as_str()), ("If-None-Match", tag)];
    plane.send("GET", &node.path("revisions?wait_secs=0"), &headers, "").await
}

fn list_ids(answer: &Answer) -> Vec<&str> {
    answer.body["objects"].as_object().expect("objects").keys().map(String::as_str).collect()
}

#[tokio::test]
async fn a_node_gets_the_changes_of_its_own_objects_from_any_replica() {
    let (plane, node) = start().await;
    for name in ["shared", "theirs"] {
        put(&plane, &node, CONFIG_MAPS, name, json!({"data": {"k": name}})).await;
    }
    for (name, host, config_map) in [("a", "n1", "shared"), ("b", "n1", "shared"), ("c", "n2", "theirs")] {
        put(&plane, &node, PODS, name, pod(host, config_map, 3)).await;
    }

    let first = poll(&plane, &node, None).await;
    assert_eq!(list_ids(&first), ["configmaps/default/shared", "pods/default/a", "pods/default/b"]);
    assert_eq!(poll(&plane.other(), &node, Some(&first)).await.status, 304);

    put(&plane, &node, CONFIG_MAPS, "shared", json!({"data": {"k": "new"}})).await;
    let delta = poll(&plane, &node, Some(&first)).await;
    assert_eq!(list_ids(&delta), vec!["configmaps/default/shared"]);
    assert_eq!(delta.body["is_delta"], true);

    let path = "objects?ids=configmaps/default/shared,configmaps/default/theirs,pods/default/c";
    let read = plane.other().agent(&node, "GET", path, Value::Null).await.expect(200);
    let [own, foreign, pod] = [0, 1, 2].map(|index| &read["objects"][index]);
    assert_eq!(own["revision"], delta.body["objects"]["configmaps/default/shared"]["revision"]);
    assert_eq!(own["object"]["data"]["k"], "new");
    assert_eq!(foreign["object"], Value::Null);
    assert_eq!(pod["object"], Value::Null);
}

#[tokio::test]
async fn a_response_ends_before_an_object_that_does_not_fit() {
    let (plane, node) = start().await;
    put(&plane, &node, CONFIG_MAPS, "large", json!({"data": {"k": "x".repeat(20_000)}})).await;
    put(&plane, &node, PODS, "a", pod("n1", "large", 1)).await;

    for (query, expected) in [
        ("ids=pods/default/a,configmaps/default/large", 2),
        ("ids=pods/default/a,configmaps/default/large&max_bytes=30000", 2),
        ("ids=pods/default/a,configmaps/default/large&max_bytes=10000", 1),
        ("ids=configmaps/default/large,pods/default/a&max_bytes=10000", 1),
    ] {
        let read = plane.agent(&node, "GET", &format!("objects?{query}"), Value::Null).await.expect(200);
        assert_eq!(read["objects"].as_array().map(Vec::len), Some(expected), "{query}");
    }
    plane.agent(&node, "GET", "objects?ids=pods/default/a&max_bytes=1k", Value::Null).await.expect(400);
}

#[tokio::test]
async fn a_pod_that_expands_too_far_fails_alone() {
    let (plane, node) = start().await;
    put(&plane, &node, CONFIG_MAPS, "large", json!({"data": {"k": "x".repeat(1_000_000)}})).await;
    for (name, paths) in [("greedy", 1_000), ("modest", 1)] {
        put(&plane, &node, PODS, name, pod("n1", "large", paths)).await;
    }

    put(&plane, &node, CONFIG_MAPS, "escapes", json!({"data": {"k": "\u{1}".repeat(200_000)}})).await;
    let env_from: Vec<Value> =
        (0..60).map(|n| json!({"prefix": format!("P{n}"), "configMapRef": {"name": "escapes"}})).collect();
    let spec = json!({"nodeName": "n1", "containers": [{"name": "main", "image": "i", "envFrom": env_from}]});
    put(&plane, &node, PODS, "escaped", json!({"spec": spec})).await;

    let list = plane.agent(&node, "GET", "placements", Value::Null).await.expect(200);
    let materials = |name: &str| {
        let mut all = list["assignments"].as_array().expect("a list").iter();
        &all.find(|entry| entry["pod"]["metadata"]["name"] == name).expect(name)["materials"]
    };

    for name in ["greedy", "escaped"] {
        assert!(materials(name)["error"].is_string(), "{name}");
        assert!(materials(name).to_string().len() < 1_000, "{name}");
    }
    assert!(materials("modest")["error"].is_null());
    assert!(materials("modest").to_string().len() > 1_000_000);
}
