//! Tests what users may do under RBAC. The admin impersonates these users.

use http::Method;
use serde_json::{Value, json};

use crate::support::{CONFIG_MAPS, PODS, Plane, TENANT, TestResponse, config_map, pod};

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const MERGE: &str = "application/merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";

/// Sends a request as `user`, who is in group `dev`.
pub(crate) async fn by(plane: &Plane, user: &str, method: Method, path: &str, body: &Value) -> TestResponse {
    send(plane, user, method, path, "application/json", body).await
}

async fn send(plane: &Plane, user: &str, method: Method, path: &str, content_type: &str, body: &Value) -> TestResponse {
    let request = Plane::request(method, path)
        .header("impersonate-user", user)
        .header("impersonate-group", "dev")
        .header("content-type", content_type);
    let body = if body.is_null() { String::new() } else { body.to_string() };
    plane.call(request.body(body.into()).expect("a request")).await
}

pub(crate) async fn get(plane: &Plane, user: &str, path: &str) -> TestResponse {
    by(plane, user, Method::GET, path, &Value::Null).await
}

pub(crate) fn rule(verbs: &[&str], group: &str, resources: &[&str]) -> Value {
    json!({"verbs": verbs, "apiGroups": [group], "resources": resources})
}

pub(crate) async fn cluster_role(plane: &Plane, name: &str, rules: &Value) {
    let role = json!({"metadata": {"name": name}, "rules": rules});
    plane.post(&format!("{RBAC}/clusterroles"), &role).await.expect(201);
}

fn binding(name: &str, role: &str, user: &str) -> Value {
    json!({"metadata": {"name": name}, "roleRef": {"kind": "ClusterRole", "name": role, "apiGroup": "rbac.authorization.k8s.io"},
        "subjects": [{"kind": "User", "name": user, "apiGroup": "rbac.authorization.k8s.io"}]})
}

/// Binds a ClusterRole to `user`, everywhere or in one namespace.
pub(crate) async fn bind(plane: &Plane, namespace: &str, role: &str, user: &str) {
    let bindings = if namespace.is_empty() {
        format!("{RBAC}/clusterrolebindings")
    } else {
        format!("{RBAC}/namespaces/{namespace}/rolebindings")
    };
    plane.post(&bindings, &binding(&format!("{role}-{user}"), role, user)).await.expect(201);
}

/// A user gets exactly what the roles allow, from the next request on, and no longer than they allow it.
#[tokio::test]
async fn roles_decide() {
    let plane = Plane::start().await;
    plane.post(PODS, &pod("a")).await.expect(201);
    let refused = get(&plane, "jane", PODS).await.refusal(403, "Forbidden");
    assert_eq!(
        refused["message"],
        "pods is forbidden: User \"jane\" cannot list resource \"pods\" in API group \"\" in the namespace \"default\""
    );

    cluster_role(&plane, "see", &json!([rule(&["get", "list", "watch"], "", &["pods", "namespaces"])])).await;
    bind(&plane, "default", "see", "jane").await;

    get(&plane, "jane", PODS).await.expect(200);
    get(&plane, "jane", &format!("{PODS}/a")).await.expect(200);
    get(&plane, "jane", "/api/v1/namespaces/default").await.expect(200);
    for path in ["/api/v1/pods", "/api/v1/namespaces", "/api/v1/namespaces/kube-system", CONFIG_MAPS] {
        get(&plane, "jane", path).await.refusal(403, "Forbidden");
    }
    get(&plane, "jane", &format!("{PODS}/a/log")).await.refusal(403, "Forbidden");
    get(&plane, "joe", PODS).await.refusal(403, "Forbidden");
    by(&plane, "jane", Method::DELETE, &format!("{PODS}/a"), &Value::Null).await.refusal(403, "Forbidden");

    plane.delete(&format!("{RBAC}/namespaces/default/rolebindings/see-jane"), &Value::Null).await.expect(200);
    get(&plane, "jane", PODS).await.refusal(403, "Forbidden");
}

