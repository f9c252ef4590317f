//! The load of clients of the Quilt API, quiltd's own REST API. They create, update and delete workloads, retry with
//! idempotency keys, and use join tokens for more nodes than allowed.
//!
//! A *workload* runs a number of copies of one command, as Pods. A *step* is one action of a client. A *stage* is a
//! part of a run with its own objects and its own *history*, the record of its requests and watches.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quilt_test_support::Rng;
use reqwest::Method;
use serde_json::{Value, json};

use super::session::{Answer, As, Call, Session};
use super::shape::Shape;
use super::stage::Stage;
use crate::cluster::text;
use crate::history::{Freshness, Object, Outcome, Request, Writers};

/// How often a request is sent with one idempotency key.
const ATTEMPTS: u32 = 5;
/// The most uses of a token that too many nodes compete for.
const USES_MAX: u64 = 3;
/// The lifetime of a token that outlasts the run, in seconds.
const LONG_TTL_SECS: u64 = 86_400;
/// The lifetime of a short-lived token, which expires within a long run, in seconds.
const SHORT_TTL_SECS: u64 = 60;
/// The uses of a short-lived token.
const SHORT_USES: u64 = 200;
/// The number of short-lived tokens that a stage keeps at a time.
const SHORT_TOKENS_MAX: usize = 3;
/// The prefix of the keys under which a stage remembers its short-lived tokens.
const TOKENS: &str = "token ";
/// The number of nodes that join at the start. They have capacity for some of the Pods.
const FIRST_NODES: u64 = 3;
/// The longest wait for a heartbeat.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);
/// The prefix of the keys under which a stage remembers its workloads.
const WORKLOADS: &str = "workload ";
/// The prefix of the key under which a stage remembers the one workload that is never deleted.
const KEPT: &str = "kept ";
/// The key under which a stage remembers its cluster.
const CLUSTER: &str = "cluster";
/// The key under which a stage remembers which collection (set of watched objects) of its history has the workloads.
const COLLECTION: &str = "collection";

/// Returns the request that creates a stage's cluster. The cluster has addresses for many nodes, and a node times out
/// only after an hour without a heartbeat.
pub(super) fn cluster(stage: &Stage) -> Value {
    json!({"name": format!("oracle-{}", stage.tag), "pod_cidr": "10.0.0.0/12", "node_cidr_prefix": 26,
        "node_timeout_secs": 3600})
}

/// Adds the Workloads, Nodes and Pods of a cluster to a stage, and watches them through the cluster's Kubernetes API.
/// `made` is the response to the cluster's creation.
pub(super) fn watch(stage: &Stage, sessions: &[Session], made: &Value, rng: &mut Rng) {
    let cluster = text(&made["id"]);
    stage.learn(CLUSTER, cluster.clone());
    let virtual_api = format!("/clusters/{cluster}");

    let mut add = |path: &str, shape| {
        stage.collection(sessions, &format!("{virtual_api}{path}"), shape, Writers::Shared, &As::Tenant, rng)
    };
    let workloads = add("/apis/quilt.sh/v1/workloads", Shape::Workload);
    add("/api/v1/nodes", Shape::Node);
    add("/api/v1/pods", Shape::Pod);
    stage.learn(COLLECTION, workloads.to_string());
}

/// Lets the first nodes join and become ready, and creates a workload that runs on them. Clients update this workload
/// and never delete it. That ensures that bound Pods get replaced. Each replacement is a transaction with several
/// changes, which the consistency checker needs to see.
pub(super) async fn begin(stage: &Stage, session: &Session, rng: &mut Rng) {
    let (Some(cluster), Some(collection)) = (stage.recall(CLUSTER), stage.recall(COLLECTION)) else { return };
    let Ok(collection) = collection.parse() else { return };

    let rng = Rng::new(rng.draw());
    let mut client = ClientStep { stage, session, cluster, collection, rng };
    client.prepare_nodes().await;
    client.create().await;

    if let Some((known, id)) = stage.pick(WORKLOADS, &mut client.rng) {
        stage.forget(&known);
        stage.learn(&format!("{KEPT}{}", known.trim_start_matches(WORKLOADS)), id);
    }
}

/// Returns the path of a stage's cluster, if it has one.
pub(super) fn path(stage: &Stage) -> Option<String> {
    stage.recall(CLUSTER).map(|cluster| format!("/api/clusters/{cluster}"))
}

/// One client while it runs one step.
struct ClientStep<'a> {
    stage: &'a Stage,
    session: &'a Session,
    cluster: String,
    collection: u16,
    rng: Rng,
}

