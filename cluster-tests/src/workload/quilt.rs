//! The load of Quilt clients: they create workloads with idempotency keys and repeat requests until they get an answer,
//! update and delete them, and use join tokens for more nodes than allowed.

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

/// Attempts with one idempotency key.
const SENT: u32 = 5;
const USES: u64 = 3;
/// The lifetime of a token that outlasts the run, in seconds.
const LONG: u64 = 86_400;
/// The lifetime of a token that expires within a long run.
const SHORT: u64 = 60;
/// The uses of such a token.
const SHORT_USES: u64 = 200;
/// The number of such tokens at a time.
const LENT: usize = 3;
/// The prefix of the keys under which a stage remembers its short-lived tokens.
const TOKENS: &str = "token ";
/// Nodes that join at the start, with capacity for some of the Pods.
const FIRST_NODES: u64 = 3;
/// The longest wait for a heartbeat.
const BEAT: Duration = Duration::from_secs(10);
/// The prefix of the keys under which a stage remembers its workloads.
const WORKLOADS: &str = "workload ";
/// The prefix of the key of the workload that is never deleted.
const KEPT: &str = "kept ";
/// The key under which a stage remembers its cluster.
const CLUSTER: &str = "cluster";
/// The key under which a stage remembers the index of its workloads.
const COLLECTION: &str = "collection";

/// The cluster of a stage, with space for many nodes, which never time out.
pub(super) fn cluster(stage: &Stage) -> Value {
    json!({"name": format!("oracle-{}", stage.tag), "pod_cidr": "10.0.0.0/12", "node_cidr_prefix": 26,
        "node_timeout_secs": 3600})
}

/// Adds the collections of the cluster and watches them like Kubernetes clients.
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

/// Lets nodes join and become ready before anything else happens, and gives the first workload their space. Clients
/// update it and never delete it. Otherwise it would be luck whether any bound Pod is replaced, and the oracle checks
/// these transactions.
pub(super) async fn begin(stage: &Stage, session: &Session, rng: &mut Rng) {
    let (Some(cluster), Some(collection)) = (stage.recall(CLUSTER), stage.recall(COLLECTION)) else { return };
    let Ok(collection) = collection.parse() else { return };
    let rng = Rng::new(rng.draw());
    let mut client = ClientStep { stage, session, cluster, collection, rng };
    client.prepare_nodes().await;
    client.create().await;
    if let Some((known, id)) = stage.some(WORKLOADS, &mut client.rng) {
        stage.forget(&known);
        stage.learn(&format!("{KEPT}{}", known.trim_start_matches(WORKLOADS)), id);
    }
}

/// The path of a stage's cluster, if it has one.
pub(super) fn path(stage: &Stage) -> Option<String> {
    stage.recall(CLUSTER).map(|cluster| format!("/api/clusters/{cluster}"))
}

