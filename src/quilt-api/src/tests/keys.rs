//! Tests API keys with a role, a cluster or an expiry: how they are created, and what they give access to on the Quilt
//! API and the Kubernetes API.

mod printed_expiry;
mod short_lived;

use axum::body::Body;
use http::Request;
use quilt_kube_api::access::authn::Digest;
use quilt_kube_api::store::{put_record, tenant_range};
use quilt_proto::{Key, Revision, Txn};
use serde_json::{Value, json};

use super::{LONG, Plane};
use crate::tenancy::admin::tenants::all;

async fn create_key(plane: &Plane, body: Value) -> String {
    let made = plane.tenant("POST", "/api/keys", body).await.expect(201);
    made["api_key"].as_str().expect("a key").to_owned()
}

/// Sends a request to the Kubernetes API of a cluster, and returns its status.
async fn kubernetes(plane: &Plane, key: &str, method: &str, path: &str, body: &Value) -> u16 {
    let request = Request::builder().method(method).uri(format!("/clusters/{path}")).header("x-api-key", key);
    let body = if body.is_null() { Body::empty() } else { Body::from(body.to_string()) };
    let answer = plane.kubernetes().handle(request.body(body).expect("a request")).await;
    answer.expect("an answer").status().as_u16()
}

/// Scripts that revoke the oldest key take the first one of the list, so the order has to be right even for keys that
/// were created in the same second.
#[tokio::test]
async fn keys_and_tenants_are_listed_in_the_order_of_their_creation() {
    let plane = Plane::start().await;
    for (path, list, id) in [
        ("/api/admin/clusters/default/token-keys", "keys", "key_id"),
        ("/api/admin/tenants/default/keys", "keys", "key_id"),
        ("/api/admin/tenants", "tenants", "tenant_id"),
    ] {
        let mut created = Vec::new();
        for n in 0..10 {
            created.push(plane.operator("POST", path, json!({"name": format!("n{n}")})).await.expect(201)[id].clone());
        }

        let answer = plane.operator("GET", path, Value::Null).await.expect(200);
        let listed: Vec<Value> = answer[list].as_array().expect("a list").iter().map(|item| item[id].clone()).collect();
        assert!(listed.ends_with(&created), "{path}: created {created:?}, listed {listed:?}");
    }
}

/// A key's role grants the same on the Quilt API and the Kubernetes API: the permissions of the ClusterRole with that
/// name. The role `view` cannot read Secrets.
#[tokio::test]
async fn roles_count_on_both_apis() {
    let plane = Plane::start().await;
    let map = |name: &str| json!({"metadata": {"name": name}});
    let binding = json!({"metadata": {"name": "all"}, "roleRef": {"apiGroup": "rbac.authorization.k8s.io",
        "kind": "ClusterRole", "name": "cluster-admin"}});
    let core = "default/api/v1/namespaces/default";
    let bindings = "default/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";

    for (role, reads_secrets, writes) in [("view", 403, 403), ("edit", 200, 201), ("admin", 200, 201)] {
        let key = create_key(&plane, json!({"name": role, "role": role})).await;
        assert_eq!(kubernetes(&plane, &key, "GET", &format!("{core}/pods"), &Value::Null).await, 200, "{role}");
        assert_eq!(kubernetes(&plane, &key, "GET", &format!("{core}/secrets"), &Value::Null).await, reads_secrets);
        assert_eq!(kubernetes(&plane, &key, "POST", &format!("{core}/configmaps"), &map(role)).await, writes, "{role}");
        assert_eq!(kubernetes(&plane, &key, "POST", bindings, &binding).await, 403, "{role} cannot grant everything");

        let headers = [("X-Api-Key", key.as_str())];
        let apply = |manifest: String| {
            let body = json!({"cluster_id": "default", "application": role, "manifest": manifest}).to_string();
            plane.send("POST", "/api/k8s/apply", &headers, body)
        };
        let harmless = apply(format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {role}-2}}}}")).await;
        assert_eq!(harmless.status, if role == "view" { 403 } else { 202 }, "{}", harmless.body);
        if role != "view" {
            assert_eq!(harmless.body["status"], "succeeded", "{}", harmless.body);
            let mut all = binding.clone();
            all["apiVersion"] = json!("rbac.authorization.k8s.io/v1");
            all["kind"] = json!("ClusterRoleBinding");
            let refused = apply(all.to_string()).await.expect(202);
            assert_eq!(refused["status"], "failed");
            assert_eq!(refused["errors"][0]["code"], "FORBIDDEN");
        }

        let secrets = "/api/k8s/resources?cluster_id=default&include_secrets=true";
        assert_eq!(plane.send("GET", secrets, &headers, "").await.status, reads_secrets, "{role}");
        let export = json!({"cluster_id": "default", "include_secrets": true}).to_string();
        assert_eq!(plane.send("POST", "/api/k8s/export", &headers, export).await.status, reads_secrets, "{role}");
    }
}

