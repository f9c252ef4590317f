//! Tests the operator's routes for a tenant's *budget* (the limits on what it may store) and its Pod Security *floor*
//! (the level that all its new Pods must meet). Also tests the errors that a tenant gets once its budget is used up.

use quilt_api_types::tenants::PodSecurityLevel;
use quilt_kube_api::store::directory;
use quilt_kube_api::store::tenant_policy::{TenantPolicy, requests_per_minute};
use serde_json::{Value, json};

use super::Plane;

const BUDGET: &str = "/api/admin/tenants/default/budget";

async fn usage(plane: &Plane) -> Value {
    plane.operator("GET", "/api/admin/tenants", Value::Null).await.expect(200)["tenants"][0]["usage"].take()
}

#[tokio::test]
async fn only_the_operator_sets_a_budget() {
    let plane = Plane::start().await;
    plane.tenant("PATCH", BUDGET, json!({"pods": 1})).await.refused(401, "UNAUTHORIZED");
    for wrong in [json!(-2), json!(u64::MAX)] {
        plane.operator("PATCH", BUDGET, json!({"bytes": wrong})).await.refused(400, "VALIDATION_FAILED");
    }
    plane.operator("PATCH", "/api/admin/tenants/none/budget", json!({"pods": -2})).await.refused(404, "NOT_FOUND");

    plane.operator("PATCH", BUDGET, json!({"pods": 5, "requests": 70})).await.expect(200);
    let tenant = plane.operator("PATCH", BUDGET, json!({"bytes": -1})).await.expect(200);
    assert_eq!(
        tenant["budget"],
        json!({"bytes": -1, "objects": 1_000_000, "pods": 5, "clusters": 1_000, "requests": 70, "backup_bytes": -1})
    );

    for (enforced, requests) in [(false, None), (true, Some(70))] {
        plane.operator("PATCH", "/api/admin/budgets", json!({"enforced": enforced})).await.expect(200);
        let list = plane.operator("GET", "/api/admin/tenants", Value::Null).await.expect(200);
        assert_eq!(list["budgets_enforced"], enforced);
        assert_eq!(requests_per_minute(&plane.view().await, "default"), Ok(requests));
    }

    assert_eq!(plane.operator("DELETE", BUDGET, Value::Null).await.expect(200)["budget"]["pods"], 200_000);
}

#[tokio::test]
async fn clusters_are_limited_and_free_their_share() {
    let plane = Plane::start().await;
    let before = usage(&plane).await;
    plane.operator("PATCH", BUDGET, json!({"clusters": 2})).await.expect(200);

    let second = plane.cluster("second", "10.0.0.0/16", 24).await;
    let with_second = usage(&plane).await;
    assert!(with_second["objects"].as_i64() > before["objects"].as_i64().map(|objects| objects + 10), "{with_second}");

    let refused = plane.tenant("POST", "/api/clusters", json!({"name": "third", "pod_cidr": "10.0.0.0/16"})).await;
    refused.refused(403, "BUDGET_EXCEEDED");
    assert!(refused.body["error"].to_string().contains("clusters, requested: 1, used: 2, limited: 2"), "{refused:?}");
    assert_eq!(usage(&plane).await, with_second);

    plane.operator("PATCH", BUDGET, json!({"bytes": 0, "objects": 0})).await.expect(200);
    plane.tenant("DELETE", &format!("/api/clusters/{second}"), Value::Null).await.expect(200);
    assert_eq!(usage(&plane).await["objects"], before["objects"]);
}

/// The budget also covers what a tenant stores outside its clusters. Existing objects keep running, and can be deleted.
#[tokio::test]
async fn every_route_that_stores_something_is_bound() {
    let plane = Plane::start().await;
    let node = plane.register("default", "n", json!({})).await;
    let join_token = plane.join_token("default", 1).await;
    let spec = |replicas: u32| json!({"name": "w", "replicas": replicas, "command": ["x"]});
    let workload = plane.workload("default", spec(2), Some(&node)).await;
    let workload = format!("/api/clusters/default/workloads/{}", workload["id"].as_str().expect("id"));
    plane.operator("PATCH", BUDGET, json!({"bytes": 0, "objects": 0})).await.expect(200);

    let manifest =
        json!({"cluster_id": "default", "manifest": "{apiVersion: v1, kind: ConfigMap, metadata: {name: a}}"});
    for (path, body) in [
        ("/api/keys", json!({})),
        ("/api/clusters/default/join-tokens", json!({})),
        ("/api/clusters/default/workloads", spec(1)),
        ("/api/k8s/apply", manifest),
    ] {
        plane.tenant("POST", path, body).await.refused(403, "BUDGET_EXCEEDED");
    }
    plane.try_register("default", &join_token, super::registration("late")).await.refused(403, "BUDGET_EXCEEDED");

    let headers = [("X-Api-Key", plane.key.as_str()), ("Idempotency-Key", "k")];
    // This request would get a 404, but that reply has to be stored for its idempotency key, and the budget has no room
    // for it.
    plane.send("POST", "/api/clusters/none/reconcile", &headers, "").await.refused(403, "BUDGET_EXCEEDED");

    plane.ready(&node).await;
    plane.send("POST", &format!("/api/clusters/default/nodes/{}/drain", node.id), &headers, "").await.expect(200);
    plane.tenant("DELETE", &workload, Value::Null).await.expect(200);
    plane.tenant("DELETE", &format!("/api/clusters/default/nodes/{}", node.id), Value::Null).await.expect(200);
}

#[tokio::test]
async fn every_cluster_has_the_floor_of_its_tenant() {
    let plane = Plane::start().await;
    let acme = plane.operator("POST", "/api/admin/tenants", json!({"name": "acme"})).await.expect(201);
    let [id, key] = ["tenant_id", "api_key"].map(|field| acme[field].as_str().expect("text"));
    let headers = [("X-Api-Key", key)];
    let cluster = |name: &str| json!({"name": name, "pod_cidr": "10.0.0.0/16"}).to_string();
    plane.send("POST", "/api/clusters", &headers, cluster("before")).await.expect(201);

    let path = format!("/api/admin/tenants/{id}/pod-security");
    plane.operator("PATCH", &path, json!({"floor": "strict"})).await.refused(400, "VALIDATION_FAILED");
    let tenant = plane.operator("PATCH", &path, json!({"floor": "baseline"})).await.expect(200);
    assert_eq!(tenant["pod_security_floor"], "baseline");
    plane.send("POST", "/api/clusters", &headers, cluster("after")).await.expect(201);

    let clusters = directory::all(&plane.view().await).expect("read");
    let mut floors: Vec<_> =
        clusters.iter().map(|cluster| (cluster.name.as_str(), cluster.pod_security_floor)).collect();
    floors.sort_unstable();
    let baseline = PodSecurityLevel::Baseline;
    let privileged = PodSecurityLevel::Privileged;
    assert_eq!(floors, [("after", baseline), ("before", baseline), ("default", privileged)]);

    plane.operator("DELETE", &format!("/api/admin/tenants/{id}"), Value::Null).await.expect(200);
    assert_eq!(TenantPolicy::read(&plane.view().await, id), Ok(TenantPolicy::default()));
}
