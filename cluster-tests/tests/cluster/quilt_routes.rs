//! Every route of the Quilt API while leaders are killed, each request through another replica than the one before.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use cluster_tests::client::{Client, Credential};
use cluster_tests::cluster::{Cluster, Shape, text};
use cluster_tests::wait::until;
use serde_json::{Value, json};

/// How often each task uses all routes before and after a kill.
const WAYS: u64 = 4;

/// What a task needs: the running replicas in turn, and a counter.
#[derive(Clone)]
struct Walker {
    clients: Arc<Vec<Client>>,
    base: String,
    name: String,
    turn: Arc<AtomicU64>,
}

impl Walker {
    /// A client of the next replica, as the tenant.
    fn next(&self) -> &Client {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        &self.clients[usize::try_from(turn).unwrap_or_default() % self.clients.len()]
    }

    fn with(&self, credential: &Credential) -> Client {
        self.next().with(credential.clone())
    }

    /// The life of a workload. It is deleted when `number` is even.
    async fn workload(&self, number: u64) -> Result<Option<String>> {
        let name = format!("{}-{number}", self.name);
        let all = format!("{}/workloads", self.base);
        let spec = json!({"name": name, "replicas": 1, "command": ["x"]});
        let made = self.next().post(&all, &spec).await?.expect(201).context("POST of a workload")?;
        let path = format!("{all}/{}", text(&made["id"]));
        self.next().get(&path).await?.expect(200).context("GET of what was made elsewhere")?;
        let larger = json!({"name": name, "replicas": 2, "command": ["x"]});
        let put = self.next().put(&path, &larger).await?.expect(200).context("PUT of what was made elsewhere")?;
        ensure!(put["generation"] == 2, "it was put once: {put}");
        let read = self.next().get(&path).await?.expect(200)?;
        ensure!(read["spec"]["replicas"] == 2, "another replica shows an older one: {read}");
        if number % 2 == 1 {
            return Ok(Some(name));
        }
        self.next().delete(&path).await?.expect(200).context("DELETE of what was made elsewhere")?;
        self.next().get(&path).await?.expect(404).context("GET of what was deleted elsewhere")?;
        self.next().delete(&path).await?.expect(404).context("DELETE of what was deleted elsewhere")?;
        Ok(None)
    }

    /// The life of a node: token, registration, heartbeat, removal, each through another replica.
    async fn node(&self, number: u64) -> Result<()> {
        let token = self.next().post(&format!("{}/join-tokens", self.base), &json!({})).await?.expect(201)?;
        let token = Credential::Join(text(&token["join_token"]));
        let agents = format!("/api/agent{}/nodes", self.base.trim_start_matches("/api"));
        let register = format!("{agents}/register");
        let body = json!({"name": format!("{}-{number}", self.name), "bridge_name": "q0", "dns_port": 53,
            "egress_limit_mbit": 0});
        let joined = self.with(&token).post(&register, &body).await?.expect(201).context("a token made elsewhere")?;
        let again = json!({"name": "again", "bridge_name": "q0", "dns_port": 53, "egress_limit_mbit": 0});
        self.with(&token).post(&register, &again).await?.expect(401).context("a token spent elsewhere")?;
        let id = text(&joined["node"]["id"]);
        let node = Credential::Node(text(&joined["node_token"]));
        let beat = format!("{agents}/{id}/heartbeat");
        let registered = json!({"state": "registered"});
        self.with(&node).post(&beat, &registered).await?.expect(200).context("a node made elsewhere beats")?;
        let path = format!("{}/nodes/{id}", self.base);
        self.next().post(&format!("{path}/drain"), &json!({})).await?.expect(200)?;
        let shown = self.next().get(&path).await?.expect(200)?;
        ensure!(shown["node"]["state"] == "draining", "drained elsewhere: {shown}");
        self.next().delete(&path).await?.expect(200)?;
        self.next().get(&path).await?.expect(404)?;
        self.with(&node).post(&beat, &registered).await?.expect(401).context("a node removed elsewhere")?;
        Ok(())
    }

