//! Tests of the Quilt API with one in-memory replica. This file has their fixture, [`Plane`], and each module tests one
//! topic.
//!
//! There are no controllers and no scheduler. If a test needs placements (the Pods of a workload, as the Quilt API
//! shows them), [`Plane::place`] writes what the controllers and the scheduler would write.

mod admission;
mod audit;
mod bad_input;
mod budgets;
mod contract;
mod filters;
mod flow;
mod idempotency;
mod join_tokens;
mod joining;
mod keys;
mod limits;
mod manifests;
mod moves;
mod mutants;
mod network;
mod nodes;
mod objects;
mod own_tenant;
mod peering;
mod pod_tokens;
mod races;
mod refusals;
mod removal;
mod shapes;
mod tokens;
mod undelete;
mod volume_backups;
mod work;
mod workloads;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use http::{HeaderMap, Request};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use quilt_kube_api::access::authn::secret::{Secret, SecretKind, fresh_id};
use quilt_kube_api::access::limits::Settings;
use quilt_kube_api::store::{NODES, PODS, StoredObject, WORKLOADS, put};
use quilt_kube_api::write::bootstrap::{ControlPlane, control_plane};
use quilt_kube_api::{Api, ApiOptions, RootKey, Server};
use quilt_proto::leader_service::{
    Done, HeartbeatsReply, HeartbeatsRequest, NodeName, ReconcileRequest, SpreadReply, SpreadRequest,
};
use quilt_proto::{Compare, ReplicaId, Txn};
use quilt_raft::{Consistency, Replica, View};
use quilt_values::timestamp::Timestamp;
use serde_json::{Value, json};

use crate::request::observed::observe;
use crate::server::Quilt;

/// The deadline for operations that are expected to succeed.
pub(crate) const LONG: Duration = Duration::from_secs(10);

/// A response with its JSON body.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Value,
}

impl Answer {
    /// Checks the status and returns the body.
    #[track_caller]
    pub(crate) fn expect(self, status: u16) -> Value {
        assert_eq!(self.status, status, "{}", self.body);
        self.body
    }

    /// Checks status, error code, and the format of the error.
    #[track_caller]
    pub(crate) fn refused(&self, status: u16, code: &str) {
        assert_eq!(self.status, status, "{}", self.body);
        assert_eq!(self.body["error_code"].as_str(), Some(code), "{}", self.body);

        let fields = self.body.as_object().expect("object");
        let names: Vec<&str> = fields.keys().map(String::as_str).collect();
        assert_eq!(names, ["details", "error", "error_code", "hint", "request_id", "retry_after"]);
        assert!(self.body["error"].as_str().is_some_and(|text| !text.is_empty()));
        assert_eq!(self.headers["x-request-id"].to_str().ok(), self.body["request_id"].as_str());

        for (field, kinds) in [("details", "object"), ("hint", "string"), ("retry_after", "number")] {
            let kind = crate::request::fields::type_name(&self.body[field]);
            assert!(kind == kinds || kind == "null", "{field} is {kind}");
        }
    }
}

/// A control plane of one replica.
pub(crate) struct Plane {
    pub(crate) quilt: Arc<Quilt>,
    pub(crate) replica: Replica,
    /// The admin key.
    pub(crate) admin: String,
    /// The API key of the tenant `default`.
    pub(crate) key: String,
}

/// A registered node.
#[derive(Clone, Debug)]
pub(crate) struct Joined {
    pub(crate) cluster: String,
    pub(crate) id: String,
    pub(crate) token: String,
    /// The response to its registration.
    pub(crate) answer: Value,
}

impl Joined {
    pub(crate) fn path(&self, rest: &str) -> String {
        format!("/api/agent/clusters/{}/nodes/{}/{rest}", self.cluster, self.id)
    }
}

impl Plane {
    pub(crate) async fn start() -> Self {
        Self::start_on(Replica::memory(ReplicaId(1)).await).await
    }

