//! Tests the audit events that requests to the Quilt API and the Kubernetes API produce.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::ConnectInfo;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, Request};
use http_body_util::BodyExt;
use quilt_kube_api::access::audit::*;
use quilt_kube_api::{Api, ApiOptions, RootKey, Server};
use serde_json::{Value, json};

use crate::tests::Plane;

/// A secret value that must never appear in an event.
const CANARY: &str = "canary-in-a-coal-mine";
const EVERYTHING: &str = "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: RequestResponse}]";

/// A server with both APIs whose audit events a test can read.
struct AuditedServer {
    plane: Plane,
    audit: Arc<Audit>,
    server: Server,
}

struct Answer {
    status: u16,
    headers: HeaderMap,
    body: Value,
}

impl AuditedServer {
    async fn start(policy: &str, mode: Mode) -> Self {
        let plane = Plane::start().await;
        let audit = Audit::new(Policy::parse(policy.as_bytes()).expect("a policy"), mode);
        let mut options = ApiOptions::new("0.1.0", RootKey::new([7; 32]));
        options.audit = Some(Arc::clone(&audit));
        let api = Api::new(options, plane.replica.clone());
        let server = Server::new(Arc::clone(&api), vec![crate::server::mount(api, None)]);
        Self { plane, audit, server }
    }

    async fn send(&self, method: &str, path: &str, headers: &[(&str, &str)], body: impl Into<String>) -> Answer {
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let peer: SocketAddr = "203.0.113.7:4711".parse().expect("an address");
        let request = request.extension(ConnectInfo(peer)).body(body.into().into()).expect("a request");

        let (parts, body) = self.server.handle(request).await.expect("an answer").into_parts();
        let body = body.collect().await.expect("a body").to_bytes();
        let body = serde_json::from_slice(&body).unwrap_or_default();
        Answer { status: parts.status.as_u16(), headers: parts.headers, body }
    }

    async fn tenant(&self, method: &str, path: &str, body: Value) -> Answer {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        self.send(method, path, &[("x-api-key", &self.plane.key)], body).await
    }

    /// Returns the events since the last call.
    fn events(&self) -> Vec<Value> {
        let next = || match self.audit.next(Duration::ZERO) {
            Next::Write(event) => Some(Value::Object(event.render())),
            Next::Idle | Next::Closed => None,
        };
        std::iter::from_fn(next).collect()
    }

    #[track_caller]
    fn event(&self) -> Value {
        let mut events = self.events();
        assert_eq!(events.len(), 1, "{events:#?}");
        events.remove(0)
    }
}

/// An event says who did what, from where, when and with what outcome. Its id is the one in the response's `Audit-ID`
/// header.
#[tokio::test]
async fn events_have_upstreams_form() {
    let policy = "apiVersion: audit.k8s.io/v1\nkind: Policy\nomitStages: [RequestReceived]\nrules: [{level: Metadata}]";
    let api = AuditedServer::start(policy, Mode::Batch).await;
    let path = "/clusters/default/api/v1/namespaces/default/configmaps/none?x=1";

    let answer = api.tenant("GET", path, Value::Null).await;
    assert_eq!(answer.status, 404);

    let mut event = api.event();
    let keys = api.plane.tenant("GET", "/api/keys", Value::Null).await.expect(200);
    for time in ["requestReceivedTimestamp", "stageTimestamp"] {
        let time = event.as_object_mut().expect("an object").remove(time).expect("a time");
        assert!(time.as_str().is_some_and(|time| time.len() == "2026-01-08T10:00:00.000000Z".len()), "{time}");
    }
    assert_eq!(
        event,
        json!({
            "kind": "Event", "apiVersion": "audit.k8s.io/v1", "level": "Metadata", "stage": "ResponseComplete",
            "auditID": answer.headers["audit-id"].to_str().expect("text"), "requestURI": path, "verb": "get",
            "user": {"username": "quilt:tenant:default", "groups": ["quilt:tenant-admins", "system:authenticated"],
                "uid": keys["keys"][0]["key_id"]},
            "sourceIPs": ["203.0.113.7"],
            "objectRef": {"resource": "configmaps", "namespace": "default", "name": "none", "apiVersion": "v1"},
            "responseStatus": {"metadata": {}, "code": 404, "status": "Failure", "reason": "NotFound",
                "message": "configmaps \"none\" not found", "details": {"name": "none", "kind": "configmaps"}},
            "annotations": {"quilt.sh/cluster": "default", "authorization.k8s.io/decision": "allow",
                "authorization.k8s.io/reason": ""},
        })
    );

    let refused = api.send("GET", "/api/v1/pods", &[("authorization", "Bearer qk_wrong")], "").await;
    let event = api.event();
    assert_eq!(refused.status, 401);
    assert_eq!(event["user"], json!({}));
    assert_eq!(event["responseStatus"]["code"], 401);

    api.send("GET", "/healthz", &[], "").await;
    assert_eq!(api.event()["user"]["username"], "system:anonymous");

    api.tenant("POST", "/api/clusters", json!({"name": ""})).await;
    let event = api.event();
    assert_eq!(event["verb"], "post");
    assert_eq!(event["user"]["username"], "quilt:tenant:default");
    assert_eq!(event["responseStatus"]["reason"], "UNPROCESSABLE_ENTITY");
    assert_eq!(event["requestObject"], Value::Null);

    api.send("GET", "/api/admin/tenants", &[("x-quilt-admin-key", &api.plane.admin)], "").await;
    assert_eq!(api.event()["user"]["username"], "quilt:admin");

    api.tenant("GET", "/api/v1/namespaces?watch=1&timeoutSeconds=1", Value::Null).await;
    let stages: Vec<Value> = api.events().into_iter().map(|event| event["stage"].clone()).collect();
    assert_eq!(stages, ["ResponseStarted", "ResponseComplete"]);
}

