//! Nodes that join, drain, fall silent and leave, and where placements are meanwhile. Their agents are these tests.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use cluster_tests::client::{Client, Credential};
use cluster_tests::cluster::{Cluster, Shape, items, text};
use cluster_tests::wait::until;
use serde_json::{Value, json};

/// A cluster of the tenant, used through one replica.
struct Tenant {
    client: Client,
    id: String,
    /// `/api/clusters/{id}`.
    base: String,
}

struct Node<'a> {
    tenant: &'a Tenant,
    id: String,
    client: Client,
}

impl Tenant {
    async fn new(cluster: &Cluster, mut wanted: Value) -> Result<Self> {
        let client = cluster.tenant(cluster.ids()[0])?;
        wanted["name"] = json!("moving");
        wanted["pod_cidr"] = json!("10.42.0.0/16");
        let id = text(&client.post("/api/clusters", &wanted).await?.expect(201)?["id"]);
        Ok(Self { client, base: format!("/api/clusters/{id}"), id })
    }

    async fn register(&self, name: &str) -> Result<Node<'_>> {
        let token = self.client.post(&format!("{}/join-tokens", self.base), &json!({})).await?.expect(201)?;
        let joining = self.client.with(Credential::Join(text(&token["join_token"])));
        let path = format!("/api/agent/clusters/{}/nodes/register", self.id);
        let joined = joining.post(&path, &registration(name)).await?.expect(201)?;
        let client = self.client.with(Credential::Node(text(&joined["node_token"])));
        Ok(Node { tenant: self, id: text(&joined["node"]["id"]), client })
    }

    /// Creates a workload. Returns its two placements.
    async fn run(&self) -> Result<Vec<Value>> {
        let spec = json!({"name": "web", "replicas": 2, "command": ["x"]});
        self.client.post(&format!("{}/workloads", self.base), &spec).await?.expect(201)?;
        until("two placements", || async {
            let placements = self.placements().await?;
            ensure!(placements.len() == 2, "{placements:?}");
            Ok(placements)
        })
        .await
    }

    async fn placements(&self) -> Result<Vec<Value>> {
        let list = self.client.get(&format!("{}/placements", self.base)).await?.expect(200)?;
        list["placements"].as_array().cloned().context("a list")
    }

    /// Waits until all placements are assigned to `node`. They must have the same ids as before.
    async fn moved(&self, before: &[Value], node: &Node<'_>) -> Result<()> {
        until("the placements are on the node", || async {
            let now = self.placements().await?;
            ensure!(now.iter().all(|one| one["node_id"] == node.id.as_str() && one["state"] == "assigned"), "{now:?}");
            ensure!(ids(&now) == ids(before), "other ids: {now:?}");
            Ok(())
        })
        .await
    }
}

impl Node<'_> {
    fn path(&self, rest: &str) -> String {
        format!("/api/agent/clusters/{}/nodes/{}/{rest}", self.tenant.id, self.id)
    }

    async fn beat(&self) -> Result<()> {
        self.client.post(&self.path("heartbeat"), &json!({"state": "ready"})).await?.expect(200).map(drop)
    }

    /// Ids of the placements in the list of the agent.
    async fn assigned(&self) -> Result<Vec<String>> {
        let list = self.client.get(&self.path("placements")).await?.expect(200)?;
        let entries = list["assignments"].as_array().context("a list")?;
        Ok(entries.iter().map(|entry| text(&entry["placement"]["id"])).collect())
    }

    /// The status of a report about a placement.
    async fn report(&self, placement: &Value) -> Result<u16> {
        let path = self.path(&format!("placements/{}/report", text(&placement["id"])));
        Ok(self.client.post(&path, &json!({"state": "running"})).await?.status.as_u16())
    }

    async fn state(&self) -> Result<String> {
        let shown = self.tenant.client.get(&format!("{}/nodes/{}", self.tenant.base, self.id)).await?.expect(200)?;
        Ok(text(&shown["node"]["state"]))
    }
}

