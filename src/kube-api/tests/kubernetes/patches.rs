//! Tests the four patch types, and bodies in YAML and protobuf.

use http::Method;
use serde_json::{Value, json};

use crate::support::{CONFIG_MAPS, DEPLOYMENTS, PODS, Plane, config_map, deployment};

#[tokio::test]
async fn json_merge_and_strategic_merge_patches() {
    let plane = Plane::start().await;
    plane.post(DEPLOYMENTS, &deployment("d", 1)).await.expect(201);
    let path = format!("{DEPLOYMENTS}/d");

    let strategic = json!({"spec": {"template": {"spec": {"containers": [{"name": "main", "image": "busybox:2"}]}}}});
    let patched = plane.patch(&path, "application/strategic-merge-patch+json", &strategic).await.expect(200);
    let containers = &patched["spec"]["template"]["spec"]["containers"];
    assert_eq!(containers.as_array().map(Vec::len), Some(1));
    assert_eq!(containers[0]["image"], "busybox:2");
    assert_eq!(patched["metadata"]["generation"], 2);

    let operations = json!([{"op": "test", "path": "/spec/replicas", "value": 1}, {"op": "replace", "path": "/spec/replicas", "value": 4}]);
    let patched = plane.patch(&path, "application/json-patch+json", &operations).await.expect(200);
    assert_eq!(patched["spec"]["replicas"], 4);
    plane.patch(&path, "application/json-patch+json", &operations).await.refusal(422, "Invalid");

    let mut merged =
        plane.patch(&path, "application/merge-patch+json", &json!({"spec": {"paused": true}})).await.expect(200);
    assert_eq!(merged["spec"].as_object_mut().and_then(|spec| spec.remove("paused")), Some(json!(true)));

    let stale = json!({"metadata": {"resourceVersion": "1"}, "spec": {"replicas": 9}});
    plane.patch(&path, "application/merge-patch+json", &stale).await.refusal(409, "Conflict");
}

/// The `kind` and `apiVersion` in a patch are ignored, because the URL path decides the type. So a patch of `scale` may
/// name the type of the scaled object.
#[tokio::test]
async fn patches_name_any_type() {
    let plane = Plane::start().await;
    plane.post(DEPLOYMENTS, &deployment("d", 1)).await.expect(201);
    let path = format!("{DEPLOYMENTS}/d");
    let body =
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"}, "spec": {"replicas": 3}});

    for patch in ["application/strategic-merge-patch+json", "application/merge-patch+json"] {
        let scaled = plane.patch(&format!("{path}/scale"), patch, &body).await.expect(200);
        assert_eq!(scaled["kind"], "Scale", "{patch}");
        assert_eq!(scaled["spec"]["replicas"], 3, "{patch}");

        let other = json!({"kind": "Other", "metadata": {"labels": {"a": patch.len().to_string()}}});
        let patched = plane.patch(&path, patch, &other).await.expect(200);
        assert_eq!(patched["kind"], "Deployment");
        assert_eq!(patched["apiVersion"], "apps/v1");
    }

    let table =
        plane.get_as(&format!("{path}/scale"), "application/json;as=Table;v=v1;g=meta.k8s.io").await.expect(200);
    let names: Vec<_> = table["columnDefinitions"].as_array().expect("columns").iter().map(|c| &c["name"]).collect();
    assert_eq!(names, ["Name", "Desired", "Available", "Age"]);
    assert_eq!(table["rows"][0]["cells"][1], 3);
}

/// Server-side apply creates a missing object, owns the applied fields, and conflicts with their other owners. Applying
/// the same again changes nothing.
#[tokio::test]
async fn server_side_apply() {
    let plane = Plane::start().await;
    let apply = "application/apply-patch+yaml";
    let body = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": "1"}});
    let path = format!("{CONFIG_MAPS}/a");

    let created = plane.patch(&format!("{path}?fieldManager=one"), apply, &body).await.expect(201);
    assert_eq!(created["metadata"]["managedFields"][0]["manager"], "one");

    let again = plane.patch(&format!("{path}?fieldManager=one"), apply, &body).await.expect(200);
    assert_eq!(again["metadata"]["resourceVersion"], created["metadata"]["resourceVersion"]);

    let mut other = body.clone();
    other["data"]["k"] = json!("2");
    let conflict = plane.patch(&format!("{path}?fieldManager=two"), apply, &other).await.refusal(409, "Conflict");
    assert_eq!(conflict["details"]["causes"][0]["field"], ".data.k");

    let forced = plane.patch(&format!("{path}?fieldManager=two&force=true"), apply, &other).await.expect(200);
    assert_eq!(forced["data"]["k"], "2");

    let without_data = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}});
    let dropped = plane.patch(&format!("{path}?fieldManager=two"), apply, &without_data).await.expect(200);
    assert_eq!(dropped["data"], Value::Null, "a field is removed when its last owner no longer applies it");
}

#[tokio::test]
async fn yaml_and_protobuf_bodies() {
    let plane = Plane::start().await;

    let yaml = "metadata:\n  name: from-yaml\ndata:\n  a: b\n";
    let created = plane.with_body(Method::POST, CONFIG_MAPS, "application/yaml", yaml).await.expect(201);
    assert_eq!(created["data"]["a"], "b");

    // YAML as people type and save it: an octal number, a byte-order mark, and `---` at the end.
    let typed = "\u{feff}kind: Pod\r\nmetadata: {name: octal}\r\nspec:\r\n  containers: [{name: c, image: x}]\r\n  hostNetwork: no\r\n  \
                 volumes: [{name: s, secret: {secretName: s, defaultMode: 0400}}]\r\n---\r\n";
    let created = plane.with_body(Method::POST, PODS, "application/yaml", typed).await.expect(201);
    assert_eq!(created["spec"]["volumes"][0]["secret"]["defaultMode"], 256);

    // A Namespace in protobuf: k8s\0, Unknown{typeMeta{v1, Namespace}, raw: Namespace{metadata{name: "pb"}}}
    let mut body = b"k8s\0".to_vec();
    body.extend([0x0a, 15, 0x0a, 2, b'v', b'1', 0x12, 9]);
    body.extend(b"Namespace");
    body.extend([0x12, 6, 0x0a, 4, 0x0a, 2, b'p', b'b']);
    let protobuf = "application/vnd.kubernetes.protobuf";
    let created = plane.with_body(Method::POST, "/api/v1/namespaces", protobuf, body).await.expect(201);
    assert_eq!(created["metadata"]["name"], "pb");
    assert_eq!(created["status"]["phase"], "Active");
    plane.post("/api/v1/namespaces/pb/configmaps", &config_map("in")).await.expect(201);
}

/// Some kinds are created by a PUT, and some are replaced only by a PUT that names their resourceVersion.
#[tokio::test]
async fn put_follows_the_kind() {
    let plane = Plane::start().await;
    let lease = "/apis/coordination.k8s.io/v1/namespaces/default/leases/a";
    let object = json!({"metadata": {"name": "a"}});

    plane.put(&format!("{CONFIG_MAPS}/a"), &object).await.refusal(404, "NotFound");

    let created = plane.put(lease, &object).await.expect(201);

    let refused = plane.put(lease, &object).await.refusal(422, "Invalid");
    assert_eq!(refused["details"]["causes"][0]["field"], "metadata.resourceVersion");
    plane.put(lease, &created).await.expect(200);
}