/// Events have the names, namespaces, decisions and errors that kube-apiserver 1.34 records for the same requests.
#[tokio::test]
async fn events_name_objects_and_decisions() {
    let policy = "apiVersion: audit.k8s.io/v1\nkind: Policy\nomitStages: [RequestReceived]\nrules:\n\
        - {level: Metadata, namespaces: [shop]}\n- {level: RequestResponse, resources: [{group: '*', resources: [pods]}]}";
    let api = AuditedServer::start(policy, Mode::Batch).await;
    let key = api.plane.tenant("POST", "/api/keys", json!({"name": "alice"})).await.expect(201);
    let viewer = api.plane.tenant("POST", "/api/keys", json!({"role": "view"})).await.expect(201);
    let send = async |key: &Value, method: &str, path: &str, body: &str| {
        let headers = [("x-api-key", key["api_key"].as_str().expect("a key")), ("user-agent", "ask/1")];
        (api.send(method, &format!("/api/v1/namespaces{path}"), &headers, body).await, api.event())
    };
    let named = |name: &str| json!({"metadata": {"name": name}}).to_string();

    assert_eq!(api.tenant("POST", "/api/v1/namespaces", json!({"metadata": {"name": "shop"}})).await.status, 201);
    let (_, created) = send(&key, "POST", "/shop/secrets", &named("db")).await;
    let reference = json!({"resource": "secrets", "namespace": "shop", "name": "db", "apiVersion": "v1"});
    assert_eq!(created["objectRef"], reference);
    assert_eq!(created["userAgent"], "ask/1");
    let user = &created["user"];
    assert_eq!(user["uid"], key["key_id"]);
    assert_eq!(user["extra"]["quilt.sh/key-name"], json!(["alice"]));

    let (_, twice) = send(&key, "POST", "/shop/secrets", &named("db")).await;
    assert_eq!(twice["responseStatus"]["message"], "secrets \"db\" already exists");

    let (_, listed) = send(&viewer, "GET", "/shop/secrets?fieldSelector=metadata.name%3Ddb", "").await;
    assert_eq!(listed["objectRef"], reference);
    assert_eq!(listed["annotations"]["authorization.k8s.io/decision"], "forbid");

    let (missing, event) = send(&viewer, "GET", "/default/pods/none", "").await;
    assert_eq!(event["responseObject"], missing.body);
    let reason = event["annotations"]["authorization.k8s.io/reason"].as_str().expect("a reason");
    assert!(reason.starts_with("RBAC: allowed by ClusterRoleBinding"), "{reason}");
    assert!(reason.ends_with("\"quilt:keys:view\""), "{reason}");

    let (_, deleted) = send(&key, "DELETE", "/shop/secrets/db", "").await;
    let status = &deleted["responseStatus"];
    assert_eq!(status["status"], "Success");
    assert_eq!(status["details"]["name"], "db");

    let (_, deleted) = send(&key, "DELETE", "/shop", "").await;
    assert_eq!(
        deleted["objectRef"],
        json!({"resource": "namespaces", "namespace": "shop", "name": "shop", "apiVersion": "v1"})
    );
}