fn registration(name: &str) -> Value {
    json!({"name": name, "bridge_name": "q0", "dns_port": 53, "egress_limit_mbit": 0})
}

fn ids(placements: &[Value]) -> Vec<String> {
    placements.iter().map(|placement| text(&placement["id"])).collect()
}

fn are_pending(placements: &[Value]) -> bool {
    placements.iter().all(|placement| placement["state"] == "pending" && placement["node_id"].is_null())
}

/// Placements wait for a first node, stay on a draining one until there is another, and wait again when that is removed.
/// They keep their ids, also when their Pod is deleted.
#[tokio::test(flavor = "multi_thread")]
async fn placements_wait_for_a_node() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    // These nodes send a single heartbeat.
    let tenant = Tenant::new(&cluster, json!({"node_timeout_secs": 3600})).await?;
    let before = tenant.run().await?;
    ensure!(are_pending(&before), "{before:?}");
    let first = tenant.register("first").await?;
    ensure!(are_pending(&tenant.placements().await?), "a node without a heartbeat got placements");
    first.beat().await?;
    tenant.moved(&before, &first).await.context("the first heartbeat")?;

    let drain = format!("{}/nodes/{}/drain", tenant.base, first.id);
    tenant.client.post(&drain, &json!({})).await?.expect(200)?;
    tenant.client.post(&format!("{}/reconcile", tenant.base), &json!({})).await?.expect(200)?;
    first.beat().await?;
    tenant.moved(&before, &first).await.context("there is no other node")?;
    let second = tenant.register("second").await?;
    second.beat().await?;
    tenant.moved(&before, &second).await.context("the second node is ready")?;
    ensure!(first.assigned().await?.is_empty() && first.report(&before[0]).await? == 404, "the first node keeps some");
    ensure!(first.state().await? == "draining", "a heartbeat ended the drain");

    tenant.client.delete(&format!("{}/nodes/{}", tenant.base, second.id)).await?.expect(200)?;
    let waiting = tenant.placements().await?;
    ensure!(are_pending(&waiting) && ids(&waiting) == ids(&before), "{waiting:?}");
    tenant.client.post(&format!("{}/nodes/{}/uncordon", tenant.base, first.id), &json!({})).await?.expect(200)?;
    tenant.moved(&before, &first).await.context("the first node is ready again")?;

    let pods = format!("/clusters/{}/api/v1/namespaces/default/pods", tenant.id);
    let names = async || -> Result<Vec<String>> {
        let list = tenant.client.get(&pods).await?.expect(200)?;
        Ok(items(&list).map(|pod| text(&pod["metadata"]["name"])).collect())
    };
    let deleted = names().await?.pop().context("a Pod")?;
    tenant.client.delete(&format!("{pods}/{deleted}")).await?.expect(200)?;
    until("another Pod is in its place", || async {
        // An agent stops the Pods that its list lacks.
        first.assigned().await?;
        let names = names().await?;
        ensure!(names.len() == 2 && !names.contains(&deleted), "{names:?}");
        Ok(())
    })
    .await?;
    tenant.moved(&before, &first).await.context("a Pod was deleted")?;
    cluster.passed();
    Ok(())
}

