//! [`Side`]: the three replicas of one build in the benchmark of the Quilt API, and all steps that are measured on
//! them.
//!
//! The *Quilt API* is quiltd's own REST API. In it, a *workload* is a number of copies of one command, and a
//! *placement* is one of those copies, which Kubernetes calls a Pod. A *manifest* is a set of Kubernetes objects that
//! one request applies. A *row* is one measured quantity in the table of results.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use reqwest::Method;
use serde_json::{Value as Json, json};
use tokio::task::JoinSet;

use super::availability::{Availability, tenant};
use super::fleet::{CYCLE, Fleet, Node};
use super::quiet::cpu_us;
use super::{Plan, Value};
use crate::bench::client::Freshness;
use crate::bench::servers::Servers;
use crate::bench::usage;
use crate::client::{CONFIG_MAPS, Client, Reply};
use crate::cluster::items;

/// One in this many nodes is measured before the others join, to show what depends on the size of the cluster.
const FIRST_SHARE: usize = 10;
const HEARTBEAT: Duration = Duration::from_secs(10);
/// How long a request is repeated to measure its cost.
const BURST: Duration = Duration::from_secs(6);
/// The number of clients of linearizable reads, as in the benchmark of the key-value store.
const READERS: usize = 256;
/// The number of keys that they read.
const KEYS: usize = 1_000;
/// The number of objects that are created one by one.
const CREATES: usize = 2_000;
/// The number of documents in a manifest.
const DOCUMENTS: usize = 200;
/// The number of manifests that are applied.
const MANIFESTS: usize = 10;
/// The number of concurrent requests of the tenant.
const AT_ONCE: usize = 32;
/// The number of placements of one workload.
const REPLICAS: usize = 100;
/// The longest time until all placements have a node.
const PLACING: Duration = Duration::from_secs(3_600);
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A pause before the servers are measured while nothing changes.
const REST: Duration = Duration::from_secs(5);
/// The rows that need all nodes and their placements.
const WITH_PLACEMENTS: [&str; 9] = [
    "placement-cpu",
    "report-cpu",
    "poll-cpu",
    "first-list-cpu",
    "steady-cpu-polling",
    "leader-memory-polling",
    "follower-memory-polling",
    "nodes-not-ready",
    "placements-moved",
];
/// The default time without a heartbeat after which a node is not ready.
const SILENCE: Duration = Duration::from_secs(40);
/// How long to wait after the leader is killed: [`SILENCE`], the 30 seconds after which placements leave a node that is
/// not ready, and a margin.
const AFTER_KILL: Duration = Duration::from_secs(SILENCE.as_secs() + 30 + 15);

pub(super) struct Side<'a> {
    plan: &'a Plan,
    servers: Servers,
    fleet: Fleet,
    values: &'a mut Vec<Value>,
    say: &'a mut dyn FnMut(&str),
}

fn per(total: f64, times: usize) -> f64 {
    total / times.max(1) as f64
}

fn megabytes(kib: u64) -> f64 {
    kib as f64 * 1_024.0 / 1e6
}

impl<'a> Side<'a> {
    pub(super) async fn start(
        plan: &'a Plan,
        program: Option<&Path>,
        values: &'a mut Vec<Value>,
        say: &'a mut dyn FnMut(&str),
    ) -> Result<Self> {
        say("starting three replicas");
        let servers = Servers::quiltd(program, &plan.under).await?;
        servers.settled().await?;
        // The long timeout keeps nodes ready while their heartbeats are suspended for a measurement.
        let fleet = Fleet::new(servers.cluster()?, &json!({"node_timeout_secs": 3_600})).await?;
        Ok(Self { plan, servers, fleet, values, say })
    }

    pub(super) fn passed(self) {
        self.servers.passed();
    }

