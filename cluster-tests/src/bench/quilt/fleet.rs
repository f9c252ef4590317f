//! [`Fleet`]: simulated nodes for benchmarks. Each has a connection of its own and sends the requests that
//! `quiltd agent` sends, but it runs nothing, has no network of Pods, and opens its tunnel only on request.
//!
//! A *placement* is the name for a Pod in quiltd's own REST API, which the agent uses: one replica of a workload on a
//! node.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use reqwest::header::{ETAG, IF_NONE_MATCH};
use reqwest::{Method, Response, StatusCode};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::client::Credential;
use crate::cluster::{Cluster, text};
use crate::tenant::{Tenant, with_fields};

// These settings are those of `quiltd agent`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const PING_INTERVAL: Duration = Duration::from_secs(15);
const POLL_TIMEOUT_SECS: u64 = 300;
/// Every third heartbeat carries the resource usage of the Pods.
const MEASURED_EVERY: u64 = 3;
/// The most objects that are read in one request.
const OBJECTS_MAX: usize = 64;
/// The period within which an idle node repeats all its activity, except for the end of its long polls.
pub(super) const CYCLE: Duration = Duration::from_secs(30);
/// The pause after a request that no replica has answered.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// The number of nodes that register with one join token, which is the most that the API allows.
const TOKEN_USES: usize = 1_000;
/// The number of concurrent requests, as in the benchmark of the key-value store.
const AT_ONCE: usize = 256;
/// The number of concurrent registrations, on all replicas together.
const JOINING: usize = 96;

const TUNNEL_HEADERS: [(&str, &str); 5] = [
    ("connection", "Upgrade"),
    ("upgrade", "websocket"),
    ("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA=="),
    ("sec-websocket-version", "13"),
    ("sec-websocket-protocol", "v1.tunnel.quilt.sh"),
];

/// How nodes reach the replicas.
#[derive(Clone)]
struct Network {
    servers: Arc<[String]>,
    tls: rustls::ClientConfig,
}

impl Network {
    fn for_cluster(cluster: &Cluster) -> Result<Self> {
        let mut roots = rustls::RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(cluster.ca_pem().as_bytes()) {
            roots.add(certificate?)?;
        }

        let mut tls = crate::client::tls_client()?.with_root_certificates(roots).with_no_client_auth();
        tls.alpn_protocols = vec![b"h2".to_vec()];
        // Agents are separate processes, and none knows the TLS sessions of another.
        tls.resumption = rustls::client::Resumption::disabled();
        Ok(Self { servers: cluster.manifest().replicas.iter().map(|replica| replica.api.clone()).collect(), tls })
    }

    /// Returns a client with connections of its own.
    fn client(&self) -> Result<reqwest::Client> {
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(self.tls.clone())
            .no_proxy()
            .pool_idle_timeout(None)
            .http2_keep_alive_interval(PING_INTERVAL)
            .connect_timeout(CONNECT_TIMEOUT);
        Ok(client.build()?)
    }
}

/// One simulated node.
#[derive(Debug)]
pub struct Node {
    pub id: String,
    /// The URL path below which this node's agent routes are.
    path: String,
    token: String,
    http: reqwest::Client,
    servers: Arc<[String]>,
    /// The index of the server that answered last.
    server: AtomicUsize,
    beats: AtomicU64,
    /// The node's Pods, keyed by the ids of their objects.
    pods: Mutex<BTreeMap<String, PlacedPod>>,
}

impl Node {
    /// Sends a request to the server that answered last, and to the others in turn if it does not answer. `known` is
    /// the entity tag for a conditional request.
    async fn send(&self, method: Method, path: &str, body: Option<&Value>, known: Option<&str>) -> Result<Response> {
        let first = self.server.load(Ordering::Relaxed);
        let mut failure = anyhow!("there are no servers");
        for step in 0..self.servers.len() {
            let server = (first + step) % self.servers.len();
            let url = format!("{}{}{path}", self.servers[server], self.path);
            let mut request = self.http.request(method.clone(), url).header("x-quilt-node-token", &self.token);
            let poll_time = Duration::from_secs(if known.is_some() { POLL_TIMEOUT_SECS } else { 0 });
            request = request.timeout(REQUEST_TIMEOUT + poll_time);
            if let Some(body) = body {
                request = request.json(body);
            }
            if let Some(known) = known {
                request = request.header(IF_NONE_MATCH, known);
            }

            match request.send().await {
                Ok(response) if !response.status().is_server_error() => {
                    self.server.store(server, Ordering::Relaxed);
                    return Ok(response);
                }
                Ok(response) => failure = anyhow!("{} answers {}", self.servers[server], response.status()),
                Err(error) => failure = error.into(),
            }
        }

        Err(failure)
    }

