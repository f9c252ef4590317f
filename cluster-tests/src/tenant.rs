//! Clients of the Quilt API, quiltd's own REST API. [`Tenant`] acts as the owner of one cluster, and [`Node`] lets a
//! test act as the agent of a node in that cluster.
//!
//! A *workload* runs a number of copies of one command. A *placement* is one of those copies, which Kubernetes calls a
//! Pod.

use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::client::{Client, Credential};
use crate::cluster::text;

/// The owner of a cluster. It spreads its requests over the replicas, round robin.
#[derive(Debug)]
pub struct Tenant {
    clients: Vec<Client>,
    /// The number of requests so far, which selects the next client.
    turn: AtomicUsize,
    /// The id of the tenant's cluster.
    pub id: String,
}

/// A registered node, whose agent the test simulates.
#[derive(Debug)]
pub struct Node<'a> {
    tenant: &'a Tenant,
    token: String,
    pub id: String,
    /// The response to the node's registration.
    pub joined: Value,
}

/// Merges two JSON objects. A field of `more` replaces the same field of `object`.
#[must_use]
pub fn with_fields(mut object: Value, more: &Value) -> Value {
    for (name, value) in more.as_object().into_iter().flatten() {
        object[name] = value.clone();
    }
    object
}

/// Returns the smallest body with which an agent can register a node.
#[must_use]
pub fn registration(name: &str) -> Value {
    json!({"name": name, "bridge_name": "q0", "dns_port": 53, "egress_limit_mbit": 0})
}

impl Tenant {
    /// Uses a cluster that exists.
    #[must_use]
    pub fn new(clients: Vec<Client>, id: &str) -> Self {
        Self { clients, turn: AtomicUsize::new(0), id: id.to_owned() }
    }

    /// Creates a cluster. `settings` are further fields of the request.
    pub async fn create(clients: Vec<Client>, settings: &Value) -> Result<Self> {
        let mut tenant = Self::new(clients, "");
        let wanted = with_fields(json!({"name": "test", "pod_cidr": "10.42.0.0/16"}), settings);
        tenant.id = text(&tenant.next().post("/api/clusters", &wanted).await?.expect(201)?["id"]);
        Ok(tenant)
    }

    /// Returns a client of the next replica, round robin.
    pub fn next(&self) -> &Client {
        &self.clients[self.turn.fetch_add(1, Ordering::Relaxed) % self.clients.len()]
    }

    /// Returns the URL path of a resource of the cluster, such as `/nodes`.
    #[must_use]
    pub fn path(&self, rest: &str) -> String {
        format!("/api/clusters/{}{rest}", self.id)
    }

    /// Returns the URL path at which the cluster serves `path` of the Kubernetes API.
    #[must_use]
    pub fn kubernetes_path(&self, path: &str) -> String {
        format!("/clusters/{}{path}", self.id)
    }

    pub async fn get(&self, rest: &str) -> Result<Value> {
        self.next().get(&self.path(rest)).await?.expect(200).with_context(|| format!("GET {rest}"))
    }

    /// Posts to a resource of the cluster, and checks that the response has this status.
    pub async fn post(&self, rest: &str, body: &Value, status: u16) -> Result<Value> {
        self.next().post(&self.path(rest), body).await?.expect(status).with_context(|| format!("POST {rest}"))
    }

    /// Deletes a resource of the cluster, and checks that the next replica no longer finds it.
    pub async fn delete(&self, rest: &str) -> Result<()> {
        let path = self.path(rest);
        self.next().delete(&path).await?.expect(200).with_context(|| format!("DELETE {path}"))?;
        self.next().get(&path).await?.expect(404).map(drop).with_context(|| format!("GET of the deleted {path}"))
    }

    /// Lists the cluster's `nodes`, `workloads` or `placements`.
    pub async fn list(&self, what: &str) -> Result<Vec<Value>> {
        self.get(&format!("/{what}")).await?[what].as_array().cloned().with_context(|| format!("no list of {what}"))
    }

    /// Creates a workload and returns its id.
    pub async fn run(&self, name: &str, replicas: usize) -> Result<String> {
        let spec = json!({"name": name, "replicas": replicas, "command": ["x"]});
        Ok(text(&self.post("/workloads", &spec, 201).await?["id"]))
    }

    pub async fn create_join_token(&self, settings: &Value) -> Result<Credential> {
        Ok(Credential::Join(text(&self.post("/join-tokens", settings, 201).await?["join_token"])))
    }

    /// The path at which agents register.
    #[must_use]
    pub fn register_path(&self) -> String {
        format!("/api/agent/clusters/{}/nodes/register", self.id)
    }

    pub async fn register_with(&self, token: &Credential, registration: &Value) -> Result<Node<'_>> {
        let joined = self.next().with(token.clone()).post(&self.register_path(), registration).await?.expect(201)?;
        Ok(Node { tenant: self, token: text(&joined["node_token"]), id: text(&joined["node"]["id"]), joined })
    }

    /// Creates a join token, and registers a node with it.
    pub async fn register(&self, name: &str) -> Result<Node<'_>> {
        self.register_with(&self.create_join_token(&json!({})).await?, &registration(name)).await
    }
}

impl Node<'_> {
    /// Returns a client of the next replica that authenticates with the node's token.
    #[must_use]
    pub fn next(&self) -> Client {
        self.tenant.next().with(Credential::Node(self.token.clone()))
    }

    /// Returns the URL path of a route for this node's agent, such as `heartbeat`.
    #[must_use]
    pub fn path(&self, rest: &str) -> String {
        format!("/api/agent/clusters/{}/nodes/{}/{rest}", self.tenant.id, self.id)
    }

    pub async fn get(&self, rest: &str) -> Result<Value> {
        self.next().get(&self.path(rest)).await?.expect(200).with_context(|| format!("GET {rest}"))
    }

    /// Posts to a route for this node's agent, and checks that the response has this status.
    pub async fn post(&self, rest: &str, body: &Value, status: u16) -> Result<Value> {
        self.next().post(&self.path(rest), body).await?.expect(status).with_context(|| format!("POST {rest}"))
    }

    /// Sends a heartbeat that reports the node as ready.
    pub async fn beat(&self) -> Result<()> {
        self.post("heartbeat", &json!({"state": "ready"}), 200).await.map(drop)
    }

    /// Returns the ids of the placements that are assigned to this node.
    pub async fn assigned(&self) -> Result<Vec<String>> {
        let list = self.get("placements").await?;
        let entries = list["assignments"].as_array().context("a list")?;
        Ok(entries.iter().map(|entry| text(&entry["placement"]["id"])).collect())
    }

    /// Reports that a placement runs, and returns the status of the answer.
    pub async fn report(&self, placement: &str) -> Result<u16> {
        let path = self.path(&format!("placements/{placement}/report"));
        Ok(self.next().post(&path, &json!({"state": "running"})).await?.status.as_u16())
    }

    /// Returns the state of the node as its tenant sees it.
    pub async fn state(&self) -> Result<String> {
        Ok(text(&self.tenant.get(&format!("/nodes/{}", self.id)).await?["node"]["state"]))
    }
}