    /// Runs all steps that the requested rows need.
    pub(super) async fn measure(&mut self) -> Result<()> {
        if self.plan.selection.wants(&["read-cpu", "heartbeat-cpu"]) {
            self.measure_reads().await?;
        }
        if self.plan.selection.wants(&["configmap-create-cpu", "registration-cpu"]) {
            self.measure_creates().await?;
        }
        if self.plan.selection.wants(&["apply-cpu", "manifest-cpu"]) {
            self.measure_manifests().await?;
        }

        let needs_placements = self.plan.selection.wants(&WITH_PLACEMENTS);
        if !needs_placements && !self.plan.selection.wants(&["registration-cpu", "heartbeat-cpu"]) {
            return Ok(());
        }

        let first = self.plan.nodes.div_ceil(FIRST_SHARE);
        self.join(first).await?;
        self.measure_heartbeats(first).await?;
        self.join(self.plan.nodes - first).await?;
        if needs_placements {
            self.measure_placements().await?;
        }
        self.measure_heartbeats(first).await?;

        if needs_placements {
            self.measure_polls(first).await?;
            self.measure_steady_state("").await?;
            let ((), cpu) = cpu_us(&self.servers.pids(), self.fleet.poll()).await?;
            self.add_value("first-list-cpu", "us", per(cpu, self.fleet.nodes.len()));
            self.measure_steady_state("-polling").await?;
            self.kill_the_leader().await?;
        }

        Ok(())
    }

    fn add_value(&mut self, row: &str, unit: &'static str, value: f64) {
        (self.say)(&format!("  {row}: {value:.1} {unit}"));
        self.values.push(Value { row: row.to_owned(), unit, value });
    }

    fn tenants(&self) -> Result<Vec<Client>> {
        let cluster = self.servers.cluster()?;
        cluster.ids().into_iter().map(|id| tenant(cluster, id)).collect()
    }

    /// Measures linearizable reads of the key-value service.
    async fn measure_reads(&mut self) -> Result<()> {
        let dial = self.servers.dial()?;
        let mut clients = Vec::new();
        for number in 0..READERS.div_ceil(10) {
            clients.push(dial.connect(number).await?);
        }

        let key = |number: usize| format!("bench/{}", number % KEYS);
        for number in 0..KEYS {
            clients[0].put(key(number), vec![b'x'; 256].into()).await?;
        }

        let reading = async {
            let until = Instant::now() + BURST;
            let mut readers = JoinSet::new();
            for number in 0..READERS {
                let mut client = clients[number % clients.len()].clone();
                readers.spawn(async move {
                    let mut done = 0;
                    while Instant::now() < until {
                        client.get(key(number + 7 * done), Freshness::Linear).await?;
                        done += 1;
                    }
                    Ok::<usize, anyhow::Error>(done)
                });
            }
            readers.join_all().await.into_iter().sum::<Result<usize>>()
        };

        let (done, cpu) = cpu_us(&self.servers.pids(), reading).await?;
        self.add_value("read-cpu", "us", per(cpu, done));
        Ok(())
    }

    /// Sends `count` requests through all replicas, many at once. `request` builds each from its number.
    async fn send_all(
        &self,
        count: usize,
        request: impl Fn(&Client, usize) -> reqwest::RequestBuilder,
    ) -> Result<Vec<Reply>> {
        let clients = self.tenants()?;
        let mut running = JoinSet::new();
        let mut replies = Vec::with_capacity(count);
        for number in 0..count {
            if running.len() >= AT_ONCE {
                replies.push(running.join_next().await.context("a request is on its way")???);
            }
            let client = clients[number % clients.len()].clone();
            let request = request(&client, number);
            running.spawn(async move { client.send(request).await });
        }

        while let Some(reply) = running.join_next().await {
            replies.push(reply??);
        }
        Ok(replies)
    }

    /// Measures the creation of `ConfigMaps`, each with a POST.
    async fn measure_creates(&mut self) -> Result<()> {
        let path = self.fleet.tenant.kubernetes_path(CONFIG_MAPS);
        let creating = async {
            let replies = self.send_all(CREATES, |client, number| {
                client.request(Method::POST, &path).json(&config_map(&format!("created-{number}")))
            });
            let created = replies.await?.iter().filter(|reply| reply.status == 201).count();
            ensure!(created == CREATES, "only {created} of {CREATES} objects were created");
            Ok(())
        };

        let ((), cpu) = cpu_us(&self.servers.pids(), creating).await?;
        self.add_value("configmap-create-cpu", "us", per(cpu, CREATES));
        Ok(())
    }