    async fn post(&self, path: &str, body: &Value) -> Result<()> {
        let response = self.send(Method::POST, path, Some(body), None).await?;
        let status = response.status();
        let answer = response.text().await?;
        ensure!(status == StatusCode::OK, "{path}: {status}: {answer}");
        Ok(())
    }

    fn pods(&self) -> MutexGuard<'_, BTreeMap<String, PlacedPod>> {
        self.pods.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a heartbeat. It differs from the previous heartbeat only in the resource usage, as the heartbeats of
    /// `quiltd agent` do.
    pub async fn beat(&self) -> Result<()> {
        let number = self.beats.fetch_add(1, Ordering::Relaxed);
        let mut body = json!({"state": "ready"});
        if number.is_multiple_of(MEASURED_EVERY) {
            let containers = json!([{"name": "main", "cpu_nano": 1_000_000 + number, "memory_kib": 20_000 + number}]);
            let pods: Vec<_> =
                self.pods().values().map(|pod| json!({"uid": pod.uid, "containers": containers})).collect();
            body["metrics"] = json!({"window_ms": 30_000, "cpu_nano": number, "memory_kib": number, "pods": pods});
        }
        self.post("heartbeat", &body).await
    }

    /// Reports that a placement runs, is ready and has this address.
    async fn report_ready(&self, placement: &str, address: &str) -> Result<()> {
        let status = json!({"podIP": address, "podIPs": [{"ip": address}]});
        let body = json!({"state": "running", "container_id": format!("ctr-{placement}"), "pod_status": status});
        self.post(&format!("placements/{placement}/report"), &body).await
    }

    /// Reports that a placement runs.
    pub async fn report_running(&self, placement: &str) -> Result<()> {
        let body = json!({"state": "running", "container_id": format!("ctr-{placement}")});
        self.post(&format!("placements/{placement}/report"), &body).await
    }

    /// Asks for the revisions of the objects that the node needs, such as its Pods, reads those that are new, and
    /// returns the ETag of the list. If it `waits`, this is a long poll: the answer only comes when the ETag differs
    /// from `known`.
    pub async fn poll(&self, known: Option<&str>, waits: bool) -> Result<String> {
        let query = if waits { format!("?wait_secs=30&timeout_secs={POLL_TIMEOUT_SECS}") } else { String::new() };
        let response = self.send(Method::GET, &format!("revisions{query}"), None, known).await?;
        let status = response.status();
        let tag = response.headers().get(ETAG).cloned();
        let tag = tag.with_context(|| format!("a list of revisions without a tag: {status}"))?.to_str()?.to_owned();

        if status == StatusCode::NOT_MODIFIED {
            return Ok(tag);
        }

        let Revisions { is_delta, objects, removed } = response.json().await?;
        let is_held = |id: &String, listed: &Listed| {
            !is_delta && known.is_some() && (listed.pod.is_none() || self.pods().contains_key(id))
        };
        let lacking = objects.iter().filter(|(id, listed)| !is_held(id, listed)).map(|(id, _)| id.as_str());
        for ids in lacking.collect::<Vec<_>>().chunks(OBJECTS_MAX) {
            let path = format!("objects?ids={}", ids.join(","));
            self.send(Method::GET, &path, None, None).await?.error_for_status()?.bytes().await?;
        }

        let mut pods = self.pods();
        pods.retain(|id, _| is_delta && !removed.contains(id));
        pods.extend(objects.into_iter().filter_map(|(id, listed)| Some((id, listed.pod?))));
        Ok(tag)
    }
}

/// The list of a node's objects, or with `is_delta` only the changes since the list whose ETag the request had in
/// `If-None-Match`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Revisions {
    is_delta: bool,
    objects: BTreeMap<String, Listed>,
    removed: Vec<String>,
}

#[derive(Deserialize)]
struct Listed {
    pod: Option<PlacedPod>,
}

#[derive(Debug, Deserialize)]
struct PlacedPod {
    uid: String,
    placement: String,
}

/// Counts the heartbeats that the nodes send in the background.
#[derive(Debug, Default)]
pub struct Counts {
    pub beats: AtomicU64,
    /// Heartbeats that no replica has answered.
    pub failed: AtomicU64,
}

