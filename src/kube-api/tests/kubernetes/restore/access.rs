//! Tests that a restore, which brings objects back to an earlier or exported state, reads and writes only what its
//! caller could read and write with ordinary requests.

use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{Method, Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;

use super::*;
use crate::https_server::HttpsServer;
use crate::support::{OTHER, TENANT};

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/shop";

async fn as_ann(plane: &Plane, method: Method, path: &str, body: &Value) -> TestResponse {
    plane
        .call(
            Plane::request(method, path)
                .header("impersonate-user", "ann")
                .body(body.to_string().into())
                .expect("a request"),
        )
        .await
}

/// Allows the user `ann` these verbs on these resources in the namespace `shop`.
async fn grant(plane: &Plane, verbs: &[&str], resources: &[&str]) {
    let name = format!("r{}", plane.revision());
    let role =
        json!({"metadata": {"name": name}, "rules": [{"apiGroups": ["*"], "verbs": verbs, "resources": resources}]});
    plane.post(&format!("{RBAC}/roles"), &role).await.expect(201);
    let binding = json!({"metadata": {"name": name}, "roleRef": {"kind": "Role", "name": name}, "subjects": [{"kind": "User", "name": "ann"}]});
    plane.post(&format!("{RBAC}/rolebindings"), &binding).await.expect(201);
}

#[tokio::test]
async fn roles_decide_what_is_read_and_written() {
    let plane = Plane::defined().await;
    plane.fill_shop().await;
    let at = plane.revision();
    let maps = format!("{SHOP}/configmaps");
    plane.patch(&format!("{maps}/web"), MERGE, &json!({"data": {"a": "new"}})).await.expect(200);
    plane.post(&maps, &config_map("newer")).await.expect(201);
    for resource in ["secrets", "services"] {
        plane.remove(&format!("{SHOP}/{resource}/web")).await;
    }

    let request = json!({"at": at, "namespace": "shop", "prune": true});
    let post = async |body: &Value| as_ann(&plane, Method::POST, RESTORE, body).await;
    assert_refused(post(&request).await, 403, "cannot get resource \"namespaces\"");

    grant(&plane, &["get", "list"], &["namespaces", "configmaps", "services"]).await;
    for verb in ["delete", "update", "create"] {
        let before = plane.revision();
        assert_refused(post(&request).await, 403, &format!("cannot {verb} "));
        assert_eq!(plane.revision(), before);
        grant(&plane, &[verb], &["configmaps", "services", "secrets"]).await;
    }

    let done = report(post(&request).await.expect(200));
    assert_eq!(lines(&done), ["Delete ConfigMap newer", "Update ConfigMap web", "Create Service web"]);
    assert!(done.notes[0].contains("may not list"), "{:?}", done.notes);
    assert!(done.notes[0].contains("secrets"), "{:?}", done.notes);
    let history = plane.get("/quilt/history?resource=services").await.expect(200);
    assert!(field::text_or_empty(&history["changes"][0], &["user"]).ends_with(" as ann"), "{history}");

    let secret = json!({"at": at, "resource": "secret", "namespace": "shop", "name": "web", "dry_run": true});
    assert_refused(post(&secret).await, 403, "cannot get resource \"secrets\"");
    assert_refused(post(&json!({"at": at})).await, 403, "cannot list");
    assert_refused(post(&json!({"objects": [], "namespace": "shop"})).await, 403, "/quilt/restore");

    let export =
        as_ann(&plane, Method::GET, &format!("/quilt/export?namespace=shop&at={at}"), &Value::Null).await.expect(200);
    let kinds: Vec<&Value> = field::items(&export, &["items"]).iter().map(|item| &item["kind"]).collect();
    assert_eq!(kinds, ["Namespace", "ConfigMap", "Service"]);
}

#[tokio::test]
async fn rights_do_not_reach_into_an_earlier_namespace_of_the_name() {
    let plane = Plane::defined().await;
    let secrets = format!("{SHOP}/secrets");
    let create = async |names: &[&str]| {
        plane.post(NAMESPACES, &json!({"metadata": {"name": "shop"}})).await.expect(201);
        for name in names {
            plane.post(&secrets, &json!({"metadata": {"name": name}})).await.expect(201);
        }
        plane.revision()
    };

    let earlier = create(&["former-1", "former-2"]).await;
    let page = plane.get(&format!("{secrets}?limit=1")).await.expect(200);
    plane.remove(&secrets).await;
    plane.remove(SHOP).await;
    plane.put(&format!("{SHOP}/finalize"), &json!({"metadata": {"name": "shop"}, "spec": {}})).await.expect(200);

    let own = create(&["own"]).await;
    grant(&plane, &["*"], &["namespaces", "secrets"]).await;

    let token = field::text_or_empty(&page, &["metadata", "continue"]);
    for (path, status) in [
        (format!("{secrets}?resourceVersion={earlier}&resourceVersionMatch=Exact"), 410),
        (format!("{secrets}?limit=1&continue={token}"), 410),
        (format!("/quilt/export?namespace=shop&at={earlier}"), 404),
        ("/quilt/history?namespace=shop".to_owned(), 200),
        ("/quilt/history?namespace=shop&resource=secrets".to_owned(), 200),
    ] {
        let shown = as_ann(&plane, Method::GET, &path, &Value::Null).await.expect(status).to_string();
        assert!(!shown.contains("former"), "{path}: {shown}");
        assert_eq!(shown.contains("\"own\""), status == 200, "{path}: {shown}");
        assert!(plane.get(&path).await.expect(200).to_string().contains("former-2"), "{path}");
    }

    let path = format!("{secrets}?watch=true&timeoutSeconds=1&resourceVersion={earlier}");
    let event = as_ann(&plane, Method::GET, &path, &Value::Null).await.expect(200);
    assert_eq!(event["type"], "ERROR");
    assert_eq!(event["object"]["code"], 410);

    let request = json!({"at": earlier, "namespace": "shop", "prune": true});
    assert_refused(as_ann(&plane, Method::POST, RESTORE, &request).await, 404, "nothing to restore");

    let path = format!("{secrets}?resourceVersion={own}&resourceVersionMatch=Exact");
    as_ann(&plane, Method::GET, &path, &Value::Null).await.expect(200);
}

#[tokio::test]
async fn nobody_restores_a_permission_that_they_lost() {
    let plane = Plane::defined().await;
    plane.fill_shop().await;
    let name = format!("r{}", plane.revision());
    grant(&plane, &["get"], &["secrets"]).await;
    let request = json!({"at": plane.revision(), "resource": "rolebinding", "namespace": "shop", "name": name});

    plane.remove(&format!("{RBAC}/rolebindings/{name}")).await;
    grant(&plane, &["get", "create"], &["rolebindings"]).await;

    assert_refused(as_ann(&plane, Method::POST, RESTORE, &request).await, 403, "not currently held");
}

#[tokio::test]
async fn only_its_tenant_reaches_a_cluster() {
    let plane = Plane::defined().await;
    for (key, status) in [(TENANT, 200), (OTHER, 404), ("qk_unknown", 401)] {
        for request in [Request::get("/clusters/c1/quilt/export"), Request::post("/clusters/c1/quilt/restore")] {
            let body = json!({"at": plane.revision()}).to_string();
            plane
                .call(request.header("authorization", format!("Bearer {key}")).body(body.into()).expect("a request"))
                .await
                .expect(status);
        }
    }
}

#[tokio::test]
async fn quotas_and_pod_security_apply() {
    let plane = Plane::defined().await;
    let fixed = |value: &str| json!({"metadata": {"name": "a"}, "immutable": true, "data": {"k": value}});
    for (collection, object) in [(PODS, pod("a")), (CONFIG_MAPS, fixed("old")), (CONFIG_MAPS, config_map("b"))] {
        plane.post(collection, &object).await.expect(201);
    }

    let at = plane.revision();
    plane.remove(PODS).await;
    plane.remove(CONFIG_MAPS).await;
    plane.post(CONFIG_MAPS, &fixed("new")).await.expect(201);

    let quotas = "/api/v1/namespaces/default/resourcequotas";
    let one = json!({"configmaps": "1"});
    plane.post(quotas, &json!({"metadata": {"name": "q"}, "spec": {"hard": one}})).await.expect(201);
    plane.patch(&format!("{quotas}/q/status"), MERGE, &json!({"status": {"hard": one, "used": one}})).await.expect(200);
    let labels = json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}});
    plane.patch("/api/v1/namespaces/default", MERGE, &labels).await.expect(200);

    assert_refused(plane.post(RESTORE, &json!({"at": at, "resource": "po"})).await, 403, "violates PodSecurity");
    assert_refused(plane.post(RESTORE, &json!({"at": at, "resource": "cm"})).await, 403, "exceeded quota");

    let done = plane.restore(json!({"at": at, "resource": "cm", "name": "a"})).await;
    assert_eq!(lines(&done), ["Replace ConfigMap a: data cannot be changed back"]);
    assert_eq!(plane.get(&format!("{quotas}/q")).await.expect(200)["status"]["used"], one);
}