/// The placements of a silent node move after its timeout. When it is back, it is ready, but has none of them. An applied
/// Deployment gets there without any further request.
#[tokio::test(flavor = "multi_thread")]
async fn a_silent_node_loses_its_placements() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let tenant = Tenant::new(&cluster, json!({"node_timeout_secs": 5, "placement_grace_secs": 0})).await?;
    let silent = tenant.register("silent").await?;
    silent.beat().await?;
    let before = tenant.run().await?;
    tenant.moved(&before, &silent).await?;
    let live = tenant.register("live").await?;
    until("the placements have moved", || async {
        live.beat().await?;
        let now = tenant.placements().await?;
        ensure!(now.iter().all(|one| one["node_id"] == live.id.as_str()), "{now:?}");
        ensure!(ids(&now) == ids(&before), "other ids: {now:?}");
        Ok(())
    })
    .await?;
    ensure!(silent.state().await? == "not_ready", "they left a ready node");
    silent.beat().await?;
    ensure!(silent.state().await? == "ready", "one heartbeat is enough");
    ensure!(silent.assigned().await?.is_empty() && silent.report(&before[0]).await? == 404, "it keeps some");
    ensure!(live.assigned().await?.len() == 2, "they are not in the list of the other node");

    let manifest = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "shop"}, "spec": {
        "replicas": 2, "selector": {"matchLabels": {"app": "shop"}}, "template": {
            "metadata": {"labels": {"app": "shop"}}, "spec": {"containers": [{"name": "main", "image": "shop:1"}]}}}});
    let body = json!({"cluster_id": tenant.id, "application": "shop", "manifest": manifest.to_string()});
    let applied = tenant.client.post("/api/k8s/apply", &body).await?.expect(202)?;
    ensure!(applied["status"] == "succeeded", "{applied}");
    let list = tenant.client.get(&format!("{}/workloads", tenant.base)).await?.expect(200)?;
    let workloads = list["workloads"].as_array().context("a list")?;
    let shop = workloads.iter().find(|workload| workload["source"]["name"] == "shop").context("it is a workload")?;
    until("the agents have the placements of the Deployment", || async {
        live.beat().await?;
        silent.beat().await?;
        let placements = tenant.placements().await?;
        let own: Vec<Value> = placements.into_iter().filter(|one| one["workload_id"] == shop["id"]).collect();
        let assigned = [live.assigned().await?, silent.assigned().await?].concat();
        ensure!(own.len() == 2 && ids(&own).iter().all(|id| assigned.contains(id)), "{own:?}, {assigned:?}");
        Ok(())
    })
    .await?;
    cluster.passed();
    Ok(())
}

/// Fifty nodes join at once through two replicas with a token for seven uses, while the leader is killed. Exactly seven
/// are admitted, each with a subnet of its own.
#[tokio::test(flavor = "multi_thread")]
async fn a_token_admits_seven_nodes_while_the_leader_dies() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let leader = cluster.leader().await?;
    let living = cluster.ids().into_iter().filter(|id| *id != leader);
    let clients = living.map(|id| cluster.tenant(id)).collect::<Result<Vec<_>>>()?;
    let made = json!({"name": "joined", "pod_cidr": "10.42.0.0/16"});
    let id = text(&clients[0].post("/api/clusters", &made).await?.expect(201)?["id"]);
    let tokens = format!("/api/clusters/{id}/join-tokens");
    let token = clients[1].post(&tokens, &json!({"max_uses": 7})).await?.expect(201)?;
    let token = Credential::Join(text(&token["join_token"]));
    let joining = (0..50).map(|number| {
        let client = clients[number % 2].with(token.clone());
        let path = format!("/api/agent/clusters/{id}/nodes/register");
        async move { client.post(&path, &registration(&format!("n{number}"))).await }
    });
    let (answers, killed) = tokio::join!(futures::future::try_join_all(joining), cluster.kill(leader));
    killed?;
    let (mut subnets, mut refused) = (BTreeSet::new(), 0);
    for answer in answers? {
        match answer.status.as_u16() {
            201 => {
                let subnet = text(&answer.body["allocation"]["pod_cidr"]);
                ensure!(subnets.insert(subnet), "two nodes have the same subnet: {}", answer.body);
            }
            401 => refused += 1,
            other => bail!("{other}: {}", answer.body),
        }
    }
    ensure!((subnets.len(), refused) == (7, 43), "{subnets:?} were given, {refused} nodes refused");
    let nodes = clients[1].get(&format!("/api/clusters/{id}/nodes")).await?.expect(200)?;
    ensure!(nodes["nodes"].as_array().map(Vec::len) == Some(7), "{nodes}");
    cluster.passed();
    Ok(())
}