    pub(crate) async fn start_on(replica: Replica) -> Self {
        serve_heartbeats(&replica);
        replica.serve_requests(|_: ReconcileRequest| async { Ok(Done {}) });
        // This stand-in for the scheduler says that rebalancing any workload takes two moves of Pods.
        replica.serve_requests(|_: SpreadRequest| async { Ok(SpreadReply { moves: 2 }) });

        let admin = Secret::generate(SecretKind::AdminKey);
        let tenant = Secret::generate(SecretKind::ApiKey);
        let first = ControlPlane {
            admin_key: admin.digest(),
            tenant_key: Some(tenant.digest()),
            pod_cidr: "10.244.0.0/16".into(),
            service_cidr: "10.96.0.0/12".into(),
            serving_ca_pem: "-----BEGIN CERTIFICATE-----\n".into(),
            limits: Settings::default(),
        };
        control_plane(&replica, &first, LONG).await.expect("bootstrap");
        control_plane(&replica, &first, LONG).await.expect("bootstrap again changes nothing");

        let quilt = Arc::new(Quilt::new(api(&replica)));
        Self { quilt, replica, admin: admin.plain().into(), key: tenant.plain().into() }
    }

    /// Returns another API server with the same state. Requests to the two do not share any locks.
    pub(crate) fn other(&self) -> Self {
        let quilt = Arc::new(Quilt::new(api(&self.replica)));
        Self { quilt, replica: self.replica.clone(), admin: self.admin.clone(), key: self.key.clone() }
    }

    /// Makes the API run work that takes much CPU time, such as parsing a large body, on `threads`, as a real replica
    /// does.
    pub(crate) fn with_parsers(self, threads: tokio::runtime::Handle) -> Self {
        let mut options = options();
        options.parsers = Some(threads);
        Self { quilt: Arc::new(Quilt::new(Api::new(options, self.replica.clone()))), ..self }
    }

    /// Gives each request this much time until its deadline.
    pub(crate) fn with_deadline(self, deadline: Duration) -> Self {
        let mut options = options();
        options.deadline = deadline;
        Self { quilt: Arc::new(Quilt::new(Api::new(options, self.replica.clone()))), ..self }
    }

    /// Returns the Kubernetes API with the same state.
    pub(crate) fn kubernetes(&self) -> Server {
        Server::new(api(&self.replica), Vec::new())
    }

    /// Sends a request, and checks that the request and its answer conform to the API's OpenAPI document.
    pub(crate) async fn send(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Body>,
    ) -> Answer {
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        let request = request.body(body.into()).expect("request");

        let (response, reads) = observe(Box::pin(self.quilt.serve(request))).await;
        let (parts, body) = response.into_parts();
        let bytes = body.collect().await.expect("body").to_bytes();
        let body = if bytes.is_empty() { Value::Null } else { serde_json::from_slice(&bytes).expect("JSON") };

        let answer = Answer { status: parts.status.as_u16(), headers: parts.headers, body };
        contract::check(method, path, &answer, &reads);
        answer
    }

    /// Sends a request as the tenant `default`.
    pub(crate) async fn tenant(&self, method: &str, path: &str, body: Value) -> Answer {
        self.send(method, path, &[("X-Api-Key", &self.key)], text(&body)).await
    }

    pub(crate) async fn operator(&self, method: &str, path: &str, body: Value) -> Answer {
        self.send(method, path, &[("X-Quilt-Admin-Key", &self.admin)], text(&body)).await
    }

    /// Sends a request as the agent of `node`.
    pub(crate) async fn agent(&self, node: &Joined, method: &str, rest: &str, body: Value) -> Answer {
        self.send(method, &node.path(rest), &[("X-Quilt-Node-Token", &node.token)], text(&body)).await
    }

    pub(crate) async fn cluster(&self, name: &str, pod_cidr: &str, prefix: u8) -> String {
        let body = json!({"name": name, "pod_cidr": pod_cidr, "node_cidr_prefix": prefix});
        let cluster = self.tenant("POST", "/api/clusters", body).await.expect(201);
        cluster["id"].as_str().expect("id").into()
    }

    pub(crate) async fn join_token(&self, cluster: &str, max_uses: u32) -> String {
        let path = format!("/api/clusters/{cluster}/join-tokens");
        let token = self.tenant("POST", &path, json!({"max_uses": max_uses})).await.expect(201);
        token["join_token"].as_str().expect("token").into()
    }

