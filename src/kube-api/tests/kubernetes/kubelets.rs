//! Tests what a kubelet may read and write: its own Node, the Pods on it, and the objects that these Pods refer to.

use axum::body::Body;
use http::{Method, Request};
use serde_json::{Value, json};

use crate::support::{ADMIN, PODS, Plane, TestResponse, config_map, pod};

const NODES: &str = "/api/v1/nodes";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";

/// Sends a request as the kubelet of node `n1`.
async fn kubelet(plane: &Plane, method: Method, path: &str, body: &Value) -> TestResponse {
    let is_patch = method == Method::PATCH;
    let request = Request::builder().method(method).uri(path).header("authorization", format!("Bearer {ADMIN}"));
    let request = request.header("impersonate-user", "system:node:n1").header("impersonate-group", "system:nodes");
    let content = if is_patch { "application/merge-patch+json" } else { "application/json" };
    let request = request.header("content-type", content).body(Body::from(body.to_string())).expect("a request");
    plane.call(request).await
}

async fn get(plane: &Plane, path: &str) -> u16 {
    kubelet(plane, Method::GET, path, &Value::Null).await.status
}

fn bound_pod(name: &str, node: &str, secret: &str) -> Value {
    let mut pod = pod(name);
    pod["spec"]["nodeName"] = json!(node);
    pod["spec"]["volumes"] = json!([{"name": "v", "secret": {"secretName": secret}}]);
    pod
}

/// A kubelet may read a Secret as long as a Pod on its node refers to the Secret. It may not read the Pods of other
/// nodes, or their Secrets.
#[tokio::test]
async fn a_kubelet_reads_what_its_pods_need() {
    let plane = Plane::start().await;
    for name in ["one", "two"] {
        plane.post(SECRETS, &json!({"metadata": {"name": name}})).await.expect(201);
    }
    plane.post("/api/v1/namespaces/default/configmaps", &config_map("one")).await.expect(201);
    plane.post(PODS, &bound_pod("a", "n1", "one")).await.expect(201);
    plane.post(PODS, &bound_pod("b", "n2", "two")).await.expect(201);

    assert_eq!(get(&plane, &format!("{SECRETS}/one")).await, 200);
    assert_eq!(get(&plane, &format!("{SECRETS}?fieldSelector=metadata.name%3Done")).await, 200);
    for path in [&format!("{SECRETS}/two"), SECRETS, "/api/v1/namespaces/default/configmaps/one"] {
        assert_eq!(get(&plane, path).await, 403, "{path}");
    }

    assert_eq!(get(&plane, &format!("{PODS}/a")).await, 200);
    assert_eq!(get(&plane, &format!("{PODS}/b")).await, 403);
    assert_eq!(get(&plane, "/api/v1/pods?fieldSelector=spec.nodeName%3Dn1").await, 200);
    assert_eq!(get(&plane, "/api/v1/pods").await, 403);

    plane.delete(&format!("{PODS}/a"), &json!({"gracePeriodSeconds": 0})).await.expect(200);
    assert_eq!(get(&plane, &format!("{SECRETS}/one")).await, 403);
}

/// A kubelet registers its own node, and changes only its status and harmless labels.
#[tokio::test]
async fn a_kubelet_writes_only_some_fields() {
    let plane = Plane::start().await;
    let node = |name: &str, label: &str| json!({"metadata": {"name": name, "labels": {label: "x"}}});
    let create = async |node: Value| kubelet(&plane, Method::POST, NODES, &node).await;

    create(node("n2", "a")).await.refusal(403, "Forbidden");
    create(node("n1", "node-restriction.kubernetes.io/tier")).await.refusal(403, "Forbidden");
    create(node("n1", "kubernetes.io/os")).await.expect(201);
    plane.post(NODES, &node("n2", "a")).await.expect(201);

    let own = format!("{NODES}/n1");
    let patch = async |path: &str, body: Value| kubelet(&plane, Method::PATCH, path, &body).await;
    patch(&own, json!({"metadata": {"labels": {"example.com/rack": "7"}}})).await.expect(200);
    let phase = json!({"status": {"nodeInfo": {"kubeletVersion": "v1.36.0"}}});
    patch(&format!("{own}/status"), phase.clone()).await.expect(200);
    patch(&format!("{NODES}/n2/status"), phase).await.refusal(403, "Forbidden");

    for (change, field) in [
        (json!({"spec": {"taints": [{"key": "a", "effect": "NoSchedule"}]}}), "spec.taints"),
        (json!({"metadata": {"finalizers": ["example.com/x"]}}), "metadata.finalizers"),
    ] {
        let refused = patch(&own, change).await.refusal(403, "Forbidden");
        assert!(refused["message"].as_str().expect("text").contains(field), "{refused}");
    }

    let mut claiming = bound_pod("a", "n1", "s");
    claiming["spec"]["resourceClaims"] = json!([{"name": "gpu", "resourceClaimTemplateName": "gpus"}]);
    plane.post(PODS, &claiming).await.expect(201);
    let status = format!("{PODS}/a/status");
    patch(&status, json!({"status": {"phase": "Running"}})).await.expect(200);
    patch(&status, json!({"metadata": {"labels": {"app": "other"}}})).await.refusal(403, "Forbidden");
    let claims = json!([{"name": "gpu", "resourceClaimName": "of-another-pod"}]);
    patch(&status, json!({"status": {"resourceClaimStatuses": claims}})).await.refusal(403, "Forbidden");

    let mut mirror = pod("static-n1");
    mirror["spec"]["nodeName"] = json!("n1");
    kubelet(&plane, Method::POST, PODS, &mirror).await.refusal(403, "Forbidden");
    mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "hash"});
    kubelet(&plane, Method::POST, PODS, &mirror).await.expect(201);
    mirror["spec"]["volumes"] = json!([{"name": "v", "secret": {"secretName": "s"}}]);
    mirror["metadata"]["name"] = json!("reader-n1");
    kubelet(&plane, Method::POST, PODS, &mirror).await.refusal(403, "Forbidden");

    let token = "/api/v1/namespaces/default/serviceaccounts/default/token";
    kubelet(&plane, Method::POST, token, &json!({"spec": {}})).await.refusal(403, "Forbidden");
}

/// A kubelet changes and removes its own labels of its Node, but none that an administrator has set or replaced.
#[tokio::test]
async fn a_kubelet_keeps_the_labels_of_an_owner() {
    let plane = Plane::start().await;
    let labels = |labels: Value| json!({"metadata": {"name": "n1", "labels": labels}});
    kubelet(&plane, Method::POST, NODES, &labels(json!({"rack": "1", "tier": "trusted"}))).await.expect(201);

    let own = format!("{NODES}/n1");
    let owner_labels = labels(json!({"tier": "untrusted", "team": "a"}));
    plane.patch(&own, "application/merge-patch+json", &owner_labels).await.expect(200);

    for path in [own.clone(), format!("{own}/status")] {
        for (change, status) in [
            (json!({"rack": "2", "tier": "untrusted", "topology.kubernetes.io/zone": "a"}), 200),
            (json!({"rack": "3", "topology.kubernetes.io/zone": "b"}), 200),
            (json!({"rack": null}), 200),
            (json!({"tier": "trusted"}), 403),
            (json!({"team": "b"}), 403),
            (json!({"team": null}), 403),
        ] {
            assert_eq!(kubelet(&plane, Method::PATCH, &path, &labels(change.clone())).await.status, status, "{change}");
        }
    }
}