/// A user without access cannot tell existing resources from unknown resources.
#[tokio::test]
async fn unknown_resources_look_like_others() {
    let plane = Plane::start().await;
    for path in ["/apis/example.com/v1/things", "/api/v1/things", "/apis/apps/v9/deployments"] {
        get(&plane, "jane", path).await.refusal(403, "Forbidden");
        plane.get(path).await.refusal(404, "NotFound");
    }

    get(&plane, "jane", "/apis").await.expect(200);
    let refused = get(&plane, "jane", "/metrics/slis").await.refusal(403, "Forbidden");
    assert_eq!(refused["message"], "forbidden: User \"jane\" cannot get path \"/metrics/slis\"");

    cluster_role(&plane, "metrics", &json!([{"verbs": ["get"], "nonResourceURLs": ["/metrics/*"]}])).await;
    bind(&plane, "", "metrics", "jane").await;
    assert_eq!(get(&plane, "jane", "/metrics/slis").await.status, 200);
    for path in ["/metrics/unknown", "/clusters/default/metrics/unknown"] {
        get(&plane, "jane", path).await.refusal(404, "NotFound");
    }
    get(&plane, "jane", "/metrics").await.refusal(403, "Forbidden");
}

/// A role that names objects allows to list and watch them by name, which is how clients wait for one object.
#[tokio::test]
async fn objects_by_name() {
    let plane = Plane::start().await;
    for name in ["mine", "other"] {
        plane.post(CONFIG_MAPS, &config_map(name)).await.expect(201);
    }

    let mut named = rule(&["get", "list", "watch", "patch"], "", &["configmaps"]);
    named["resourceNames"] = json!(["mine"]);
    cluster_role(&plane, "mine", &json!([named])).await;
    bind(&plane, "default", "mine", "jane").await;

    let list = get(&plane, "jane", &format!("{CONFIG_MAPS}?fieldSelector=metadata.name=mine")).await.expect(200);
    assert_eq!(list["items"].as_array().map(Vec::len), Some(1));
    get(&plane, "jane", CONFIG_MAPS).await.refusal(403, "Forbidden");
    get(&plane, "jane", &format!("{CONFIG_MAPS}?fieldSelector=metadata.name=other")).await.refusal(403, "Forbidden");
    get(&plane, "jane", &format!("{CONFIG_MAPS}/other")).await.refusal(403, "Forbidden");

    // An apply that would create the object needs more than `patch`.
    plane.delete(&format!("{CONFIG_MAPS}/mine"), &Value::Null).await.expect(200);
    let wanted = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "mine"}, "data": {"a": "b"}});
    let path = format!("{CONFIG_MAPS}/mine?fieldManager=test");
    let refused = send(&plane, "jane", Method::PATCH, &path, APPLY, &wanted).await.refusal(403, "Forbidden");
    assert!(refused["message"].as_str().is_some_and(|text| text.contains("cannot create resource")), "{refused}");

    plane.post(CONFIG_MAPS, &config_map("mine")).await.expect(201);
    send(&plane, "jane", Method::PATCH, &format!("{path}&force=true"), APPLY, &wanted).await.expect(200);
}