    pub(crate) async fn try_register(&self, cluster: &str, token: &str, body: Value) -> Answer {
        let path = format!("/api/agent/clusters/{cluster}/nodes/register");
        self.send("POST", &path, &[("X-Quilt-Join-Token", token)], text(&body)).await
    }

    pub(crate) async fn register(&self, cluster: &str, name: &str, extra: Value) -> Joined {
        let token = self.join_token(cluster, 1).await;
        let mut body = registration(name);
        body.as_object_mut().expect("object").extend(extra.as_object().cloned().unwrap_or_default());
        let answer = self.try_register(cluster, &token, body).await.expect(201);
        Joined {
            cluster: cluster.into(),
            id: answer["node"]["id"].as_str().expect("id").into(),
            token: answer["node_token"].as_str().expect("token").into(),
            answer,
        }
    }

    pub(crate) async fn ready(&self, node: &Joined) {
        self.agent(node, "POST", "heartbeat", json!({"state": "ready"})).await.expect(200);
    }

    pub(crate) async fn view(&self) -> View {
        self.replica.read(Consistency::Linearizable, LONG).await.expect("view")
    }

    /// Writes what controllers and scheduler write for every Workload of `cluster`: an entry in `status.slots` for each
    /// of the Workload's replicas, and a Pod for each entry, bound to `node`. Without a node, the Pods are
    /// unschedulable.
    pub(crate) async fn place(&self, cluster: &str, node: Option<&Joined>) {
        let view = self.view().await;
        let node = node.map(|node| NODES.by_uid(&view, cluster, &node.id).expect("read").expect("node"));
        for mut workload in WORKLOADS.list(&view, cluster, |_| true).expect("read") {
            let replicas = workload.value["spec"]["replicas"].as_u64().expect("replicas");
            let old = workload.value["status"]["slots"].as_array().cloned().unwrap_or_default();

            let mut slots = Vec::new();
            let mut ops = Vec::new();
            for index in 0..replicas {
                if let Some(slot) = old.iter().find(|slot| slot["index"] == index) {
                    slots.push(slot.clone());
                    continue;
                }

                let name = format!("{}-{}", workload.name(), &fresh_id()[..8]);
                let id = fresh_id();
                slots.push(json!({"index": index, "placementId": id, "podName": name}));
                let mut spec = json!({"containers": [{"name": "main", "image": "i"}]});
                let mut status = json!({"phase": "Pending", "conditions": [{"type": "PodScheduled", "status": "False",
                    "reason": "Unschedulable", "message": "0/0 nodes are available"}]});
                if let Some(node) = &node {
                    spec["nodeName"] = json!(node.name());
                    status = json!({"phase": "Pending", "conditions": [{"type": "PodScheduled", "status": "True"}]});
                }

                let key = PODS.key(cluster, workload.namespace(), &name).expect("key");
                let pod = json!({"metadata": {"name": name, "namespace": workload.namespace(), "uid": fresh_id(),
                    "creationTimestamp": Timestamp(self.replica.wall_ms()),
                    "annotations": {"quilt.sh/placement-id": id, "quilt.sh/replica-index": index.to_string()},
                    "ownerReferences": [{"apiVersion": "quilt.sh/v1", "kind": "Workload", "name": workload.name(),
                        "uid": workload.uid(), "controller": true}]},
                    "spec": spec, "status": status});
                ops.push(put(&key, &pod));
            }

            workload.value["status"]["slots"] = json!(slots);
            workload.value["status"]["observed_generation"] = workload.value["metadata"]["generation"].clone();
            ops.push(put(&workload.key, &workload.value));
            self.replica.propose(Txn::new(vec![], ops), LONG).await.expect("proposed");
        }
    }

    /// Creates a workload and places it on `node` while the request waits for the scheduler.
    pub(crate) async fn workload(&self, cluster: &str, body: Value, node: Option<&Joined>) -> Value {
        let path = format!("/api/clusters/{cluster}/workloads");
        self.place_during(cluster, node, self.tenant("POST", &path, body)).await.expect(201)
    }

