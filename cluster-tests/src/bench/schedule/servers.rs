//! The steps of the scheduling benchmark, which run on real replicas with simulated nodes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{Goal, Plan, Row};
use crate::bench::quilt::availability::tenant;
use crate::bench::quilt::fleet::Fleet;
use crate::bench::quilt::quiet::{cpu_us, cpu_us_with_pauses};
use crate::bench::servers::Servers;
use crate::client::Client;
use crate::cluster::{items, text};

/// A group of rows of the result that are measured on the same servers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    NewPods,
    ReplacedPods,
}

impl Part {
    pub(super) const fn rows(self) -> &'static [&'static str] {
        match self {
            Self::NewPods => &["ready-cpu/100p", "ready-cpu/1000p", "pod-create-cpu", "bound", "bound-cpu"],
            Self::ReplacedPods => &["replace-cpu/100p", "replace-cpu/1000p", "replace-cpu/10000p"],
        }
    }
}

/// The sizes of the Deployments in which some Pods are replaced.
const REPLACED_AMONG: [usize; 3] = [100, 1_000, 10_000];
/// The number of Pods that are replaced in each.
const REPLACED: usize = 15;
/// The pause after each deletion of a Pod, in which its Deployment replaces it.
///
/// The pause is long enough that no write of the Endpoints object covers two replacements: each causes two writes, and
/// for large Endpoints the controller pauses for a second after each write.
const REPLACED_INTERVAL: Duration = Duration::from_millis(2_200);
/// The sizes of the two Deployments whose start is measured.
const FEW: usize = 100;
const MANY: usize = 1_000;
/// The number of nodes for those two Deployments. These nodes report their Pods as ready.
const RUNNING_NODES: usize = 20;
/// The factor by which a Pod of a large Deployment may cost more than one of a small Deployment.
const GROWTH_MAX: f64 = 1.2;
/// One node is registered for every this many Pods.
const PODS_EACH: usize = 100;
/// The goal for the rate of bindings.
const BOUND_PER_SECOND: f64 = 5_000.0;
/// The number of concurrent requests of clients.
const AT_ONCE: usize = 128;
const HEARTBEAT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const LIMIT: Duration = Duration::from_secs(600);

pub(super) async fn measure(plan: &Plan, part: Part, say: &mut dyn FnMut(&str)) -> Result<Vec<Row>> {
    say("starting three replicas");
    let servers = Servers::quiltd(None, &plan.under).await?;
    servers.settled().await?;

    // The long timeout keeps nodes ready while their heartbeats are suspended for a measurement.
    let fleet = Fleet::new(servers.cluster()?, &json!({"node_timeout_secs": 3_600})).await?;
    let cluster = servers.cluster()?;
    let clients = cluster.ids().into_iter().map(|id| tenant(cluster, id)).collect::<Result<Vec<_>>>()?;

    let mut side = Side { servers: &servers, fleet, clients, rows: Vec::new(), say };
    match part {
        Part::NewPods => side.new_pods(plan).await?,
        Part::ReplacedPods => side.replaced_pods(plan).await?,
    }

    let rows = std::mem::take(&mut side.rows);
    drop(side);
    servers.passed();
    Ok(rows)
}

struct Side<'a> {
    servers: &'a Servers,
    fleet: Fleet,
    /// A client of each replica, with the tenant's key.
    clients: Vec<Client>,
    rows: Vec<Row>,
    say: &'a mut dyn FnMut(&str),
}

