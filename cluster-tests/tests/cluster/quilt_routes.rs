//! Tests every route of the Quilt API, quiltd's own REST API, while leaders are killed.
//!
//! Two tasks walk through the routes again and again, and send each request to another replica than the one before. One
//! pass through all routes is called a *way*. A *placement* is one replica of a workload, on a node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use cluster_tests::client::Client;
use cluster_tests::cluster::{Cluster, Shape, elements, text};
use cluster_tests::tenant::{Tenant, registration};
use cluster_tests::wait::until;
use serde_json::json;

/// The number of passes that the tasks complete together before the leader is killed. Twice as many follow the kill.
const WAYS: u64 = 4;

/// A task that walks through all routes.
struct RouteWalker {
    /// Clients of the running replicas, for the cluster that all tasks share.
    tenant: Tenant,
    clients: Vec<Client>,
    name: String,
}

impl RouteWalker {
    fn next(&self) -> &Client {
        self.tenant.next()
    }

    /// Creates and updates a workload. Deletes it if `number` is even, and otherwise returns its name.
    async fn workload(&self, number: u64) -> Result<Option<String>> {
        let tenant = &self.tenant;
        let name = format!("{}-{number}", self.name);
        let path = format!("/workloads/{}", tenant.run(&name, 1).await?);
        tenant.get(&path).await?;

        let larger = json!({"name": name, "replicas": 2, "command": ["x"]});
        let put = self.next().put(&tenant.path(&path), &larger).await?.expect(200).context("PUT of a workload")?;
        ensure!(put["generation"] == 2, "it was put once: {put}");
        let read = tenant.get(&path).await?;
        ensure!(read["spec"]["replicas"] == 2, "another replica shows an older one: {read}");

        if number % 2 == 1 {
            return Ok(Some(name));
        }

        tenant.delete(&path).await?;
        self.next().delete(&tenant.path(&path)).await?.expect(404).context("DELETE of what was deleted elsewhere")?;
        Ok(None)
    }

    /// Registers, drains and removes a node, each step through another replica.
    async fn node(&self, number: u64) -> Result<()> {
        let tenant = &self.tenant;
        let token = tenant.create_join_token(&json!({})).await?;
        let node = tenant.register_with(&token, &registration(&format!("{}-{number}", self.name))).await?;
        let again = self.next().with(token).post(&tenant.register_path(), &registration("again")).await?;
        again.expect(401).context("a token spent elsewhere")?;

        let registered = json!({"state": "registered"});
        node.post("heartbeat", &registered, 200).await?;

        tenant.post(&format!("/nodes/{}/drain", node.id), &json!({}), 200).await?;
        ensure!(node.state().await? == "draining", "it was drained elsewhere");
        tenant.delete(&format!("/nodes/{}", node.id)).await?;
        node.post("heartbeat", &registered, 401).await.map(drop).context("a node removed elsewhere")
    }

    /// Creates a cluster, runs a placement and applies a manifest in it, and deletes it.
    async fn cluster(&self, number: u64) -> Result<()> {
        self.next().get("/health").await?.expect(200)?;
        let wanted = json!({"name": format!("{}-{number}", self.name), "pod_cidr": "10.43.0.0/16"});
        let made = self.clients[1].post("/api/clusters", &wanted).await?.expect(201)?;
        let tenant = Tenant::new(self.clients.clone(), &text(&made["id"]));

        ensure!(tenant.get("").await? == made, "another replica shows another cluster");
        let all = tenant.next().get("/api/clusters").await?.expect(200)?;
        ensure!(elements(&all["clusters"]).any(|one| one["id"] == made["id"]), "it is not in {all}");
        tenant.next().post("/api/clusters", &wanted).await?.expect(409).context("a name taken elsewhere")?;
        let shown = tenant.get("/capabilities").await?;
        ensure!(shown["cluster_id"] == made["id"], "{shown}");

        run_placement(&tenant).await?;
        self.manifest(&tenant.id).await?;
        tenant.delete("").await
    }