    /// Runs a request that creates or changes a workload, and acts as the scheduler as soon as that write is visible.
    pub(crate) async fn place_during<T>(
        &self,
        cluster: &str,
        node: Option<&Joined>,
        request: impl Future<Output = T>,
    ) -> T {
        let before = self.list_workload_versions(cluster).await;
        let is_answered = AtomicBool::new(false);

        let send = async {
            let answer = request.await;
            is_answered.store(true, Ordering::Relaxed);
            answer
        };
        let schedule = async {
            // A refused request writes nothing, so its answer ends the wait too.
            while !is_answered.load(Ordering::Relaxed) && self.list_workload_versions(cluster).await.is_subset(&before)
            {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            self.place(cluster, node).await;
        };

        let (answer, ()) = tokio::join!(send, schedule);
        answer
    }

    /// Returns the uid and the generation of each Workload.
    async fn list_workload_versions(&self, cluster: &str) -> BTreeSet<(String, Option<u64>)> {
        let workloads = WORKLOADS.list(&self.view().await, cluster, |_| true).expect("read");
        let version =
            |workload: &StoredObject| (workload.uid().to_owned(), workload.value["metadata"]["generation"].as_u64());
        workloads.iter().map(version).collect()
    }

    pub(crate) async fn pods(&self, cluster: &str) -> Vec<StoredObject> {
        PODS.list(&self.view().await, cluster, |_| true).expect("read")
    }

    /// Writes an object directly into the store, without defaults, admission or validation.
    pub(crate) async fn store(&self, stored: &StoredObject) {
        self.replica.propose(Txn::new(vec![], vec![put(&stored.key, &stored.value)]), LONG).await.expect("proposed");
    }

    /// Creates an object directly in the store, without defaults, admission or validation. Returns its new uid.
    pub(crate) async fn make(
        &self,
        resource: quilt_kube_api::store::ResourceKind,
        cluster: &str,
        mut value: Value,
    ) -> String {
        let uid = fresh_id();
        value["metadata"]["uid"] = json!(uid);
        value["metadata"]["creationTimestamp"] = json!(Timestamp(self.replica.wall_ms()));

        let namespace = value["metadata"]["namespace"].as_str().unwrap_or_default().to_owned();
        let name = value["metadata"]["name"].as_str().expect("name").to_owned();
        let key = resource.key(cluster, &namespace, &name).expect("key");
        let txn = Txn::new(vec![Compare::absent(&key)], vec![put(&key, &value)]);
        self.replica.propose(txn, LONG).await.expect("proposed");
        uid
    }
}

fn options() -> ApiOptions {
    ApiOptions::new("0.1.0", RootKey::new([7; 32]))
}

fn api(replica: &Replica) -> Arc<Api> {
    Api::new(options(), replica.clone())
}

pub(crate) fn registration(name: &str) -> Value {
    json!({"name": name, "public_ip": "203.0.113.10", "private_ip": "10.0.0.10", "agent_version": "agent-build",
        "labels": {"suite": "control-plane"}, "bridge_name": "quilt0", "dns_port": 1053, "egress_limit_mbit": 1000,
        "gpu_devices": []})
}

fn text(body: &Value) -> String {
    if body.is_null() { String::new() } else { body.to_string() }
}

/// Answers the heartbeat requests that replicas send to the leader. Unlike a real leader, it never times a node out.
fn serve_heartbeats(replica: &Replica) {
    let table: Arc<Mutex<BTreeMap<(String, String), u64>>> = Arc::default();
    let clock = replica.clone();
    replica.serve_requests(move |request: HeartbeatsRequest| {
        let now = clock.wall_ms() / 1000;
        let mut table = table.lock();
        table.extend(request.beat.into_iter().map(|NodeName { cluster, node }| ((cluster, node), now)));
        let last = request.last.into_iter().map(|NodeName { cluster, node }| table.get(&(cluster, node)).copied());
        std::future::ready(Ok(HeartbeatsReply { last: last.collect() }))
    });
}