/// Runs one random step.
pub(super) async fn step(stage: &Arc<Stage>, session: &Session, rng: Rng) {
    let (Some(cluster), Some(collection)) = (stage.recall(CLUSTER), stage.recall(COLLECTION)) else { return };
    let Ok(collection) = collection.parse() else { return };
    let mut client = ClientStep { stage, session, cluster, collection, rng };
    match client.rng.below(100) {
        0..35 => client.create().await,
        35..60 => client.get().await,
        60..75 => client.put().await,
        75..93 => client.delete().await,
        _ => client.join().await,
    }
}

impl ClientStep<'_> {
    fn workloads(&self) -> String {
        format!("/api/clusters/{}/workloads", self.cluster)
    }

    fn spec(name: &str, value: &str, replicas: u64) -> Value {
        json!({"name": name, "replicas": replicas, "command": ["x"], "environment": {"value": value},
            "memory_limit_mb": 64, "cpu_limit_percent": 25})
    }

    fn object(&self, name: &str) -> Object {
        Object { collection: self.collection, name: name.to_owned() }
    }

    async fn ask(&self, replica_index: usize, call: Call<'_>, request: Request) -> Answer {
        let read = |body: &Value| {
            if body["spec"].is_object() {
                Outcome::Object(Shape::Workload.seen(body))
            } else {
                Outcome::Done { uid: String::new() }
            }
        };
        self.session.ask(&self.stage.recorder, replica_index, call, request, read).await
    }

    /// Creates a workload, and repeats the request with the same idempotency key until it is answered, at most
    /// `ATTEMPTS` times. Some requests are sent twice at once, through two replicas.
    async fn create(&mut self) {
        let value = self.stage.value();
        let name = format!("w-{value}");
        let path = self.workloads();
        let key = format!("key-{value}");
        let body = Self::spec(&name, &value, 1 + self.rng.below(2));
        let first = self.session.any(&mut self.rng);
        let twice = self.rng.percent(25);

        for attempt in 0..ATTEMPTS {
            let send = |replica_index: usize| {
                let request =
                    Request::Create { object: self.object(&name), value: value.clone(), key: Some(key.clone()) };
                let call = Call::new(As::Tenant, Method::POST, &path).body(&body).header("idempotency-key", &key);
                self.ask(replica_index, call, request)
            };
            let replica_index = first + attempt as usize;
            let answers = if twice {
                join_all([send(replica_index), send(replica_index + 1)]).await
            } else {
                vec![send(replica_index).await]
            };

            let made = answers.iter().find_map(|answer| match &answer.outcome {
                Outcome::Object(seen) => Some(seen.uid.clone()),
                _ => None,
            });
            if let Some(id) = made {
                self.stage.learn(&format!("{WORKLOADS}{name}"), id);
                return;
            }

            // A client only sends the request again if it got no answer or was asked to retry.
            let should_retry = answers.iter().any(|answer| answer.is_unknown() || answer.refused() == Some(503));
            if !should_retry {
                return;
            }
        }
    }

    /// Returns the name and the path of a random workload. `kind` is [`WORKLOADS`] or [`KEPT`].
    fn pick(&mut self, kind: &str) -> Option<(String, String)> {
        let (known, id) = self.stage.pick(kind, &mut self.rng)?;
        let name = known.trim_start_matches(kind).to_owned();
        Some((name, format!("{}/{id}", self.workloads())))
    }

    async fn get(&mut self) {
        let Some((name, mut path)) = self.pick(WORKLOADS) else { return self.create().await };
        let freshness = if self.rng.percent(15) { Freshness::Any } else { Freshness::Latest };
        if freshness == Freshness::Any {
            path.push_str("?consistency=stale");
        }

        let replica_index = self.session.any(&mut self.rng);
        let request = Request::Get { object: self.object(&name), freshness };
        self.ask(replica_index, Call::new(As::Tenant, Method::GET, &path), request).await;
    }

    async fn put(&mut self) {
        let kind = if self.rng.percent(30) { KEPT } else { WORKLOADS };
        let Some((name, path)) = self.pick(kind) else { return self.create().await };
        let value = self.stage.value();
        let body = Self::spec(&name, &value, 1 + self.rng.below(2));
        let replica_index = self.session.any(&mut self.rng);
        let request = Request::Update { object: self.object(&name), value, expected: None };
        self.ask(replica_index, Call::new(As::Tenant, Method::PUT, &path).body(&body), request).await;
    }

    async fn delete(&mut self) {
        let Some((name, path)) = self.pick(WORKLOADS) else { return self.create().await };
        let replica_index = self.session.any(&mut self.rng);
        let request = Request::Delete { object: self.object(&name), expected: None };
        let answer = self.ask(replica_index, Call::new(As::Tenant, Method::DELETE, &path), request).await;
        // The stage remembers a deleted workload until a deletion gets 404, so that other clients still request it for
        // a while.
        if answer.refused() == Some(404) {
            self.stage.forget(&format!("{WORKLOADS}{name}"));
        }
    }

    /// Lets a node join with a short-lived token, which may have expired. Issues such a token instead if the stage has
    /// too few.
    async fn join_late(&mut self) {
        if self.stage.count(TOKENS) < SHORT_TOKENS_MAX {
            let token = self.stage.value();
            if let Some(secret) = self.issue(&token, SHORT_USES, SHORT_TTL_SECS).await {
                self.stage.learn(&format!("{TOKENS}{token}"), secret);
            }
            return;
        }

        let Some((known, secret)) = self.stage.pick(TOKENS, &mut self.rng) else { return };
        let token = known.trim_start_matches(TOKENS).to_owned();
        let replica_index = self.session.any(&mut self.rng);
        let node = format!("n-{}", self.stage.value());
        let answer = self.register(replica_index, token, secret, node).await;

        // Clients keep using a token for a while after it has expired.
        if answer.refused() == Some(401) && self.rng.percent(5) {
            self.stage.forget(&known);
        }
    }

    /// Creates a join token, with retries, and returns its secret. `token` is its name in the history.
    async fn issue(&mut self, token: &str, uses: u64, ttl_secs: u64) -> Option<String> {
        let path = format!("/api/clusters/{}/join-tokens", self.cluster);
        let key = format!("key-{token}");
        let body = json!({"ttl_secs": ttl_secs, "max_uses": uses});

        for _ in 0..ATTEMPTS {
            let replica_index = self.session.any(&mut self.rng);
            let call = Call::new(As::Tenant, Method::POST, &path).body(&body).header("idempotency-key", &key);
            let lifetime = (ttl_secs < LONG_TTL_SECS).then_some(ttl_secs);
            let answer = self
                .ask(replica_index, call, Request::IssueToken { token: token.to_owned(), uses, ttl_secs: lifetime })
                .await;
            let secret = text(&answer.body["join_token"]);
            if !secret.is_empty() {
                return Some(secret);
            }
        }

        None
    }

    async fn register(&self, replica_index: usize, token: String, secret: String, node: String) -> Answer {
        let path = format!("/api/agent/clusters/{}/nodes/register", self.cluster);
        let body = crate::tenant::registration(&node);
        let call = Call::new(As::Joiner(secret), Method::POST, &path).body(&body);
        self.ask(replica_index, call, Request::Join { token, node }).await
    }

    /// Either runs `join_late`, or issues a token and lets more nodes try to join at once than it has uses, through
    /// random replicas.
    async fn join(&mut self) {
        if self.rng.percent(60) {
            return self.join_late().await;
        }

        let uses = 1 + self.rng.below(USES_MAX);
        let token = self.stage.value();
        let Some(secret) = self.issue(&token, uses, LONG_TTL_SECS).await else { return };

        let joiners: Vec<(usize, String)> =
            (0..uses * 2 + 1).map(|number| (self.session.any(&mut self.rng), format!("n-{token}-{number}"))).collect();
        let this = &*self;
        let joining = joiners
            .into_iter()
            .map(|(replica_index, node)| this.register(replica_index, token.clone(), secret.clone(), node));

        for answer in join_all(joining).await {
            if self.rng.percent(50) {
                // It does not matter whether the node becomes ready.
                self.make_ready(&answer.body, "1").await;
            }
        }
    }

    /// Joins the first nodes and waits until they are ready, but not forever, since a fault may be in force.
    async fn prepare_nodes(&mut self) {
        let tries = FIRST_NODES * u64::from(ATTEMPTS);
        let token = self.stage.value();
        let Some(secret) = self.issue(&token, tries, LONG_TTL_SECS).await else { return };

        let mut ready = 0;
        for number in 0..tries {
            let replica_index = self.session.any(&mut self.rng);
            let joined =
                self.register(replica_index, token.clone(), secret.clone(), format!("n-{token}-{number}")).await;
            if self.make_ready(&joined.body, "2").await {
                ready += 1;
            }
            if ready == FIRST_NODES {
                return;
            }
        }
    }

    /// Sends a heartbeat that makes a node ready, so that it gets Pods up to its capacity. Returns whether that
    /// succeeded.
    async fn make_ready(&mut self, joined: &Value, cpu: &str) -> bool {
        let id = text(&joined["node"]["id"]);
        let token = text(&joined["node_token"]);
        if id.is_empty() {
            return false;
        }

        let path = format!("/api/agent/clusters/{}/nodes/{id}/heartbeat", self.cluster);
        let body = json!({"state": "ready", "capacity": {"cpu": cpu, "memory": "512Mi", "pods": "6"}});
        let replica_index = self.session.any(&mut self.rng);
        let call = Call::new(As::Node(token), Method::POST, &path).body(&body);
        self.session
            .request(replica_index, &call)
            .timeout(HEARTBEAT_TIMEOUT)
            .send()
            .await
            .is_ok_and(|answer| answer.status().is_success())
    }
}