/// A user cannot grant permissions that it does not have, however the role or the binding is written.
#[tokio::test]
async fn grants_of_others_permissions() {
    let plane = Plane::start().await;
    let roles = format!("{RBAC}/namespaces/default/roles");
    let bindings = format!("{RBAC}/namespaces/default/rolebindings");
    let writer = rule(&["create", "update", "patch", "get"], "rbac.authorization.k8s.io", &["roles", "rolebindings"]);
    cluster_role(&plane, "writer", &json!([writer, rule(&["get", "list"], "", &["pods"])])).await;
    cluster_role(&plane, "secrets", &json!([rule(&["get"], "", &["secrets"])])).await;
    bind(&plane, "default", "writer", "jane").await;

    let role =
        |name: &str, resource: &str| json!({"metadata": {"name": name}, "rules": [rule(&["get"], "", &[resource])]});

    by(&plane, "jane", Method::POST, &roles, &role("pods", "pods")).await.expect(201);
    let refused = by(&plane, "jane", Method::POST, &roles, &role("more", "secrets")).await.refusal(403, "Forbidden");
    assert_eq!(
        refused["message"],
        "roles.rbac.authorization.k8s.io \"more\" is forbidden: user \"jane\" (groups=[\"dev\" \
         \"system:authenticated\"]) is attempting to grant RBAC permissions not currently held:\n\
         {APIGroups:[\"\"], Resources:[\"secrets\"], Verbs:[\"get\"]}"
    );

    let change = json!({"rules": [rule(&["get"], "", &["secrets"])]});
    let own = format!("{roles}/pods");
    send(&plane, "jane", Method::PATCH, &own, MERGE, &change).await.refusal(403, "Forbidden");
    let mut wanted = role("pods", "secrets");
    wanted["apiVersion"] = json!("rbac.authorization.k8s.io/v1");
    wanted["kind"] = json!("Role");
    let apply = format!("{own}?fieldManager=test&force=true");
    send(&plane, "jane", Method::PATCH, &apply, APPLY, &wanted).await.refusal(403, "Forbidden");
    by(&plane, "jane", Method::PUT, &own, &role("pods", "secrets")).await.refusal(403, "Forbidden");

    by(&plane, "jane", Method::POST, &bindings, &binding("b", "secrets", "jane")).await.refusal(403, "Forbidden");
    by(&plane, "jane", Method::POST, &bindings, &binding("b", "nothing", "jane")).await.refusal(404, "NotFound");
    by(&plane, "jane", Method::POST, &bindings, &binding("b", "writer", "joe")).await.expect(201);

    // With `bind` on a role, the role's permissions are not needed. With `escalate`, no permission is needed to write a
    // role.
    let mut may_bind = rule(&["bind"], "rbac.authorization.k8s.io", &["clusterroles"]);
    may_bind["resourceNames"] = json!(["secrets"]);
    let escalate = rule(&["escalate"], "rbac.authorization.k8s.io", &["roles"]);
    cluster_role(&plane, "grants", &json!([may_bind, escalate])).await;
    bind(&plane, "default", "grants", "jane").await;
    by(&plane, "jane", Method::POST, &bindings, &binding("c", "secrets", "joe")).await.expect(201);
    by(&plane, "jane", Method::POST, &roles, &role("more", "nodes")).await.expect(201);

    let mut other = binding("c", "writer", "joe");
    other["metadata"]["resourceVersion"] = json!("");
    let refused = by(&plane, "jane", Method::PUT, &format!("{bindings}/c"), &other).await.refusal(422, "Invalid");
    assert!(refused["message"].as_str().is_some_and(|text| text.contains("cannot change roleRef")), "{refused}");
}

/// The reviews behind `kubectl auth can-i`, `can-i --list` and `whoami` work for an impersonated user.
#[tokio::test]
async fn reviews_of_other_users() {
    let plane = Plane::start().await;
    let reviews = "/apis/authorization.k8s.io/v1";
    cluster_role(&plane, "see", &json!([rule(&["get"], "", &["pods"])])).await;
    bind(&plane, "default", "see", "jane").await;

    let asked = |namespace: &str| json!({"spec": {"resourceAttributes": {"verb": "get", "resource": "pods", "namespace": namespace}}});
    let path = format!("{reviews}/selfsubjectaccessreviews");
    let allowed = by(&plane, "jane", Method::POST, &path, &asked("default")).await.expect(201);
    assert_eq!(
        allowed["status"],
        json!({"allowed": true,
            "reason": "RBAC: allowed by RoleBinding \"see-jane/default\" of ClusterRole \"see\" to User \"jane\""})
    );

    let denied = by(&plane, "jane", Method::POST, &path, &asked("kube-system")).await.expect(201);
    assert_eq!(denied["status"], json!({"allowed": false}));
    by(&plane, "jane", Method::POST, &path, &json!({"spec": {}})).await.refusal(422, "Invalid");

    let path = format!("{reviews}/subjectaccessreviews");
    by(&plane, "jane", Method::POST, &path, &asked("default")).await.refusal(403, "Forbidden");
    plane.post(&path, &asked("default")).await.refusal(422, "Invalid");
    let mut about_jane = asked("default");
    about_jane["spec"]["user"] = json!("jane");
    assert_eq!(plane.post(&path, &about_jane).await.expect(201)["status"]["allowed"], true);

    let local = format!("{reviews}/namespaces/kube-system/localsubjectaccessreviews");
    plane.post(&local, &about_jane).await.refusal(422, "Invalid");

    let path = format!("{reviews}/selfsubjectrulesreviews");
    let rules = by(&plane, "jane", Method::POST, &path, &json!({"spec": {"namespace": "default"}})).await.expect(201);
    let listed = rules["status"]["resourceRules"].as_array().expect("rules");
    assert!(listed.contains(&rule(&["get"], "", &["pods"])), "{rules}");
    assert_eq!(listed.len(), 3, "{rules}");

    let me = by(&plane, "jane", Method::POST, "/apis/authentication.k8s.io/v1/selfsubjectreviews", &json!({})).await;
    assert_eq!(
        me.expect(201)["status"]["userInfo"],
        json!({"username": "jane", "groups": ["dev", "system:authenticated"]})
    );
}

