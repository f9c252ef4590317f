//! The fixture of the tests: [`Plane`], a control plane of one in-memory replica. It has the built-in cluster
//! `default`, the cluster `c1` of the tenant `t1`, and API keys for the admin, `t1` and a second tenant.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use quilt_kube_api::authn::Digest;
use quilt_kube_api::authn::credential::{admin_key_record, api_key_record};
use quilt_kube_api::directory::Cluster;
use quilt_kube_api::{Api, ApiOptions, RootKey, Server};
use quilt_objects::codec::record;
use quilt_objects::rules::system_objects::cluster_objects;
use quilt_proto::{Key, Op, ReplicaId, Txn};
use quilt_raft::{Decision, Options, Parts, Replica};
use serde_json::{Value, json};

pub(crate) const ADMIN: &str = "qa_admin";
/// The key of the tenant `t1`, which owns the cluster `c1`.
pub(crate) const TENANT: &str = "qk_tenant";
/// The key of the tenant `t2`, which owns no cluster.
pub(crate) const OTHER: &str = "qk_other";

/// A control plane that handles requests without a socket.
pub(crate) struct Plane {
    pub(crate) server: Server,
    pub(crate) replica: Replica,
}

/// A response with its whole body.
pub(crate) struct TestResponse {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Value,
    pub(crate) bytes: Bytes,
}

impl TestResponse {
    /// Asserts the status and returns the body.
    #[track_caller]
    pub(crate) fn expect(self, status: u16) -> Value {
        assert_eq!(self.status, status, "{}", String::from_utf8_lossy(&self.bytes));
        self.body
    }

    /// Asserts that the response is an error, with a `metav1.Status` that agrees with the HTTP status.
    #[track_caller]
    pub(crate) fn refusal(self, status: u16, reason: &str) -> Value {
        let body = self.expect(status);
        assert_eq!(body["kind"], "Status", "{body}");
        assert_eq!(body["apiVersion"], "v1");
        assert_eq!(body["status"], "Failure");
        assert_eq!(body["code"], status);
        assert_eq!(body["reason"], reason, "{body}");
        body
    }
}

fn cluster(id: &str, tenant: &str) -> Cluster {
    Cluster {
        id: id.into(),
        tenant_id: tenant.into(),
        name: id.into(),
        pod_cidr: "10.244.0.0/16".into(),
        node_cidr_prefix: 24,
        node_timeout_secs: 40,
        placement_grace_secs: 30,
        // Left unset, as in a cluster that an earlier release of quiltd has created.
        pod_toleration_secs: None,
        pod_security_floor: quilt_api_types::tenants::PodSecurityLevel::Privileged,
        service_cidr: "10.96.0.0/12".into(),
        load_balancer_cidr: "203.0.113.0/24".into(),
        wireguard: false,
        expiry: None,
        created_at: 0,
    }
}

fn record(resource: &str, name: &str, value: &Value) -> Op {
    let key = Key::new("", "quilt.sh", resource, "", name).expect("a key");
    Op::put(&key, value.to_string())
}

/// Returns the writes that create the roles which every user has. In production, the controllers create them in every
/// cluster.
fn default_roles(cluster: &str) -> impl Iterator<Item = Op> {
    let names = ["system:basic-user", "system:discovery", "system:service-account-issuer-discovery"];
    let roles = cluster_objects().iter().filter(move |object| names.contains(&object.name));

    roles.map(move |object| {
        let key = Key::new(cluster, object.group, object.resource, "", object.name).expect("a key");
        record::put(&key, &object.create(&json!({"name": object.name})), Bytes::new()).into()
    })
}

impl Plane {
    pub(crate) async fn start() -> Self {
        Self::start_with(ApiOptions::new("test", RootKey::new([7; 32]))).await
    }

    pub(crate) async fn start_with(options: ApiOptions) -> Self {
        Self::start_on(Replica::memory(ReplicaId(1)).await, options).await
    }