    /// Measures the creation of the same objects with server-side apply, one by one and in manifests.
    async fn measure_manifests(&mut self) -> Result<()> {
        let path = self.fleet.tenant.kubernetes_path(CONFIG_MAPS);
        let count = DOCUMENTS * MANIFESTS;
        let applying = async {
            let replies = self.send_all(count, |client, number| {
                let name = format!("applied-{number}");
                let request = client.request(Method::PATCH, &format!("{path}/{name}?fieldManager=bench&force=true"));
                request.header("content-type", "application/apply-patch+yaml").json(&config_map(&name))
            });
            let applied = replies.await?.iter().filter(|reply| reply.status == 201).count();
            ensure!(applied == count, "only {applied} of {count} objects were applied");
            Ok(())
        };

        let ((), cpu) = cpu_us(&self.servers.pids(), applying).await?;
        self.add_value("apply-cpu", "us", per(cpu, count));

        let cluster = self.fleet.tenant.id.clone();
        let client = self.tenants()?.swap_remove(0);
        let manifest = |number: usize| {
            let documents = (0..DOCUMENTS).map(|document| config_map(&format!("m{number}-{document}")).to_string());
            json!({"cluster_id": cluster, "manifest": documents.collect::<Vec<_>>().join("\n---\n")})
        };

        let probe = client.post("/api/k8s/validate", &manifest(0)).await?;
        if probe.status == 404 {
            (self.say)("  this build has no routes for manifests");
            return Ok(());
        }

        let applying = async {
            for number in 0..MANIFESTS {
                let answer = client.post("/api/k8s/apply", &manifest(number)).await?.expect(202)?;
                let created = &answer["summary"]["created"];
                ensure!(answer["status"] == "succeeded" && *created == DOCUMENTS, "{}", answer["errors"]);
            }
            Ok(())
        };

        let ((), cpu) = cpu_us(&self.servers.pids(), applying).await?;
        self.add_value(&format!("manifest-cpu/{DOCUMENTS}"), "us", per(cpu, MANIFESTS));
        Ok(())
    }

    /// Registers this many more nodes, measures that, and starts their heartbeats.
    async fn join(&mut self, count: usize) -> Result<()> {
        if count == 0 {
            return Ok(());
        }

        (self.say)(&format!("registering {count} nodes"));
        let pids = self.servers.pids();

        // Only the last registrations are measured, while heartbeats are suspended.
        let measured = count.min(1_000);
        self.fleet.register(count - measured).await?;
        self.fleet.beat(HEARTBEAT).await?;
        let ((), cpu) = self.fleet.rest(async |fleet| cpu_us(&pids, fleet.register(measured)).await).await?;
        self.fleet.beat(HEARTBEAT).await?;

        let row = format!("registration-cpu/{}n", self.fleet.nodes.len());
        self.add_value(&row, "us", per(cpu, measured));
        Ok(())
    }

    /// Measures heartbeats that report no change. Only the `first` nodes send them, however many nodes have joined.
    async fn measure_heartbeats(&mut self, first: usize) -> Result<()> {
        let pids = self.servers.pids();
        let nodes = self.fleet.nodes[..first].to_vec();
        let beating = async |fleet: &mut Fleet| {
            cpu_us(&pids, fleet.burst(&nodes, BURST, |node| async move { node.beat().await })).await
        };

        let (done, cpu) = self.fleet.rest(beating).await?;
        let row = format!("heartbeat-cpu/{}n", self.fleet.nodes.len());
        self.add_value(&row, "us", per(cpu, done));
        Ok(())
    }