    /// Validates, applies, exports and deletes a manifest.
    async fn manifest(&self, cluster: &str) -> Result<()> {
        let manifest = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: settings}\ndata: {color: blue}\n";
        let body = json!({"cluster_id": cluster, "manifest": manifest});
        let query = format!("?cluster_id={cluster}");

        self.next().get("/api/k8s/schema").await?.expect(200)?;
        let checked = self.next().post("/api/k8s/validate", &json!({"manifest": manifest})).await?.expect(200)?;
        ensure!(checked["valid"] == true, "{checked}");

        let diff = self.next().post("/api/k8s/diff", &body).await?.expect(200)?;
        let applied = self.next().post("/api/k8s/apply", &body).await?.expect(202)?;
        ensure!(applied["summary"]["created"] == 1, "{applied} after {diff}");
        ensure!(applied["diff"] == diff["diff"], "{applied} after {diff}");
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
            let kept = self.workload(number).await.with_context(|| format!("way {number} of {}", self.name))?;
            if let Some(name) = kept {
                made.insert(name);
            }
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

async fn check_listed(tenant: &Tenant, what: &str, id: &str) -> Result<()> {
    let list = tenant.list(what).await?;
    ensure!(list.iter().any(|item| item["id"] == id), "no {id} in {list:?}");
    Ok(())
}

/// Plays an agent that joins, runs a placement and leaves.
async fn run_placement(tenant: &Tenant) -> Result<()> {
    let node = tenant.register("only").await?;
    check_listed(tenant, "nodes", &node.id).await?;
    let allocation = node.get("allocation").await?;
    ensure!(allocation == node.joined["allocation"], "{allocation}");
    ensure!(node.get("peers").await? == json!({"peers": []}), "it has peers");
    node.beat().await?;

    check_listed(tenant, "workloads", &tenant.run("placed", 1).await?).await?;
    tenant.post("/reconcile", &json!({}), 200).await?;
    let placement = node.assigned().await?.pop().context("nothing is assigned after a forced run")?;
    ensure!(node.report(&placement).await? == 200, "the report is refused");
    let list = tenant.get("/placements").await?;
    ensure!(list["placements"][0]["state"] == "running", "reported elsewhere: {list}");

    node.post("deregister", &json!({}), 200).await?;
    node.post("deregister", &json!({}), 401).await.map(drop).context("a node that has left")
}

/// Two tasks use all routes while the leader is killed twice, each step through another running replica than the step
/// before. No step fails, and in the end there is exactly what was acknowledged.
#[tokio::test(flavor = "multi_thread")]
async fn quilt_is_exactly_once_through_leader_kills() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let first = Tenant::create(cluster.tenants(&[1])?, &json!({})).await?;
    cluster.wait_for_features().await?;

    let mut wanted = BTreeSet::new();
    for round in 0..2 {
        let leader = cluster.leader().await?;
        let clients = cluster.tenants(&cluster.others(leader))?;
        let stop = Arc::new(AtomicBool::new(false));
        let ways = Arc::new(AtomicU64::new(0));
        let tasks: Vec<_> = (0..2)
            .map(|task| {
                let mut clients = clients.clone();
                clients.rotate_left(task);
                let tenant = Tenant::new(clients.clone(), &first.id);
                let walker = RouteWalker { tenant, clients, name: format!("w{round}-{task}") };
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
        cluster.recover(&[leader]).await?;
    }

    for id in cluster.ids() {
        let listed = Tenant::new(cluster.tenants(&[id])?, &first.id).list("workloads").await?;
        let mut shown: Vec<String> = listed.iter().map(|workload| text(&workload["name"])).collect();
        shown.sort();
        let expected: Vec<String> = wanted.iter().cloned().collect();
        ensure!(shown == expected, "replica {id} shows {shown:?}, acknowledged were {expected:?}");
    }

    let nodes = first.get("/nodes").await?;
    ensure!(nodes == json!({"nodes": []}), "{nodes}");
    cluster.passed();
    Ok(())
}