impl Side<'_> {
    fn add_row(&mut self, row: &str, unit: &'static str, value: f64, goal: Option<Goal>) {
        (self.say)(&format!("  {row}: {value:.1} {unit}"));
        self.rows.push(Row::new(row, unit, value, goal));
    }

    fn path(&self, group: &str) -> String {
        self.fleet.tenant.kubernetes_path(&format!("/{group}/namespaces/default"))
    }

    async fn join(&mut self, nodes: usize) -> Result<()> {
        (self.say)(&format!("registering {nodes} nodes"));
        self.fleet.register(nodes).await?;
        self.fleet.beat(HEARTBEAT).await
    }

    async fn new_pods(&mut self, plan: &Plan) -> Result<()> {
        self.join(RUNNING_NODES).await?;
        if plan.selection.wants(&["ready-cpu/100p", "ready-cpu/1000p"]) {
            self.fleet.run_placements();
            let few = self.measure_start(FEW).await?;
            self.add_row(&format!("ready-cpu/{FEW}p"), "us", few, None);
            let many = self.measure_start(MANY).await?;
            self.add_row(&format!("ready-cpu/{MANY}p"), "us", many, Some(Goal::AtMost(GROWTH_MAX * few)));
            self.fleet.stop_polling().await;
        }

        if plan.selection.wants(&["pod-create-cpu", "bound", "bound-cpu"]) {
            self.join(plan.created.div_ceil(PODS_EACH)).await?;
            self.measure_binding(plan.created).await?;
        }
        Ok(())
    }

    async fn replaced_pods(&mut self, plan: &Plan) -> Result<()> {
        self.join(REPLACED_AMONG.iter().sum::<usize>().div_ceil(PODS_EACH)).await?;
        self.fleet.run_placements();

        // Create all Deployments before any replacement is measured. When a Pod changes, a replica looks at all Pods of
        // its node, so the number of Pods per node must be the same in each measurement.
        for pods in REPLACED_AMONG {
            self.measure_start(pods).await?;
        }

        let mut goal = None;
        for pods in REPLACED_AMONG {
            let row = format!("replace-cpu/{pods}p");
            if plan.selection.wants(&[row.as_str()]) {
                let each = self.measure_replacement(pods).await?;
                self.add_row(&row, "us", each, goal);
                goal.get_or_insert(Goal::AtMost(GROWTH_MAX * each));
            }
        }

        self.fleet.stop_polling().await;
        Ok(())
    }

    /// Deletes Pods of the Deployment of this size, each after the replacement of the previous Pod is ready. Returns
    /// the CPU time per Pod.
    async fn measure_replacement(&mut self, pods: usize) -> Result<f64> {
        (self.say)(&format!("replacing {REPLACED} of {pods} Pods"));
        let path = format!("{}/pods", self.path("api/v1"));
        let deployment = format!("{}/deployments/app-{pods}", self.path("apis/apps/v1"));
        let client = self.clients.first().context("a replica")?.clone();
        let list = client.get(&format!("{path}?labelSelector=app%3Dapp-{pods}&limit={REPLACED}")).await?.expect(200)?;
        ensure!(items(&list).count() == REPLACED, "too few Pods are listed");

        let pids = self.servers.pids();
        let replacing = async |_: &mut Fleet| {
            let replacing = async {
                for pod in items(&list) {
                    // There is no grace period, since simulated nodes never report that a Pod has ended.
                    let name = text(&pod["metadata"]["name"]);
                    client.delete(&format!("{path}/{name}?gracePeriodSeconds=0")).await?.expect(200)?;
                    tokio::time::sleep(REPLACED_INTERVAL).await;
                    let is_whole = |now: &Value| now["status"]["readyReplicas"] == pods;
                    client.wait_until("a ready successor", &deployment, is_whole).await?;
                }
                Ok(())
            };
            cpu_us_with_pauses(&pids, replacing).await
        };

        let ((), cpu) = self.fleet.rest(replacing).await?;
        Ok(cpu / REPLACED as f64)
    }

    /// Creates a Deployment with a Service, and waits until all its Pods are ready. Returns the CPU time per Pod.
    async fn measure_start(&mut self, pods: usize) -> Result<f64> {
        (self.say)(&format!("a Deployment with {pods} Pods"));
        let name = format!("app-{pods}");
        let deployments = format!("{}/deployments", self.path("apis/apps/v1"));
        let services = format!("{}/services", self.path("api/v1"));
        let client = self.clients.first().context("a replica")?.clone();

        let pids = self.servers.pids();
        let starting = async |_: &mut Fleet| {
            let starting = async {
                client.post(&services, &service(&name)).await?.expect(201)?;
                client.post(&deployments, &deployment(&name, pods)).await?.expect(201)?;

                let begun = Instant::now();
                loop {
                    let now = client.get(&format!("{deployments}/{name}")).await?.expect(200)?;
                    let ready = now["status"]["readyReplicas"].as_u64().unwrap_or_default();
                    if ready == pods as u64 {
                        return Ok(());
                    }
                    ensure!(begun.elapsed() < LIMIT, "only {ready} of {pods} Pods are ready");
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            cpu_us(&pids, starting).await
        };

        let ((), cpu) = self.fleet.rest(starting).await?;
        Ok(cpu / pods as f64)
    }

    /// Creates Pods while all nodes are cordoned, and measures that. Then uncordons the nodes, and measures the time
    /// until the last Pod is bound.
    async fn measure_binding(&mut self, pods: usize) -> Result<()> {
        (self.say)(&format!("creating {pods} Pods"));
        let path = format!("{}/pods", self.path("api/v1"));
        let nodes = self.fleet.tenant.kubernetes_path("/api/v1/nodes");
        let clients = self.clients.clone();
        let pids = self.servers.pids();

        cordon(&clients, &nodes, true).await?;
        let creating = async |_: &mut Fleet| cpu_us(&pids, create(&clients, &path, pods)).await;
        let ((), cpu) = self.fleet.rest(creating).await?;
        self.add_row("pod-create-cpu", "us", cpu / pods as f64, None);

        (self.say)("letting the nodes take them");
        let binding = async |_: &mut Fleet| {
            let binding = async {
                let list = clients[0].get(&format!("{path}?limit=1")).await?.expect(200)?;
                let revision = list["metadata"]["resourceVersion"].as_str().context("a revision")?.to_owned();
                let bound = tokio::spawn(until_bound(clients[0].separate()?, path.clone(), revision, pods));

                let begun = Instant::now();
                cordon(&clients, &nodes, false).await?;
                tokio::time::timeout(LIMIT, bound).await.context("not all Pods were bound")???;
                Ok(begun.elapsed())
            };
            cpu_us(&pids, binding).await
        };
        let (took, cpu) = self.fleet.rest(binding).await?;
        let goal = Some(Goal::AtLeast(BOUND_PER_SECOND));
        self.add_row("bound", "1/s", pods as f64 / took.as_secs_f64(), goal);
        self.add_row("bound-cpu", "us", cpu / pods as f64, None);
        Ok(())
    }
}

/// Cordons or uncordons all nodes, with many requests at once.
async fn cordon(clients: &[Client], path: &str, cordoned: bool) -> Result<()> {
    let list = clients[0].get(path).await?.expect(200)?;
    let mut running = JoinSet::new();
    for (number, node) in items(&list).enumerate() {
        let client = clients[number % clients.len()].clone();
        let path = format!("{path}/{}", text(&node["metadata"]["name"]));
        running.spawn(async move {
            client.patch(&path, &json!({"spec": {"unschedulable": cordoned}})).await?.expect(200).map(drop)
        });
    }

    while let Some(done) = running.join_next().await {
        done??;
    }
    Ok(())
}

async fn create(clients: &[Client], path: &str, pods: usize) -> Result<()> {
    let mut running = JoinSet::new();
    for number in 0..AT_ONCE.min(pods) {
        let client = clients[number % clients.len()].clone();
        let path = path.to_owned();
        running.spawn(async move {
            for number in (number..pods).step_by(AT_ONCE) {
                client.post(&path, &pod(&format!("bound-{number}"))).await?.expect(201)?;
            }
            Ok::<(), anyhow::Error>(())
        });
    }

    while let Some(done) = running.join_next().await {
        done??;
    }
    Ok(())
}

/// Watches until this many Pods have got a node. No further event follows a binding here, so events with a node are
/// counted without being parsed.
async fn until_bound(client: Client, path: String, revision: String, pods: usize) -> Result<()> {
    let path = format!("{path}?watch=true&resourceVersion={revision}&timeoutSeconds=3600");
    let mut response = client.request(Method::GET, &path).send().await?;
    ensure!(response.status().is_success(), "a watch is refused: {}", response.status());

    let mut line = Vec::new();
    let mut bound = 0;
    while bound < pods {
        let chunk = response.chunk().await?.context("the replica closed the watch")?;
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(part);
            if line.ends_with(b"\n") {
                bound += usize::from(std::str::from_utf8(&line)?.contains("\"nodeName\":\""));
                line.clear();
            }
        }
    }
    Ok(())
}

fn pod_spec() -> Value {
    json!({"containers": [{"name": "main", "image": "registry.example/app:1", "command": ["/bin/app", "--port", "80"],
        "env": [{"name": "MODE", "value": "live"}], "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}}}]})
}

fn pod(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "bound"}}, "spec": pod_spec()})
}

fn deployment(name: &str, replicas: usize) -> Value {
    let labels = json!({"app": name});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"replicas": replicas, "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod_spec()}}})
}

fn service(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"selector": {"app": name}, "ports": [{"port": 80}]}})
}