    /// The life of a cluster, in which a placement runs and a manifest is applied.
    async fn cluster(&self, number: u64) -> Result<()> {
        self.next().get("/health").await?.expect(200)?;
        let wanted = json!({"name": format!("{}-{number}", self.name), "pod_cidr": "10.43.0.0/16"});
        let made = self.next().post("/api/clusters", &wanted).await?.expect(201)?;
        let base = format!("/api/clusters/{}", text(&made["id"]));
        ensure!(self.next().get(&base).await?.expect(200)? == made, "another replica shows another cluster");
        self.is_listed("/api/clusters", "clusters", &made["id"]).await?;
        self.next().post("/api/clusters", &wanted).await?.expect(409).context("a name taken elsewhere")?;
        let shown = self.next().get(&format!("{base}/capabilities")).await?.expect(200)?;
        ensure!(shown["cluster_id"] == made["id"], "{shown}");
        self.placement(&base).await?;
        self.manifest(&text(&made["id"])).await?;
        self.next().delete(&base).await?.expect(200)?;
        self.next().get(&base).await?.expect(404).context("GET of a cluster that was deleted elsewhere")?;
        Ok(())
    }

    async fn is_listed(&self, path: &str, field: &str, id: &Value) -> Result<()> {
        let list = self.next().get(path).await?.expect(200)?;
        ensure!(list[field].as_array().into_iter().flatten().any(|item| item["id"] == *id), "no {id} in {list}");
        Ok(())
    }

    /// An agent joins, runs a placement and leaves.
    async fn placement(&self, base: &str) -> Result<()> {
        let token = self.next().post(&format!("{base}/join-tokens"), &json!({})).await?.expect(201)?;
        let agents = format!("/api/agent{}/nodes", base.trim_start_matches("/api"));
        let body = json!({"name": "only", "bridge_name": "q0", "dns_port": 53, "egress_limit_mbit": 0});
        let joiner = self.with(&Credential::Join(text(&token["join_token"])));
        let joined = joiner.post(&format!("{agents}/register"), &body).await?.expect(201)?;
        let node = Credential::Node(text(&joined["node_token"]));
        let own = |rest: &str| format!("{agents}/{}/{rest}", text(&joined["node"]["id"]));
        self.is_listed(&format!("{base}/nodes"), "nodes", &joined["node"]["id"]).await?;
        let allocation = self.with(&node).get(&own("allocation")).await?.expect(200)?;
        ensure!(allocation == joined["allocation"], "{allocation}");
        ensure!(self.with(&node).get(&own("peers")).await?.expect(200)? == json!({"peers": []}), "it has peers");
        self.with(&node).post(&own("heartbeat"), &json!({"state": "ready"})).await?.expect(200)?;

        let spec = json!({"name": "placed", "replicas": 1, "command": ["x"]});
        let workload = self.next().post(&format!("{base}/workloads"), &spec).await?.expect(201)?;
        self.is_listed(&format!("{base}/workloads"), "workloads", &workload["id"]).await?;
        self.next().post(&format!("{base}/reconcile"), &json!({})).await?.expect(200)?;
        let assigned = self.with(&node).get(&own("placements")).await?.expect(200)?;
        let placement = assigned["assignments"][0]["placement"]["id"].as_str();
        let placement = placement.with_context(|| format!("nothing is assigned after a forced run: {assigned}"))?;
        let report = own(&format!("placements/{placement}/report"));
        self.with(&node).post(&report, &json!({"state": "running"})).await?.expect(200)?;
        let list = self.next().get(&format!("{base}/placements")).await?.expect(200)?;
        ensure!(list["placements"][0]["state"] == "running", "reported elsewhere: {list}");
        self.with(&node).post(&own("deregister"), &json!({})).await?.expect(200)?;
        self.with(&node).post(&own("deregister"), &json!({})).await?.expect(401).context("a node that has left")?;
        Ok(())
    }