/// Acts as an admission webhook that annotates new objects, and refuses updates as invalid.
async fn review(request: Request<Incoming>) -> Response<Body> {
    let mut review: Value =
        serde_json::from_slice(&request.into_body().collect().await.expect("a body").to_bytes()).expect("JSON");
    let asked = review["request"].take();
    let patch = json!([{"op": "add", "path": "/metadata/annotations", "value": {"dry": asked["dryRun"].to_string()}}]);
    review["response"] = if asked["operation"] == "CREATE" {
        json!({"uid": asked["uid"], "allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(patch.to_string())})
    } else {
        json!({"uid": asked["uid"], "allowed": false, "status": {"code": 422, "message": "frozen"}})
    };
    Response::new(review.to_string().into())
}

#[tokio::test]
async fn webhooks_review_every_object() {
    let server = HttpsServer::start(review).await;
    let source = Plane::defined().await;
    let plane = server.plane().await;

    source.fill_shop().await;
    let export = source.get("/quilt/export?namespace=shop").await.expect(200);

    let configuration = json!({"metadata": {"name": "all"}, "webhooks": [{"name": "all.example.com", "sideEffects": "None",
        "clientConfig": server.client_config("/"), "admissionReviewVersions": ["v1"],
        "rules": [{"operations": ["CREATE", "UPDATE"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*"]}]}]});
    plane.post("/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations", &configuration).await.expect(201);

    let request = json!({"objects": export["items"], "namespace": "shop"});
    plane.restore(request.clone()).await;
    assert_eq!(
        plane.objects("").await.values().filter(|object| object["metadata"]["annotations"]["dry"] == "false").count(),
        6
    );

    assert_refused(plane.post(RESTORE, &json!({"objects": export["items"], "resource": "cm"})).await, 422, "frozen");
    assert!(plane.plan(&request).await.errors[0].contains("frozen"));
}