pub struct Fleet {
    /// The cluster that the nodes have joined, through all replicas.
    pub tenant: Tenant,
    pub nodes: Vec<Arc<Node>>,
    pub counts: Arc<Counts>,
    network: Network,
    beating: JoinSet<()>,
    polling: JoinSet<()>,
    /// While this is true, the nodes send no heartbeats.
    resting: watch::Sender<bool>,
}

impl Fleet {
    /// Creates a cluster without nodes. `settings` are further fields of the request.
    pub async fn new(cluster: &Cluster, settings: &Value) -> Result<Self> {
        let settings = with_fields(json!({"name": "fleet", "pod_cidr": "10.0.0.0/8"}), settings);
        Ok(Self {
            tenant: Tenant::create(cluster.tenants(&cluster.ids())?, &settings).await?,
            nodes: Vec::new(),
            counts: Arc::default(),
            network: Network::for_cluster(cluster)?,
            beating: JoinSet::new(),
            polling: JoinSet::new(),
            resting: watch::Sender::new(false),
        })
    }

    /// Registers this many more nodes, through all replicas in turn. They open their own connections later.
    pub async fn register(&mut self, count: usize) -> Result<()> {
        let mut tokens = Vec::new();
        for _ in 0..count.div_ceil(TOKEN_USES) {
            tokens.push(self.tenant.create_join_token(&json!({"max_uses": TOKEN_USES, "ttl_secs": 3_600})).await?);
        }

        let first = self.nodes.len();
        let joining = (0..count).map(|number| self.join(first + number, &tokens[number / TOKEN_USES]));
        let joined: Vec<Node> = stream::iter(joining).buffered(JOINING).try_collect().await?;
        self.nodes.extend(joined.into_iter().map(Arc::new));
        Ok(())
    }

    async fn join(&self, number: usize, token: &Credential) -> Result<Node> {
        let [_, high, middle, low] = u32::try_from(number)?.to_be_bytes();
        let body = json!({
            "name": format!("node-{number:05}"), "private_ip": format!("172.{}.{middle}.{low}", 16 + high),
            "agent_version": "1.0.0", "labels": {"zone": format!("z{}", number % 3)}, "bridge_name": "quilt0",
            "dns_port": 1053, "egress_limit_mbit": 0, "capacity": {"cpu": "32", "memory": "128Gi", "pods": "110"},
            "pod_agent": true,
        });
        let node = self.tenant.register_with(token, &body).await?;

        Ok(Node {
            path: node.path(""),
            token: text(&node.joined["node_token"]),
            id: node.id,
            http: self.network.client()?,
            servers: Arc::clone(&self.network.servers),
            server: AtomicUsize::new(number),
            beats: AtomicU64::new(number as u64),
            pods: Mutex::default(),
        })
    }

    /// Opens the tunnel of a node, and sends nothing in it. The replica closes it after a minute.
    pub async fn open_tunnel(&self, node: &Node) -> Result<reqwest::Upgraded> {
        let mut network = self.network.clone();
        network.tls.alpn_protocols.clear();
        let server = &node.servers[node.server.load(Ordering::Relaxed) % node.servers.len()];

        let request = network.client()?.get(format!("{server}{}tunnel", node.path));
        let request = TUNNEL_HEADERS.into_iter().fold(request, |request, (name, value)| request.header(name, value));
        let response = request.header("x-quilt-node-token", &node.token).send().await?;
        Ok(response.error_for_status()?.upgrade().await?)
    }

    /// Starts periodic heartbeats at this interval for all nodes that do not send any yet, spread evenly. Returns once
    /// each has sent one.
    pub async fn beat(&mut self, interval: Duration) -> Result<()> {
        let new = self.nodes[self.beating.len()..].to_vec();
        self.each(&new, |node| async move { node.beat().await }).await?;

        let count = u32::try_from(new.len())?;
        for (number, node) in (0..count).zip(new) {
            let first = Instant::now() + interval * number / count;
            self.beating.spawn(keep_beating(node, first, interval, self.resting.subscribe(), Arc::clone(&self.counts)));
        }
        Ok(())
    }

    /// Starts long polls for placements on all nodes, each with one request after the other, as `quiltd agent` does.
    /// Returns once each has its first list.
    pub async fn poll(&mut self) -> Result<()> {
        let first = stream::iter(&self.nodes).map(|node| node.poll(None, false));
        let tags: Vec<String> = first.buffered(AT_ONCE).try_collect().await?;
        for (node, tag) in self.nodes.iter().zip(tags) {
            self.polling.spawn(keep_polling(Arc::clone(node), tag));
        }
        Ok(())
    }