/// Bodies are recorded as the audit policy's level says. A request's `RequestReceived` event is recorded before the
/// request is handled.
#[tokio::test]
async fn levels_decide_about_bodies() {
    let policy = "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n\
        - {level: Request, namespaces: [kube-system]}\n\
        - {level: RequestResponse, verbs: [create, get], omitManagedFields: true}\n";
    let api = AuditedServer::start(policy, Mode::Batch).await;
    let object = json!({"metadata": {"name": "a"}, "data": {"colour": "green"}});

    for (namespace, has_response) in [("kube-system", false), ("default", true)] {
        let path = format!("/api/v1/namespaces/{namespace}/configmaps");
        assert_eq!(api.tenant("POST", &path, object.clone()).await.status, 201);
        let events = api.events();
        assert_eq!(events.len(), 2, "{events:#?}");
        assert_eq!(events[0]["stage"], "RequestReceived", "{events:#?}");
        assert_eq!(events[1]["requestObject"], object);
        assert_eq!(events[1]["responseObject"]["data"]["colour"].is_string(), has_response);
        assert!(events[1]["responseObject"]["metadata"].get("managedFields").is_none());
    }

    api.tenant("GET", "/api/v1/namespaces/default/configmaps", Value::Null).await;
    assert_eq!(api.events(), Vec::<Value>::new(), "a list matches no rule");
}

/// However a Secret is written or read, and whether or not that succeeds, its value is not in the log. Nor are any keys
/// and tokens that were sent or created.
#[tokio::test]
async fn secrets_are_never_recorded() {
    let api = AuditedServer::start(EVERYTHING, Mode::Batch).await;
    let encoded = STANDARD.encode(CANARY);
    let secrets = "/api/v1/namespaces/default/secrets";
    let maps = "/api/v1/namespaces/default/configmaps";
    let one = format!("{secrets}/one");
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "one"}, "data": {"key": encoded}});
    let yaml = format!("{{apiVersion: v1, kind: Secret, metadata: {{name: two}}, stringData: {{key: {CANARY}}}}}");
    let json_patch = json!([{"op": "add", "path": "/data/more", "value": encoded}]).to_string();
    let merge = json!({"data": {"more": encoded}, "stringData": {"key": CANARY}}).to_string();
    let applied = json!({"apiVersion": "v1", "kind": "Secret", "data": {"applied": encoded}}).to_string();
    let annotated =
        json!({"metadata": {"annotations": {"kubectl.kubernetes.io/last-applied-configuration": secret.to_string()}}});

    let mut written = 0;
    for (method, path, media_type, body) in [
        ("POST", secrets, "application/json", secret.to_string()),
        ("POST", secrets, "application/json", secret.to_string()),
        ("POST", secrets, "application/yaml", yaml),
        ("POST", secrets, "application/json", json!({"metadata": {"name": "x"}, "data": {"key": CANARY}}).to_string()),
        ("POST", secrets, "application/json", json!({"metadata": {"name": "x"}, "type": [CANARY]}).to_string()),
        ("POST", &format!("{secrets}?fieldValidation=Strict"), "application/json", json!({CANARY: CANARY}).to_string()),
        ("PUT", &one, "application/json", secret.to_string()),
        ("PATCH", &one, "application/json-patch+json", json_patch),
        ("PATCH", &one, "application/merge-patch+json", merge.clone()),
        ("PATCH", &one, "application/strategic-merge-patch+json", merge),
        ("PATCH", &one, "application/merge-patch+json", annotated.to_string()),
        ("PATCH", &format!("{one}?fieldManager=m&force=true"), "application/apply-patch+yaml", applied),
        ("POST", maps, "application/json", secret.to_string()),
        ("POST", maps, "application/json", json!({"metadata": {"name": "m"}, "stringData": {"k": CANARY}}).to_string()),
        ("POST", maps, "application/json", json!({"kind": "List", "items": [{"data": {"k": CANARY}}]}).to_string()),
        ("POST", maps, "text/plain", CANARY.to_owned()),
        ("PUT", &format!("{maps}/m"), "application/json", secret.to_string()),
        ("PATCH", &format!("{maps}/m"), "application/merge-patch+json", secret.to_string()),
        ("PATCH", &format!("{maps}/m"), "application/merge-patch+json", annotated.to_string()),
        ("PATCH", &format!("{maps}/m?fieldManager=m"), "application/apply-patch+yaml", secret.to_string()),
        ("DELETE", &format!("{maps}/none"), "application/json", secret.to_string()),
        ("POST", "/api/clusters", "application/json", secret.to_string()),
        ("POST", "/api/k8s/apply", "application/json", json!({"manifests": secret.to_string()}).to_string()),
        ("GET", secrets, "", String::new()),
        ("GET", &one, "", String::new()),
        ("DELETE", &one, "", String::new()),
    ] {
        let headers = [("x-api-key", api.plane.key.as_str()), ("content-type", media_type)];
        let answer = api.send(method, path, &headers, body).await;
        written += u32::from(answer.status < 300);
    }
    assert!(written >= 10, "only {written} requests succeeded");

    let manifest = format!(
        "apiVersion: v1\nkind: Secret\nmetadata: {{name: three}}\nstringData: {{key: {CANARY}}}\n---\napiVersion: v1\n\
         kind: Secret\nmetadata: {{name: four}}\ndata: {{key: [{CANARY}]}}"
    );
    let first = manifest.split("---").next().unwrap_or_default();
    for (path, manifest) in [("apply", manifest.as_str()), ("apply", first), ("diff", first), ("validate", &manifest)] {
        let body = json!({"cluster_id": "default", "manifest": manifest});
        assert!(api.tenant("POST", &format!("/api/k8s/{path}"), body).await.status < 500);
    }

    let all = json!({"cluster_id": "default", "include_secrets": true});
    assert!(api.tenant("POST", "/api/k8s/export", all).await.body.to_string().contains(&encoded));
    let resources = api.tenant("GET", "/api/k8s/resources?cluster_id=default&include_secrets=true", Value::Null).await;
    let id = resources.body["resources"][0]["id"].as_str().expect("an object").to_owned();
    let path = format!("/api/k8s/resources/{id}?cluster_id=default&include_secrets=true");
    assert!(api.tenant("GET", &path, Value::Null).await.body.to_string().contains(&encoded));

    let admin = [("x-quilt-admin-key", api.plane.admin.as_str())];
    let mut created = vec![api.plane.key.clone(), api.plane.admin.clone(), CANARY.to_owned(), encoded];
    for (path, field) in [("", "api_key"), ("/default/keys", "api_key"), ("/default/tokens", "token")] {
        let body = json!({"name": "acme"}).to_string();
        let answer = api.send("POST", &format!("/api/admin/tenants{path}"), &admin, body).await;
        created.push(answer.body[field].as_str().unwrap_or_else(|| panic!("{path}: {}", answer.body)).to_owned());
    }

    let join = api.tenant("POST", "/api/clusters/default/join-tokens", Value::Null).await;
    created.push(join.body["join_token"].as_str().expect("a token").to_owned());
    let in_address = format!("/api/v1/pods?key={}", api.plane.key);
    api.send("GET", &in_address, &[("audit-id", api.plane.key.as_str())], "").await;
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": CANARY}});
    api.tenant("POST", "/apis/authentication.k8s.io/v1/tokenreviews", review).await;

    let events = api.events();
    assert!(events.len() > 40, "{}", events.len());
    for event in events {
        let line = event.to_string();
        let found = created.iter().find(|secret| line.contains(secret.as_str()));
        assert!(found.is_none(), "{found:?} is in {event:#}");
    }
}