    /// Starts a control plane that stays at *feature level* 1. That replicated number decides which features the
    /// replicas may use, so no feature of a later level is activated.
    pub(crate) async fn start_at_level_1() -> Self {
        let options = Options { feature_level: 1, ..Options::new(ReplicaId(1), "memory") };
        let replica = Replica::open(options, Parts::memory(), None).await.expect("opens");
        replica.admin().initialize([(ReplicaId(1), String::new())].into()).await.expect("it has no data");
        Self::start_on(replica, ApiOptions::new("test", RootKey::new([7; 32]))).await
    }

    async fn start_on(replica: Replica, options: ApiOptions) -> Self {
        let digest = |key: &str| Digest::from_plain(key).as_str().to_owned();
        let tenant = |id: &str| json!({"id": id, "name": id, "disabled": false, "token_epoch": 0, "created_at": 0});
        let value = |cluster: Cluster| serde_json::to_value(cluster).expect("serializes");
        let directory = vec![
            record("tenants", "default", &tenant("default")),
            record("tenants", "t1", &tenant("t1")),
            record("tenants", "t2", &tenant("t2")),
            record("credentials", &digest(ADMIN), &admin_key_record("k0", 0)),
            record("credentials", &digest(TENANT), &api_key_record("t1", "k1", 0)),
            record("credentials", &digest(OTHER), &api_key_record("t2", "k2", 0)),
            record("clusters", "default", &value(cluster("default", "default"))),
            record("clusters", "c1", &value(cluster("c1", "t1"))),
        ];

        // Use three transactions, because one transaction can write either the records of one cluster, or the records
        // that belong to no cluster, such as the tenants.
        for ops in [directory, default_roles("default").collect(), default_roles("c1").collect()] {
            let decision = replica.propose(Txn::new(Vec::new(), ops), Duration::from_secs(10)).await.expect("stored");
            assert!(matches!(decision, Decision::Applied { .. }));
        }

        let api = Api::new(options, replica.clone());
        let quilt =
            quilt_kube_api::Mount { serves: |path| path.starts_with("/api/admin/"), router: axum::Router::new() };
        let plane = Self { server: Server::new(api, vec![quilt]), replica };

        for name in ["default", "kube-system"] {
            plane.post("/api/v1/namespaces", &json!({"metadata": {"name": name}})).await.expect(201);
        }

        plane
    }

    /// Disables or enables all credentials of a tenant.
    pub(crate) async fn disable_tenant(&self, id: &str, disabled: bool) {
        let tenant = json!({"id": id, "name": id, "disabled": disabled, "token_epoch": 0, "created_at": 0});
        let txn = Txn::new(Vec::new(), vec![record("tenants", id, &tenant)]);
        self.replica.propose(txn, Duration::from_secs(10)).await.expect("stored");
    }

    pub(crate) async fn send(&self, request: Request<Body>) -> Response<Body> {
        self.server.handle(request).await.expect("a response")
    }

    /// Begins a request with the admin's key.
    pub(crate) fn request(method: Method, path: &str) -> http::request::Builder {
        Request::builder().method(method).uri(path).header("authorization", format!("Bearer {ADMIN}"))
    }

    /// Sends a request and receives the whole response.
    pub(crate) async fn call(&self, request: Request<Body>) -> TestResponse {
        let (parts, body) = self.send(request).await.into_parts();
        let bytes = body.collect().await.expect("a body").to_bytes();
        assert!(parts.headers.contains_key("audit-id"), "every response has an audit id");

        let body = serde_json::from_slice(&bytes).unwrap_or(Value::Null);
        TestResponse { status: parts.status.as_u16(), headers: parts.headers, body, bytes }
    }

    pub(crate) async fn get(&self, path: &str) -> TestResponse {
        self.call(Self::request(Method::GET, path).body(Body::empty()).expect("a request")).await
    }