/// To impersonate, a user who is limited by roles needs the verb `impersonate`. A tenant's API key may impersonate only
/// in that tenant's own clusters.
#[tokio::test]
async fn impersonation_in_clusters_of_tenants() {
    let plane = Plane::start().await;
    let as_jane = |path: &str| {
        let request = http::Request::get(path).header("x-api-key", TENANT).header("impersonate-user", "jane");
        request.body(axum::body::Body::empty()).expect("a request")
    };

    let refused = plane.call(as_jane("/clusters/c1/api/v1/pods")).await.refusal(403, "Forbidden");
    assert!(refused["message"].as_str().is_some_and(|text| text.contains("User \"jane\" cannot list")), "{refused}");

    let refused = plane.call(as_jane("/api/v1/pods")).await.refusal(403, "Forbidden");
    assert_eq!(
        refused["message"],
        "users \"jane\" is forbidden: User \"quilt:tenant:t1\" cannot impersonate resource \"users\" in API group \"\" \
         at the cluster scope"
    );
    plane.call(as_jane("/clusters/default/api/v1/pods")).await.refusal(404, "NotFound");
}

/// `/metrics` covers all tenants. So only the roles of the built-in cluster, `default`, can grant access to it, and
/// only to users of that cluster.
#[tokio::test]
async fn only_the_built_in_cluster_grants_the_metrics() {
    let plane = Plane::start().await;
    get(&plane, "prometheus", "/metrics").await.refusal(403, "Forbidden");

    cluster_role(&plane, "metrics", &json!([{"verbs": ["get"], "nonResourceURLs": ["/metrics"]}])).await;
    bind(&plane, "", "metrics", "prometheus").await;
    let scraped = get(&plane, "prometheus", "/metrics").await;
    assert_eq!(scraped.headers["content-type"], "text/plain; version=0.0.4; charset=utf-8");
    let forbidden = "\nquiltd_authenticated_requests_total{method=\"admin key\",outcome=\"forbidden\"} 1\n";
    assert!(String::from_utf8_lossy(&scraped.bytes).contains(forbidden), "{:?}", scraped.bytes);

    let mut for_all = binding("all", "metrics", "system:authenticated");
    for_all["subjects"][0]["kind"] = json!("Group");
    plane.post(&format!("{RBAC}/clusterrolebindings"), &for_all).await.expect(201);

    for (key, path, status) in [
        (TENANT, "/metrics", 403),
        (TENANT, "/clusters/default/metrics", 404),
        (TENANT, "/clusters/c1/metrics", 404),
        ("qk_unknown", "/metrics", 401),
    ] {
        let request = http::Request::get(path).header("authorization", format!("Bearer {key}"));
        plane.call(request.body(Default::default()).expect("a request")).await.expect(status);
    }
    plane.call(http::Request::get("/metrics").body(Default::default()).expect("a request")).await.expect(401);
}

/// The roles of Kubernetes' controllers are bound to service accounts in `kube-system` in every cluster. So a user who
/// may create service accounts, as with the role `edit`, must not be able to create one with a controller's name.
#[tokio::test]
async fn an_editor_cannot_become_a_controller() {
    let plane = Plane::start().await;
    let verbs = rule(&["create"], "", &["serviceaccounts"]);
    cluster_role(&plane, "accounts", &json!([verbs])).await;
    bind(&plane, "", "accounts", "jane").await;

    let path = "/api/v1/namespaces/kube-system/serviceaccounts";
    let account = |name: &str| json!({"metadata": {"name": name}});
    let controller = account("clusterrole-aggregation-controller");

    by(&plane, "jane", Method::POST, path, &account("other")).await.expect(201);
    by(&plane, "jane", Method::POST, path, &controller).await.refusal(403, "Forbidden");
    plane.post(path, &controller).await.expect(201);
}