/// Events are queued for the audit log. If the queue is full, further events are lost and counted. In the mode
/// `BlockingStrict`, requests other than health checks are refused while the log cannot be written.
#[tokio::test]
async fn a_failing_log_is_the_operators_choice() {
    for (mode, status) in [(Mode::Batch, 200), (Mode::Blocking, 200), (Mode::BlockingStrict, 503)] {
        let api = AuditedServer::start(EVERYTHING, mode).await;
        assert_eq!(api.audit.alarm(), None);

        api.audit.failed("no space left on device".into(), mode != Mode::BlockingStrict);
        assert!(api.audit.alarm().is_some_and(|alarm| alarm.contains("no space left on device")));
        assert_eq!(api.tenant("GET", "/api/clusters", Value::Null).await.status, status, "{mode:?}");
        assert_eq!(api.tenant("GET", "/api/v1/namespaces", Value::Null).await.status, status, "{mode:?}");
        assert_eq!(api.send("GET", "/livez", &[], "").await.status, 200);

        api.audit.written(1);
        assert_eq!(api.audit.alarm(), None);
        assert_eq!(api.tenant("GET", "/api/clusters", Value::Null).await.status, 200);
    }

    let api = AuditedServer::start(EVERYTHING, Mode::Batch).await;
    api.send("GET", "/livez", &[], "").await;
    let Next::Write(event) = api.audit.next(Duration::ZERO) else { panic!("no event") };
    for _ in 0..EVENTS_MAX + 5 {
        api.audit.record((*event).clone());
    }

    assert_eq!(api.audit.lost(), 5);
    assert!(api.audit.alarm().is_some_and(|alarm| alarm.contains("5 events are lost")));

    api.audit.close();
    assert_eq!(api.events().len(), EVENTS_MAX);
    assert!(matches!(api.audit.next(Duration::ZERO), Next::Closed));
}