    /// Creates workloads, waits until all placements have a node, and has the nodes report that they run.
    async fn measure_placements(&mut self) -> Result<()> {
        let placements = self.plan.placements;
        (self.say)(&format!("creating workloads with {placements} placements"));
        let path = self.fleet.tenant.path("/workloads");
        let pids = self.servers.pids();
        let client = self.tenants()?.swap_remove(0);
        // The numbers of assigned placements are read from the Workload objects, where the controller keeps them.
        // Asking the Quilt API would add to the measured cost, since it looks at every Pod.
        let counts = format!("/clusters/{}/apis/quilt.sh/v1/workloads", self.fleet.tenant.id);
        let placing = async {
            let replies = self.send_all(placements.div_ceil(REPLICAS), |client, number| {
                let replicas = REPLICAS.min(placements - number * REPLICAS);
                let spec = json!({"name": format!("w{number}"), "replicas": replicas, "image": "registry.example/app:1",
                    "command": ["/bin/app", "--port", "80"], "environment": {"MODE": "live"}, "labels": {"app": "app"},
                    "memory_limit_mb": 64, "cpu_limit_percent": 5});
                client.request(Method::POST, &path).json(&spec)
            });
            let refused = replies.await?.into_iter().find(|reply| reply.status != 201);
            ensure!(refused.is_none(), "a workload was refused: {refused:?}");

            let begun = Instant::now();
            loop {
                let list = client.get(&counts).await?.expect(200)?;
                let placed: u64 = items(&list).filter_map(|workload| workload["status"]["assigned"].as_u64()).sum();
                if placed == placements as u64 {
                    return Ok(());
                }
                ensure!(begun.elapsed() < PLACING, "only {placed} of {placements} placements have a node");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };

        let ((), cpu) = cpu_us(&pids, placing).await?;
        self.add_value("placement-cpu", "us", per(cpu, placements));

        let mut by_node: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (placement, node) in self.availability().await?.places {
            by_node.entry(node).or_default().push(placement);
        }
        let reporting = self.fleet.each(&self.fleet.nodes, |node: Arc<Node>| {
            let placements = by_node.remove(&node.id).unwrap_or_default();
            async move {
                for placement in placements {
                    node.report_running(&placement).await?;
                }
                Ok(())
            }
        });

        let ((), cpu) = cpu_us(&pids, reporting).await?;
        self.add_value("report-cpu", "us", per(cpu, placements));
        Ok(())
    }

    /// Measures polls for placements that have not changed.
    async fn measure_polls(&mut self, first: usize) -> Result<()> {
        let pids = self.servers.pids();
        let nodes = self.fleet.nodes[..first].to_vec();
        let mut tags = BTreeMap::new();
        for node in &nodes {
            tags.insert(node.id.clone(), node.poll(None, false).await?);
        }

        let tags = Arc::new(tags);
        let poll = move |node: Arc<Node>| {
            let tags = Arc::clone(&tags);
            async move { node.poll(tags.get(&node.id).map(String::as_str), false).await.map(drop) }
        };
        let polling = async |fleet: &mut Fleet| cpu_us(&pids, fleet.burst(&nodes, BURST, poll)).await;

        let (done, cpu) = self.fleet.rest(polling).await?;
        self.add_value("poll-cpu", "us", per(cpu, done));
        Ok(())
    }

    /// Measures the CPU time and the memory of the servers while nothing changes. `suffix` ends the names of the rows.
    async fn measure_steady_state(&mut self, suffix: &str) -> Result<()> {
        let pids = self.servers.pids();
        let leader = self.servers.settled().await?;
        tokio::time::sleep(REST).await;

        let cpus = usage::measure_cpus(&pids, CYCLE).await?;
        self.add_value(&format!("steady-cpu{suffix}"), "% of a core", 100.0 * cpus);

        let memory = usage::rss_kib(&pids)?;
        let leading = *memory.get(leader).context("the leader runs")?;
        self.add_value(&format!("leader-memory{suffix}"), "MB", megabytes(leading));
        let others = memory.into_iter().enumerate().filter(|(server, _)| *server != leader);
        let most = others.map(|(_, kib)| kib).max().unwrap_or_default();
        self.add_value(&format!("follower-memory{suffix}"), "MB", megabytes(most));
        Ok(())
    }

    async fn availability(&self) -> Result<Availability> {
        let cluster = self.servers.cluster()?;
        let server = cluster.running().first().copied().context("a replica runs")?;
        Availability::read(cluster, server, &self.fleet.tenant.id).await
    }

    /// Kills the leader while all nodes are alive. Once the node timeout could have expired, counts the nodes and
    /// placements that have changed.
    async fn kill_the_leader(&mut self) -> Result<()> {
        let leader = self.servers.settled().await?;
        let cluster = self.servers.cluster()?;
        let admin = cluster.admin(cluster.ids()[leader])?;
        let usual = json!({"node_timeout_secs": SILENCE.as_secs()});
        admin.patch(&format!("/api/admin/clusters/{}", self.fleet.tenant.id), &usual).await?.expect(200)?;

        let before = self.availability().await?;

        (self.say)("killing the leader");
        self.servers.process(leader)?.kill().await?;
        tokio::time::sleep(AFTER_KILL).await;
        self.servers.cluster()?.leader().await?;

        let (nodes, placements) = before.lost(&self.availability().await?);
        self.add_value("nodes-not-ready", "nodes", nodes as f64);
        self.add_value("placements-moved", "placements", placements as f64);
        Ok(())
    }
}

fn config_map(name: &str) -> Json {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "default"},
        "data": {"mode": "live", "limits": "a=1\nb=2\nc=3\n"}})
}
