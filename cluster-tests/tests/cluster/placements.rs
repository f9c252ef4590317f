//! Tests where quiltd's own REST API, the Quilt API, puts *placements* (the replicas of a workload) while nodes join,
//! drain, fall silent and leave.
//!
//! The tests themselves send the requests of the nodes' agents.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use cluster_tests::client::PODS;
use cluster_tests::cluster::{Cluster, Shape, items, text};
use cluster_tests::tenant::{Node, Tenant, registration};
use cluster_tests::wait::until;
use serde_json::{Value, json};

/// Creates a workload. Returns its two placements.
async fn create_workload(tenant: &Tenant) -> Result<Vec<Value>> {
    tenant.run("web", 2).await?;
    until("two placements", || async {
        let placements = tenant.list("placements").await?;
        ensure!(placements.len() == 2, "{placements:?}");
        Ok(placements)
    })
    .await
}

/// Waits until all placements are assigned to `node`. They must have the same ids as before.
async fn wait_until_moved(tenant: &Tenant, before: &[Value], node: &Node<'_>) -> Result<()> {
    until("the placements are on the node", || async {
        let now = tenant.list("placements").await?;
        ensure!(now.iter().all(|one| one["node_id"] == node.id.as_str() && one["state"] == "assigned"), "{now:?}");
        ensure!(ids(&now) == ids(before), "other ids: {now:?}");
        Ok(())
    })
    .await
}

async fn set_node_timeout(cluster: &Cluster, tenant: &Tenant, seconds: u64) -> Result<()> {
    let path = format!("/api/admin/clusters/{}", tenant.id);
    cluster.admin(1)?.patch(&path, &json!({"node_timeout_secs": seconds})).await?.expect(200)?;
    Ok(())
}

fn ids(placements: &[Value]) -> Vec<String> {
    placements.iter().map(|placement| text(&placement["id"])).collect()
}

fn are_pending(placements: &[Value]) -> bool {
    placements.iter().all(|placement| placement["state"] == "pending" && placement["node_id"].is_null())
}

/// Placements wait for a first node, stay on a draining node until there is a second node, and wait again when the
/// second node is removed. They keep their ids, also when their Pod is deleted.
#[tokio::test(flavor = "multi_thread")]
async fn placements_wait_for_a_node() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    // These nodes send a single heartbeat, so they need a long timeout.
    let tenant = Tenant::create(cluster.tenants(&[1])?, &json!({"node_timeout_secs": 3600})).await?;

    let before = create_workload(&tenant).await?;
    ensure!(are_pending(&before), "{before:?}");

    let first = tenant.register("first").await?;
    ensure!(are_pending(&tenant.list("placements").await?), "a node without a heartbeat got placements");
    first.beat().await?;
    wait_until_moved(&tenant, &before, &first).await.context("the first heartbeat")?;

    tenant.post(&format!("/nodes/{}/drain", first.id), &json!({}), 200).await?;
    tenant.post("/reconcile", &json!({}), 200).await?;
    first.beat().await?;
    wait_until_moved(&tenant, &before, &first).await.context("there is no other node")?;

    let second = tenant.register("second").await?;
    second.beat().await?;
    wait_until_moved(&tenant, &before, &second).await.context("the second node is ready")?;
    ensure!(first.assigned().await?.is_empty(), "the first node keeps some");
    ensure!(first.report(&ids(&before)[0]).await? == 404, "the first node keeps some");
    ensure!(first.state().await? == "draining", "a heartbeat ended the drain");

    tenant.delete(&format!("/nodes/{}", second.id)).await?;
    let waiting = tenant.list("placements").await?;
    ensure!(are_pending(&waiting), "{waiting:?}");
    ensure!(ids(&waiting) == ids(&before), "{waiting:?}");
    tenant.post(&format!("/nodes/{}/uncordon", first.id), &json!({}), 200).await?;
    wait_until_moved(&tenant, &before, &first).await.context("the first node is ready again")?;

    let pods = tenant.kubernetes_path(PODS);
    let names = async || -> Result<Vec<String>> {
        let list = tenant.next().get(&pods).await?.expect(200)?;
        Ok(items(&list).map(|pod| text(&pod["metadata"]["name"])).collect())
    };
    let deleted = names().await?.pop().context("a Pod")?;
    tenant.next().delete(&format!("{pods}/{deleted}")).await?.expect(200)?;
    until("another Pod is in its place", || async {
        // By polling its placements, the node confirms that it has stopped the Pods that are no longer in the list.
        first.assigned().await?;
        let names = names().await?;
        ensure!(names.len() == 2, "{names:?}");
        ensure!(!names.contains(&deleted), "{names:?}");
        Ok(())
    })
    .await?;
    wait_until_moved(&tenant, &before, &first).await.context("a Pod was deleted")?;

    cluster.passed();
    Ok(())
}