/// With a key, a client can apply one manifest that creates both a Role and a RoleBinding for it.
#[tokio::test]
async fn a_manifest_with_a_role_and_its_binding() {
    let plane = Plane::start().await;
    let key = create_key(&plane, json!({"role": "admin"})).await;
    let group = "rbac.authorization.k8s.io";
    let object =
        |kind: &str| json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": {"name": "readers"}});
    let mut role = object("Role");
    let mut binding = object("RoleBinding");
    role["rules"] = json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]);
    binding["roleRef"] = json!({"apiGroup": group, "kind": "Role", "name": "readers"});
    binding["subjects"] = json!([{"apiGroup": group, "kind": "User", "name": "jane"}]);

    let apply = async |role: &Value| {
        let manifest = format!("{role}\n---\n{binding}");
        let body = json!({"cluster_id": "default", "application": "readers", "manifest": manifest}).to_string();
        plane.send("POST", "/api/k8s/apply", &[("X-Api-Key", key.as_str())], body).await.expect(202)
    };

    let applied = apply(&role).await;
    assert_eq!(applied["status"], "succeeded", "{applied}");

    role["rules"][0]["verbs"] = json!(["*"]);
    assert_eq!(apply(&role).await["errors"][0]["code"], "FORBIDDEN", "the key has fewer permissions");
}

/// A key for one cluster does not see the others, on either API.
#[tokio::test]
async fn a_key_opens_one_cluster() {
    let plane = Plane::start().await;
    let own = plane.cluster("own", "10.42.0.0/16", 24).await;
    let key = create_key(&plane, json!({"role": "admin", "cluster_id": own})).await;
    let headers = [("X-Api-Key", key.as_str())];

    let seen = plane.send("GET", "/api/clusters", &headers, "").await.expect(200);
    assert_eq!(seen["clusters"].as_array().map(Vec::len), Some(1));
    assert_eq!(seen["clusters"][0]["id"], json!(own));

    for (cluster, status) in [(own.as_str(), 200), ("default", 404), ("none", 404)] {
        assert_eq!(plane.send("GET", &format!("/api/clusters/{cluster}/nodes"), &headers, "").await.status, status);
        let path = format!("{cluster}/api/v1/namespaces/default/pods");
        assert_eq!(kubernetes(&plane, &key, "GET", &path, &Value::Null).await, status, "{cluster}");
    }

    plane.tenant("POST", "/api/keys", json!({"cluster_id": own})).await.refused(400, "VALIDATION_FAILED");
    let absent = json!({"role": "view", "cluster_id": "none"});
    plane.tenant("POST", "/api/keys", absent).await.refused(404, "NOT_FOUND");
    plane.tenant("POST", "/api/keys", json!({"role": "root"})).await.refused(400, "VALIDATION_FAILED");
}

/// Keys are listed without their secrets. A revoked or expired key grants nothing, and a tenant manages only its own
/// keys.
#[tokio::test]
async fn keys_are_listed_and_end() {
    let plane = Plane::start().await;
    let key = create_key(&plane, json!({"name": "ci", "role": "edit", "ttl_secs": 3600})).await;

    let listed = plane.tenant("GET", "/api/keys", Value::Null).await.expect(200);
    assert!(!listed.to_string().contains(&key));
    let keys = listed["keys"].as_array().expect("a list");
    let made = keys.iter().find(|key| key["name"] == "ci").expect("the key");
    assert_eq!(made["role"], "edit");
    assert_eq!(made["cluster_id"], Value::Null);
    assert_eq!(made["expires_at"].as_u64(), made["created_at"].as_u64().map(|at| at + 3600));
    assert!(keys.iter().any(|key| key["role"] == "owner"), "the first key: {keys:?}");
    assert_eq!(plane.operator("GET", "/api/admin/tenants/default/keys", Value::Null).await.expect(200), listed);

    let acme = plane.operator("POST", "/api/admin/tenants", json!({"name": "acme"})).await.expect(201);
    let foreign = [("X-Api-Key", acme["api_key"].as_str().expect("a key"))];
    let path = format!("/api/keys/{}", made["key_id"].as_str().expect("an id"));
    plane.send("DELETE", &path, &foreign, "").await.refused(404, "NOT_FOUND");
    let headers = [("X-Api-Key", key.as_str())];
    plane.send("GET", "/api/clusters", &headers, "").await.expect(200);

    // Rewrite the key's stored record so that the key has expired, instead of waiting for an hour.
    let record = tenant_range("credentials", "", Digest::from_plain(&key).as_str()).expect("a key");
    let find = |records: Vec<(Key, Value, Revision)>| {
        records.into_iter().find(|(key, ..)| *key == record).map(|(_, value, _)| value)
    };
    let stored = find(all(&plane.view().await, "credentials").expect("read")).expect("the record");
    assert_eq!(stored["kind"], "limited", "earlier releases accept the kinds admin and tenant");
    let mut expired = stored.clone();
    expired["expires_at_cluster_ms"] = json!(0);
    plane.replica.propose(Txn::new(vec![], vec![put_record(&record, &expired)]), LONG).await.expect("written");
    plane.send("GET", "/api/clusters", &headers, "").await.refused(401, "UNAUTHORIZED");
    assert_eq!(kubernetes(&plane, &key, "GET", "default/api/v1/namespaces", &Value::Null).await, 401);

    create_key(&plane, json!({})).await;
    assert!(find(all(&plane.view().await, "credentials").expect("read")).is_none(), "expired keys are deleted");

    plane.replica.propose(Txn::new(vec![], vec![put_record(&record, &stored)]), LONG).await.expect("written");
    plane.send("GET", "/api/clusters", &headers, "").await.expect(200);
    plane.tenant("DELETE", &path, Value::Null).await.expect(200);
    plane.send("GET", "/api/clusters", &headers, "").await.refused(401, "UNAUTHORIZED");
}