struct ClientStep<'a> {
    stage: &'a Stage,
    session: &'a Session,
    cluster: String,
    collection: u16,
    rng: Rng,
}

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

    async fn ask(&self, place: usize, call: Call<'_>, request: Request) -> Answer {
        let read = |body: &Value| match body["spec"].is_object() {
            true => Outcome::Object(Shape::Workload.seen(body)),
            false => Outcome::Done { uid: String::new() },
        };
        self.session.ask(&self.stage.recorder, place, call, request, read).await
    }

    /// Repeats a request with its key until it is answered. Some are sent twice at once, through two replicas.
    async fn create(&mut self) {
        let value = self.stage.value();
        let name = format!("w-{value}");
        let path = self.workloads();
        let key = format!("key-{value}");
        let body = Self::spec(&name, &value, 1 + self.rng.below(2));
        let first = self.session.any(&mut self.rng);
        let twice = self.rng.percent(25);
        for attempt in 0..SENT {
            let send = |place: usize| {
                let request =
                    Request::Create { object: self.object(&name), value: value.clone(), key: Some(key.clone()) };
                let call = Call::new(As::Tenant, Method::POST, &path).body(&body).header("idempotency-key", &key);
                self.ask(place, call, request)
            };
            let place = first + attempt as usize;
            let answers = if twice { join_all([send(place), send(place + 1)]).await } else { vec![send(place).await] };
            let made = answers.iter().find_map(|answer| match &answer.outcome {
                Outcome::Object(seen) => Some(seen.uid.clone()),
                _ => None,
            });
            if let Some(id) = made {
                self.stage.learn(&format!("{WORKLOADS}{name}"), id);
                return;
            }
            // Only a client without an answer, or one that was asked to retry, sends it again.
            let open = answers.iter().any(|answer| answer.is_unknown() || answer.refused() == Some(503));
            if !open {
                return;
            }
        }
    }

    /// The name and path of a random workload, of [`WORKLOADS`] or [`KEPT`].
    fn some(&mut self, kind: &str) -> Option<(String, String)> {
        let (known, id) = self.stage.some(kind, &mut self.rng)?;
        let name = known.trim_start_matches(kind).to_owned();
        Some((name, format!("{}/{id}", self.workloads())))
    }

    async fn get(&mut self) {
        let Some((name, mut path)) = self.some(WORKLOADS) else { return self.create().await };
        let freshness = if self.rng.percent(15) { Freshness::Any } else { Freshness::Latest };
        if freshness == Freshness::Any {
            path.push_str("?consistency=stale");
        }
        let place = self.session.any(&mut self.rng);
        let request = Request::Get { object: self.object(&name), freshness };
        self.ask(place, Call::new(As::Tenant, Method::GET, &path), request).await;
    }

    async fn put(&mut self) {
        let kind = if self.rng.percent(30) { KEPT } else { WORKLOADS };
        let Some((name, path)) = self.some(kind) else { return self.create().await };
        let value = self.stage.value();
        let body = Self::spec(&name, &value, 1 + self.rng.below(2));
        let place = self.session.any(&mut self.rng);
        let request = Request::Update { object: self.object(&name), value, expected: None };
        self.ask(place, Call::new(As::Tenant, Method::PUT, &path).body(&body), request).await;
    }

    async fn delete(&mut self) {
        let Some((name, path)) = self.some(WORKLOADS) else { return self.create().await };
        let place = self.session.any(&mut self.rng);
        let request = Request::Delete { object: self.object(&name), expected: None };
        let answer = self.ask(place, Call::new(As::Tenant, Method::DELETE, &path), request).await;
        // Other clients may still request it and must get a 404. Then the stage forgets it.
        if answer.refused() == Some(404) {
            self.stage.forget(&format!("{WORKLOADS}{name}"));
        }
    }

    /// A node joins with a token that was issued a while ago and expires soon, or has expired.
    async fn join_late(&mut self) {
        if self.stage.count(TOKENS) < LENT {
            let token = self.stage.value();
            if let Some(secret) = self.issue(&token, SHORT_USES, SHORT).await {
                self.stage.learn(&format!("{TOKENS}{token}"), secret);
            }
            return;
        }
        let Some((known, secret)) = self.stage.some(TOKENS, &mut self.rng) else { return };
        let token = known.trim_start_matches(TOKENS).to_owned();
        let place = self.session.any(&mut self.rng);
        let node = format!("n-{}", self.stage.value());
        let answer = self.register(place, token, secret, node).await;
        // Keep trying for a while after it has expired.
        if answer.refused() == Some(401) && self.rng.percent(5) {
            self.stage.forget(&known);
        }
    }

    /// Repeats the request for a token until there is an answer, and returns the secret.
    async fn issue(&mut self, token: &str, uses: u64, ttl_secs: u64) -> Option<String> {
        let path = format!("/api/clusters/{}/join-tokens", self.cluster);
        let key = format!("key-{token}");
        let body = json!({"ttl_secs": ttl_secs, "max_uses": uses});
        for _ in 0..SENT {
            let place = self.session.any(&mut self.rng);
            let call = Call::new(As::Tenant, Method::POST, &path).body(&body).header("idempotency-key", &key);
            let ends = (ttl_secs < LONG).then_some(ttl_secs);
            let answer =
                self.ask(place, call, Request::IssueToken { token: token.to_owned(), uses, ttl_secs: ends }).await;
            let secret = text(&answer.body["join_token"]);
            if !secret.is_empty() {
                return Some(secret);
            }
        }
        None
    }

    async fn register(&self, place: usize, token: String, secret: String, node: String) -> Answer {
        let path = format!("/api/agent/clusters/{}/nodes/register", self.cluster);
        let body = crate::tenant::registration(&node);
        let call = Call::new(As::Joiner(secret), Method::POST, &path).body(&body);
        self.ask(place, call, Request::Join { token, node }).await
    }

    /// More nodes join at once than a token has uses, through random replicas.
    async fn join(&mut self) {
        if self.rng.percent(60) {
            return self.join_late().await;
        }
        let uses = 1 + self.rng.below(USES);
        let token = self.stage.value();
        let Some(secret) = self.issue(&token, uses, LONG).await else { return };
        let joiners: Vec<(usize, String)> =
            (0..uses * 2 + 1).map(|number| (self.session.any(&mut self.rng), format!("n-{token}-{number}"))).collect();
        let this = &*self;
        let joining =
            joiners.into_iter().map(|(place, node)| this.register(place, token.clone(), secret.clone(), node));
        for answer in join_all(joining).await {
            if self.rng.percent(50) {
                // The result does not matter.
                self.make_ready(&answer.body, "1").await;
            }
        }
    }

    /// Joins the first nodes and waits until they are ready, but not forever, since a fault may be in force.
    async fn prepare_nodes(&mut self) {
        let tries = FIRST_NODES * u64::from(SENT);
        let token = self.stage.value();
        let Some(secret) = self.issue(&token, tries, LONG).await else { return };
        let mut ready = 0;
        for number in 0..tries {
            let place = self.session.any(&mut self.rng);
            let joined = self.register(place, token.clone(), secret.clone(), format!("n-{token}-{number}")).await;
            ready += u64::from(self.make_ready(&joined.body, "2").await);
            if ready == FIRST_NODES {
                return;
            }
        }
    }

    /// A ready node gets Pods up to its capacity. Whether the heartbeat succeeded.
    async fn make_ready(&mut self, joined: &Value, cpu: &str) -> bool {
        let id = text(&joined["node"]["id"]);
        let token = text(&joined["node_token"]);
        if id.is_empty() {
            return false;
        }
        let path = format!("/api/agent/clusters/{}/nodes/{id}/heartbeat", self.cluster);
        let body = json!({"state": "ready", "capacity": {"cpu": cpu, "memory": "512Mi", "pods": "6"}});
        let place = self.session.any(&mut self.rng);
        let call = Call::new(As::Node(token), Method::POST, &path).body(&body);
        self.session.request(place, &call).timeout(BEAT).send().await.is_ok_and(|answer| answer.status().is_success())
    }
}