    /// A manifest is checked, applied, exported and deleted.
    async fn manifest(&self, cluster: &str) -> Result<()> {
        let manifest = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: settings}\ndata: {color: blue}\n";
        let (body, query) = (json!({"cluster_id": cluster, "manifest": manifest}), format!("?cluster_id={cluster}"));
        self.next().get("/api/k8s/schema").await?.expect(200)?;
        let checked = self.next().post("/api/k8s/validate", &json!({"manifest": manifest})).await?.expect(200)?;
        ensure!(checked["valid"] == true, "{checked}");
        let diff = self.next().post("/api/k8s/diff", &body).await?.expect(200)?;
        let applied = self.next().post("/api/k8s/apply", &body).await?.expect(202)?;
        ensure!(applied["summary"]["created"] == 1 && applied["diff"] == diff["diff"], "{applied} after {diff}");
        let report = format!("/api/k8s/applies/{}{query}", text(&applied["operation_id"]));
        ensure!(self.next().get(&report).await?.expect(200)? == applied, "another replica has another report");
        let exported = self.next().post("/api/k8s/export", &json!({"cluster_id": cluster})).await?.expect(200)?;
        ensure!(text(&exported["output"]).contains("color: blue"), "{exported}");
        let list = self.next().get(&format!("/api/k8s/resources{query}")).await?.expect(200)?;
        let resource = format!("/api/k8s/resources/{}{query}", text(&list["resources"][0]["id"]));
        let shown = self.next().get(&resource).await?.expect(200)?;
        ensure!(shown["resource"]["name"] == "settings", "{shown}");
        self.next().delete(&resource).await?.expect(200)?;
        self.next().get(&resource).await?.expect(404).context("GET of a resource that was deleted elsewhere")?;
        Ok(())
    }

    /// Uses all routes until `stop`. Returns the workloads that must exist.
    async fn walk(self, stop: Arc<AtomicBool>, ways: Arc<AtomicU64>) -> Result<BTreeSet<String>> {
        let mut made = BTreeSet::new();
        for number in 0.. {
            made.extend(self.workload(number).await.with_context(|| format!("way {number} of {}", self.name))?);
            self.node(number).await.with_context(|| format!("way {number} of {}", self.name))?;
            self.cluster(number).await.with_context(|| format!("way {number} of {}", self.name))?;
            ways.fetch_add(1, Ordering::Relaxed);
            if stop.load(Ordering::Relaxed) {
                break;
            }
        }
        Ok(made)
    }
}

/// Two tasks use all routes while the leader is killed twice, each step through another running replica than the step
/// before. No step fails, and in the end there is exactly what was acknowledged.
#[tokio::test(flavor = "multi_thread")]
async fn quilt_is_exactly_once_through_leader_kills() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let made = json!({"name": "walked", "pod_cidr": "10.42.0.0/16"});
    let first = cluster.tenant(cluster.ids()[0])?;
    let base = format!("/api/clusters/{}", text(&first.post("/api/clusters", &made).await?.expect(201)?["id"]));
    cluster.wait_for_features().await?;
    let mut wanted = BTreeSet::new();
    for round in 0..2 {
        let leader = cluster.leader().await?;
        let living: Vec<u16> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
        let clients = living.iter().map(|id| cluster.tenant(*id)).collect::<Result<Vec<_>>>()?;
        let clients = Arc::new(clients);
        let (stop, ways) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let tasks: Vec<_> = (0..2)
            .map(|task| {
                let walker = Walker {
                    clients: Arc::clone(&clients),
                    base: base.clone(),
                    name: format!("w{round}-{task}"),
                    turn: Arc::new(AtomicU64::new(task)),
                };
                tokio::spawn(walker.walk(Arc::clone(&stop), Arc::clone(&ways)))
            })
            .collect();
        let progress = async |more: u64| {
            let goal = ways.load(Ordering::Relaxed) + more;
            until("more ways", || async {
                let done = ways.load(Ordering::Relaxed);
                ensure!(done >= goal || tasks.iter().any(tokio::task::JoinHandle::is_finished), "{done} of {goal}");
                Ok(())
            })
            .await
        };
        progress(WAYS).await?;
        cluster.kill(leader).await?;
        progress(2 * WAYS).await?;
        stop.store(true, Ordering::Relaxed);
        for task in tasks {
            wanted.extend(task.await??);
        }
        println!("round {round}: {} ways, no error", ways.load(Ordering::Relaxed));
        cluster.restart(leader)?;
        cluster.wait_ready(leader).await?;
    }
    for id in cluster.ids() {
        let list = cluster.tenant(id)?.get(&format!("{base}/workloads")).await?.expect(200)?;
        let listed = list["workloads"].as_array().into_iter().flatten();
        let mut shown: Vec<String> = listed.map(|workload| text(&workload["name"])).collect();
        shown.sort();
        let expected: Vec<String> = wanted.iter().cloned().collect();
        ensure!(shown == expected, "replica {id} shows {shown:?}, acknowledged were {expected:?}");
    }
    let nodes = first.get(&format!("{base}/nodes")).await?.expect(200)?;
    ensure!(nodes == json!({"nodes": []}), "{nodes}");
    cluster.passed();
    Ok(())
}