/// The placements of a node without heartbeats move after its timeout. When the node is back, it is ready, but does not
/// get these placements back. The Pods of an applied Deployment reach a node without any further request.
#[tokio::test(flavor = "multi_thread")]
async fn a_silent_node_loses_its_placements() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let tenant =
        Tenant::create(cluster.tenants(&[1])?, &json!({"node_timeout_secs": 3600, "placement_grace_secs": 0})).await?;

    let silent = tenant.register("silent").await?;
    silent.beat().await?;
    let before = create_workload(&tenant).await?;
    wait_until_moved(&tenant, &before, &silent).await?;

    // The timeout is short only while the test waits for it, so that no node times out at another step.
    set_node_timeout(&cluster, &tenant, 5).await?;
    let live = tenant.register("live").await?;
    until("the placements have moved", || async {
        live.beat().await?;
        let now = tenant.list("placements").await?;
        ensure!(now.iter().all(|one| one["node_id"] == live.id.as_str()), "{now:?}");
        ensure!(ids(&now) == ids(&before), "other ids: {now:?}");
        Ok(())
    })
    .await?;
    ensure!(silent.state().await? == "not_ready", "they left a ready node");
    set_node_timeout(&cluster, &tenant, 3600).await?;
    live.beat().await?;

    silent.beat().await?;
    ensure!(silent.state().await? == "ready", "one heartbeat is enough");
    ensure!(silent.assigned().await?.is_empty(), "it keeps some");
    ensure!(silent.report(&ids(&before)[0]).await? == 404, "it keeps some");
    ensure!(live.assigned().await?.len() == 2, "they are not in the list of the other node");

    let manifest = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "shop"}, "spec": {
        "replicas": 2, "selector": {"matchLabels": {"app": "shop"}}, "template": {
            "metadata": {"labels": {"app": "shop"}}, "spec": {"containers": [{"name": "main", "image": "shop:1"}]}}}});
    let body = json!({"cluster_id": tenant.id, "application": "shop", "manifest": manifest.to_string()});
    let applied = tenant.next().post("/api/k8s/apply", &body).await?.expect(202)?;
    ensure!(applied["status"] == "succeeded", "{applied}");

    let workloads = tenant.list("workloads").await?;
    let shop = workloads.iter().find(|workload| workload["source"]["name"] == "shop").context("it is a workload")?;
    until("the agents have the placements of the Deployment", || async {
        live.beat().await?;
        silent.beat().await?;
        let placements = tenant.list("placements").await?;
        let own: Vec<Value> = placements.into_iter().filter(|one| one["workload_id"] == shop["id"]).collect();
        let assigned = [live.assigned().await?, silent.assigned().await?].concat();
        ensure!(own.len() == 2, "{own:?}, {assigned:?}");
        ensure!(ids(&own).iter().all(|id| assigned.contains(id)), "{own:?}, {assigned:?}");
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
    let tenant = Tenant::create(cluster.tenants(&cluster.others(leader))?, &json!({})).await?;
    let token = tenant.create_join_token(&json!({"max_uses": 7})).await?;

    let joining = (0..50).map(|number| {
        let client = tenant.next().with(token.clone());
        let path = tenant.register_path();
        async move { client.post(&path, &registration(&format!("n{number}"))).await }
    });
    let (answers, killed) = tokio::join!(futures::future::try_join_all(joining), cluster.kill(leader));
    killed?;

    let mut subnets = BTreeSet::new();
    let mut refused = 0;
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
    ensure!(subnets.len() == 7, "{subnets:?} were given, {refused} nodes refused");
    ensure!(refused == 43, "{subnets:?} were given, {refused} nodes refused");

    let nodes = tenant.list("nodes").await?;
    ensure!(nodes.len() == 7, "{nodes:?}");

    cluster.passed();
    Ok(())
}