    /// Lets all nodes pretend to run their placements from now on: each polls, and reports new placements as ready.
    pub fn run_placements(&mut self) {
        for (number, node) in self.nodes.iter().enumerate() {
            self.polling.spawn(keep_running(Arc::clone(node), number));
        }
    }

    /// Stops the tasks that [`Fleet::poll`] and [`Fleet::run_placements`] have started.
    pub async fn stop_polling(&mut self) {
        self.polling.shutdown().await;
    }

    /// Suspends the heartbeats while `work` is measured. The work must end long before the cluster's
    /// `node_timeout_secs` have passed, after which a silent node is marked as not ready.
    pub async fn rest<T>(&mut self, work: impl AsyncFnOnce(&mut Self) -> T) -> T {
        self.resting.send_replace(true);
        let done = work(self).await;
        self.resting.send_replace(false);
        done
    }

    /// Runs `work` once for each of these nodes, with many at once.
    pub async fn each<F>(&self, nodes: &[Arc<Node>], mut work: impl FnMut(Arc<Node>) -> F) -> Result<()>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let mut running = JoinSet::new();
        for node in nodes {
            if running.len() >= AT_ONCE {
                running.join_next().await.context("a node is at work")???;
            }
            running.spawn(work(Arc::clone(node)));
        }

        while let Some(done) = running.join_next().await {
            done??;
        }
        Ok(())
    }

    /// Runs `work` for these nodes in turn for this long, with many at once. Returns how often it ran.
    pub async fn burst<F>(
        &self,
        nodes: &[Arc<Node>],
        time: Duration,
        work: impl Fn(Arc<Node>) -> F + Clone + Send + Sync + 'static,
    ) -> Result<usize>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let until = Instant::now() + time;
        let mut running = JoinSet::new();
        for first in 0..AT_ONCE.min(nodes.len()) {
            let own: Vec<Arc<Node>> = nodes.iter().skip(first).step_by(AT_ONCE).cloned().collect();
            let work = work.clone();
            running.spawn(async move {
                let mut done = 0_usize;
                for node in own.iter().cycle() {
                    if Instant::now() >= until {
                        break;
                    }
                    work(Arc::clone(node)).await?;
                    done += 1;
                }
                Ok::<usize, anyhow::Error>(done)
            });
        }

        let mut done = 0;
        while let Some(count) = running.join_next().await {
            done += count??;
        }
        Ok(done)
    }
}

/// Sends a node's heartbeats. Those that were due while heartbeats were suspended or failing are skipped.
async fn keep_beating(
    node: Arc<Node>,
    first: Instant,
    interval: Duration,
    mut resting: watch::Receiver<bool>,
    counts: Arc<Counts>,
) {
    let mut due = first;
    loop {
        tokio::time::sleep_until(due).await;
        if resting.wait_for(|resting| !*resting).await.is_err() {
            return;
        }

        while node.beat().await.is_err() {
            counts.failed.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(RETRY_AFTER).await;
        }
        counts.beats.fetch_add(1, Ordering::Relaxed);

        while due <= Instant::now() {
            due += interval;
        }
    }
}

/// Polls for a node's placements, and reports each new one as ready.
async fn keep_running(node: Arc<Node>, number: usize) {
    let mut known: Option<String> = None;
    let mut running: HashSet<String> = HashSet::new();
    loop {
        let Ok(tag) = node.poll(known.as_deref(), true).await else {
            tokio::time::sleep(RETRY_AFTER).await;
            continue;
        };

        let placements: Vec<String> = node.pods().values().map(|pod| pod.placement.clone()).collect();
        let mut is_done = true;
        for id in placements {
            if running.contains(&id) {
                continue;
            }
            let address = format!("10.{}.{}.{}", number / 250, number % 250, running.len() + 2);
            if node.report_ready(&id, &address).await.is_ok() {
                running.insert(id);
            } else {
                is_done = false;
            }
        }

        // After a failed report the ETag is dropped, so that the next poll returns the list at once.
        known = is_done.then_some(tag);
    }
}

async fn keep_polling(node: Arc<Node>, mut known: String) {
    loop {
        match node.poll(Some(&known), true).await {
            Ok(tag) => known = tag,
            Err(_) => tokio::time::sleep(RETRY_AFTER).await,
        }
    }
}