    pub(crate) async fn get_as(&self, path: &str, accept: &str) -> TestResponse {
        let request = Self::request(Method::GET, path).header("accept", accept);
        self.call(request.body(Body::empty()).expect("a request")).await
    }

    pub(crate) async fn post(&self, path: &str, body: &Value) -> TestResponse {
        self.with_body(Method::POST, path, "application/json", body.to_string()).await
    }

    pub(crate) async fn put(&self, path: &str, body: &Value) -> TestResponse {
        self.with_body(Method::PUT, path, "application/json", body.to_string()).await
    }

    pub(crate) async fn patch(&self, path: &str, content_type: &str, body: &Value) -> TestResponse {
        self.with_body(Method::PATCH, path, content_type, body.to_string()).await
    }

    pub(crate) async fn delete(&self, path: &str, options: &Value) -> TestResponse {
        let body = if options.is_null() { String::new() } else { options.to_string() };
        self.with_body(Method::DELETE, path, "application/json", body).await
    }

    /// Deletes an object as a client that names the media type it accepts.
    pub(crate) async fn delete_as(&self, path: &str, accept: &str) -> TestResponse {
        let request = Self::request(Method::DELETE, path).header("accept", accept);
        self.call(request.body(Body::empty()).expect("a request")).await
    }

    pub(crate) async fn with_body(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: impl Into<Body>,
    ) -> TestResponse {
        let mut request = Self::request(method, path);
        if !content_type.is_empty() {
            request = request.header("content-type", content_type);
        }
        self.call(request.body(body.into()).expect("a request")).await
    }

    pub(crate) async fn watch(&self, path: &str) -> Watch {
        let request = Self::request(Method::GET, path).body(Body::empty()).expect("a request");
        let response = self.send(request).await;
        assert_eq!(response.status(), StatusCode::OK);
        Watch::new(response)
    }
}

/// The client side of a watch, which parses the response body into events.
pub(crate) struct Watch {
    body: Body,
    buffer: Vec<u8>,
}

impl Watch {
    pub(crate) fn new(response: Response<Body>) -> Self {
        Self { body: response.into_body(), buffer: Vec::new() }
    }

    /// Returns the next event, or `None` when the stream has ended.
    pub(crate) async fn next(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return Some(serde_json::from_slice(&line).expect("a line of JSON"));
            }

            let frame = tokio::time::timeout(Duration::from_secs(20), self.body.frame());
            let frame = frame.await.expect("an event in time")?.expect("no error");
            self.buffer.extend_from_slice(&frame.into_data().expect("data"));
        }
    }

    /// Returns the type of the next event and the name of its object.
    pub(crate) async fn named(&mut self) -> (String, String) {
        let event = self.next().await.expect("an event");
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        (text(&event["type"]), text(&event["object"]["metadata"]["name"]))
    }

    /// Returns whether the stream ends without another event.
    pub(crate) async fn ends(&mut self) -> bool {
        let frame = tokio::time::timeout(Duration::from_secs(20), self.body.frame());
        self.buffer.is_empty() && frame.await.expect("an end in time").is_none()
    }

    /// Returns whether no event arrives for a short while.
    pub(crate) async fn is_silent(&mut self) -> bool {
        self.buffer.is_empty() && tokio::time::timeout(Duration::from_millis(150), self.body.frame()).await.is_err()
    }
}

pub(crate) fn config_map(name: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"a": "b"}})
}

pub(crate) fn pod(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"containers": [{"name": "main", "image": "busybox", "ports": [{"containerPort": 80}]}]}})
}

pub(crate) fn deployment(name: &str, replicas: u32) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"replicas": replicas, "selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}},
                "spec": {"containers": [{"name": "main", "image": "busybox:1"}]}}}})
}

pub(crate) const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
pub(crate) const PODS: &str = "/api/v1/namespaces/default/pods";
pub(crate) const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
